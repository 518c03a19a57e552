"""Finds the files with secrets that `copy` or `inputs` would send to rented machines."""

import json
import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from glob import escape
from typing import NamedTuple

from cluster_reconciler.actors.runs.shape_files.checks.controller import (
    paths_on_controller_host,
)
from cluster_reconciler.actors.runs.shape_files.checks.jobs import (
    key_path_of,
    look_up_folder_setting,
)
from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.faults import Hazard
from cluster_reconciler.actors.runs.shape_files.referenced_secrets import referenced_secret_files
from cluster_reconciler.actors.runs.shape_files.schema.keys import ShapeFile
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.paths import (
    is_file_of_run,
    resolve_from_shape_file,
)
from cluster_reconciler.executors.redaction.handed_over import is_controller
from cluster_reconciler.executors.support.text import join_first_few, printable, quoted
from cluster_reconciler.messages import ClusterShape, ProviderKind, RunNodeGroupSpec
from cluster_reconciler.messages.spec_changes import COPY
lazy from cluster_reconciler.actors.runs.shape_files.checks.secret_search import SecretFinder
lazy from cluster_reconciler.executors.redaction.secret_files import has_name_of_env_file

_NAMED_MAX = 5


class SecretUpload(NamedTuple):
    """A folder from which a group would send untracked secrets to a rented machine."""

    group: RunNodeGroupSpec
    input_name: str | None
    """The name of the folder among the group's `inputs`, or None for its `copy`."""
    text: str

    def as_hazard(self) -> Hazard:
        """Return the finding as a hazard that names its group, and no place in a file."""
        place = f"group {quoted(self.group.group_id)}"
        return Hazard(place, self.text, name=HazardName.EXPOSED_SECRET)


def check_uploaded_secrets(
    document: Document, checked: CheckedFile, shape: ClusterShape, settings: ShapeFile
) -> None:
    """Add a hazard for each folder from which a rented machine would get an untracked secret.

    The search has no time limit, because a slow disk must not let a secret through.
    """
    rented = rented_providers(settings)
    used = (group for group in shape.on_each_provider() if group.is_used and document.advises)
    if not (groups := [group for group in used if group.provider in rented]):
        return
    is_for_controller = settings.controller and not is_controller()
    elsewhere = _paths_on_controller(document) if is_for_controller else set()
    paths = {group.group_id: path for path, group in checked.groups.items()}
    found = find_secret_uploads(document.file, groups, shape, settings, elsewhere)
    places: dict[Path, str] = {}
    for group, input_name, text in found:
        path = paths[group.group_id]
        if input_name is None:
            key = look_up_folder_setting(COPY, checked, path)[0]
        else:
            key = *key_path_of(document, path, "inputs"), input_name
        # Report a `copy` once, also if it is that of a provider, or goes to several.
        places.setdefault(key, text)
    for key, text in places.items():
        document.add_hazard(key, HazardName.EXPOSED_SECRET, text)


def rented_providers(settings: ShapeFile) -> set[ProviderKind]:
    """Return the file's providers whose machines count as rented, as those of a plug-in do."""
    return {name for name, entry in settings.providers.items() if not kind_of(entry.kind).is_free}


def find_secret_uploads(
    file: str,
    groups: Iterable[RunNodeGroupSpec],
    shape: ClusterShape,
    settings: ShapeFile | None = None,
    elsewhere: Collection[str] = (),
) -> Iterator[SecretUpload]:
    """Search what these groups of `shape` would upload, except the folders in `elsewhere`.

    A file that is itself an input is sent on purpose.  A program's own shape has no `settings`.
    """
    finder, searched = _make_finder(file, shape, settings), {*elsewhere}
    for group in groups:
        folder = group.shape.options.get(COPY)
        is_here = folder and os.path.normpath(folder) not in elsewhere
        if is_here and (secrets := finder.find_in_copy(group, shape)):
            yield SecretUpload(group, None, _describe(secrets, group, _remedy(file, secrets)))
        # A controller cannot tell which files of an input Git tracks.
        job = None if is_controller() else group.boot.lifecycle
        for name, source in job.inputs.items() if job else ():
            if source not in searched and (secrets := finder.find_in_input(name, group, shape)):
                remedy = _remedy(file, secrets, name)
                yield SecretUpload(group, name, _describe(secrets, group, remedy))
            searched.add(source)


def _make_finder(file: str, shape: ClusterShape, settings: ShapeFile | None) -> SecretFinder:
    env_files = (path for group in shape.on_each_provider() for path in group.boot.env_file)
    return SecretFinder(
        env_files=frozenset(map(os.path.realpath, env_files)),
        referenced=frozenset(referenced_secret_files(file, shape, settings)),
        is_for_controller=bool(settings and settings.controller) and not is_controller(),
    )


def _paths_on_controller(document: Document) -> set[str]:
    """Return the paths that are meant on the controller, as they would be on this computer."""
    written = () if document.is_from_options else paths_on_controller_host(document.tree)
    return {os.path.normpath(resolve_from_shape_file(document.file, text)) for _, text in written}


def _describe(secrets: Mapping[str, str], group: RunNodeGroupSpec, remedy: str) -> str:
    """Return the text of the hazard."""
    named = [f"{quoted(file)} {what}" for file, what in secrets.items()]
    cause = f"secrets would be uploaded to the rented machines of {group.provider}"
    return printable(f"{cause}: {join_first_few(named, _NAMED_MAX)}; {remedy}")


def _remedy(shape_file: str, secrets: Collection[str], input_name: str = "") -> str:
    """Say how to keep these files out of the copy or the input, and how to send what is needed."""
    if is_file_of_run(shape_file):
        ignore_list, env_file, inputs = ".gitignore", "--env-file", "--inputs"
    else:
        ignore_list, env_file, inputs = "copy_exclude", "env_file", "inputs"

    def leave_out(files: list[str]) -> str:
        patterns = (json.dumps(f"/{escape(file)}", ensure_ascii=False) for file in files)
        return f"add {', '.join(patterns)} to {ignore_list}"

    named, steps = [*secrets][:_NAMED_MAX], []
    # Advise `env_file` first, because leaving a `.env` out also drops its ordinary settings.
    # `inputs` would send the whole file, which often has the cloud's own key too.
    if envs := [*filter(has_name_of_env_file, named)]:
        steps.append(f"send the variables of {', '.join(map(quoted, envs))} with {env_file}")
    if input_name:
        return ", and ".join([*steps, f"move such files out of the input {quoted(input_name)}"])
    if envs:
        steps[0] += f", or, if the command needs none of its variables, {leave_out(envs)}"
    if others := [file for file in named if file not in envs]:
        steps.append(f"{leave_out(others)}, and if the command needs such a file, use {inputs}")
    return "; ".join(steps)
