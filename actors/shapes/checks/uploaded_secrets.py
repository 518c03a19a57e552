"""Finds the files with secrets that `copy` or `inputs` would send to rented machines."""

import json
import os
from collections.abc import Collection, Mapping
from glob import escape
from typing import TYPE_CHECKING

import msgspec

from cluster_reconciler.actors.shapes.checks.controller import (
    paths_on_controller_host,
    strings_with_key_paths,
)
from cluster_reconciler.actors.shapes.checks.jobs import (
    key_path_of,
    look_up_folder_setting,
)
from cluster_reconciler.actors.shapes.checks.searching import HAZARD_SEARCH_S, search_briefly
from cluster_reconciler.actors.shapes.checks.values import CheckedFile
from cluster_reconciler.actors.shapes.faults import Hazard
from cluster_reconciler.actors.shapes.schema.keys import ShapeFile
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.paths import (
    is_file_of_run,
    resolve_from_shape_file,
    with_absolute_file_reference,
)
from cluster_reconciler.executors.redaction.handed_over import is_controller
from cluster_reconciler.executors.redaction.secret_references import is_reference
from cluster_reconciler.executors.support.text import join_first_few, printable, quoted
from cluster_reconciler.messages import ClusterShape, ProviderKind, RunNodeGroupSpec
from cluster_reconciler.messages.spec_changes import COPY

if TYPE_CHECKING:
    from cluster_reconciler.actors.shapes.checks.secret_search import SecretFinder

_NAMED_MAX = 5


def referenced_secret_files(
    file: str, shape: ClusterShape, settings: ShapeFile | None
) -> tuple[str, ...]:
    """Return the real paths that any group, provider or notification names with `file:`."""
    parts: list[object] = [(group.boot.env, group.swarm_join) for group in shape.on_each_provider()]
    if settings:
        parts += ((entry.settings, entry.arguments) for entry in settings.providers.values())
        parts.append(settings.notify)
    tree = msgspec.to_builtins(parts, enc_hook=str)
    texts = (text for _, text in strings_with_key_paths(tree) if is_reference(text))
    references = {with_absolute_file_reference(file, text) for text in texts}
    paths = (text.removeprefix("file:") for text in references if text.startswith("file:"))
    return tuple(sorted(map(os.path.realpath, paths)))


def check_uploaded_secrets(
    document: Document, checked: CheckedFile, shape: ClusterShape, settings: ShapeFile | None = None
) -> None:
    """Add a hazard for each folder from which a rented machine would get an untracked secret.

    A file that is itself an input is sent on purpose.  A lone `Group(...)` has no `settings`.
    """
    used = (group for group in shape.on_each_provider() if group.is_used and document.advises)
    if not (groups := [group for group in used if _may_rent(group.provider, settings)]):
        return
    finder = _make_finder(document.file, shape, settings)
    elsewhere = _paths_on_controller(document) if finder.is_for_controller else set()
    paths = {group.group_id: path for path, group in checked.groups.items()}
    found: dict[object, tuple[Path, str]] = {}

    def search() -> None:
        """Collect in `found` the key and the text of each hazard."""
        searched = {*elsewhere}
        for group in groups:
            path, folder = paths[group.group_id], group.shape.options.get(COPY)
            is_here = folder and os.path.normpath(folder) not in elsewhere
            if is_here and (secrets := finder.find_in_copy(group, shape)):
                text = _describe(secrets, group, _remedy_for_copy(document, secrets))
                key = look_up_folder_setting(COPY, checked, path)[0]
                found.setdefault((key, *secrets), (key, text))
            # A controller cannot tell which files of an input Git tracks.
            job = None if is_controller() else group.boot.lifecycle
            for name, source in job.inputs.items() if job else ():
                if source not in searched and (secrets := finder.find_in_input(source)):
                    remedy = f"move such files out of the input {quoted(name)}"
                    text = _describe(secrets, group, remedy)
                    found[source] = (*key_path_of(document, path, "inputs"), name), text
                searched.add(source)

    search_briefly("search of secrets", search, None if document.may_take_over else HAZARD_SEARCH_S)
    for key, text in [*found.values()]:
        document.add_hazard(key, HazardName.EXPOSED_SECRET, text)


def hazards_of_present_code(
    file: str, shape: ClusterShape, settings: ShapeFile
) -> tuple[Hazard, ...]:
    """Search the `copy` folders of a file that was loaded earlier for secrets again."""
    document = Document(file, is_from_options=is_file_of_run(file))
    finder = _make_finder(file, shape, settings)
    for group in shape.on_each_provider():
        if _may_rent(group.provider, settings) and (secrets := finder.find_in_copy(group, shape)):
            text = _describe(secrets, group, _remedy_for_copy(document, secrets))
            document.add_hazard((), HazardName.EXPOSED_SECRET, text)
    return tuple(dict.fromkeys(each for each in document.cautions if isinstance(each, Hazard)))


def _make_finder(file: str, shape: ClusterShape, settings: ShapeFile | None) -> SecretFinder:
    from cluster_reconciler.actors.shapes.checks.secret_search import SecretFinder  # noqa: PLC0415  # slow

    env_files = (path for group in shape.on_each_provider() for path in group.boot.env_file)
    return SecretFinder(
        env_files=frozenset(map(os.path.realpath, env_files)),
        referenced=frozenset(referenced_secret_files(file, shape, settings)),
        is_for_controller=bool(settings and settings.controller) and not is_controller(),
    )


def _may_rent(provider: ProviderKind, settings: ShapeFile | None) -> bool:
    """Return whether the provider's machines count as rented, as those of a plug-in do.

    Without `settings`, only the name is known, and any but a cloud's may mean the user's own hosts.
    """
    if settings is None:
        return kind_of(provider).rents
    return provider in settings.providers and not kind_of(settings.providers[provider].kind).is_free


def _paths_on_controller(document: Document) -> set[str]:
    """Return the paths that are meant on the controller, as they would be on this computer."""
    written = () if document.is_from_options else paths_on_controller_host(document.tree)
    return {os.path.normpath(resolve_from_shape_file(document.file, text)) for _, text in written}


def _describe(secrets: Mapping[str, str], group: RunNodeGroupSpec, remedy: str) -> str:
    """Return the text of the hazard."""
    named = [f"{quoted(file)} {what}" for file, what in secrets.items()]
    cause = f"secrets would be uploaded to the rented machines of {group.provider}"
    return printable(f"{cause}: {join_first_few(named, _NAMED_MAX)}; {remedy}")


def _remedy_for_copy(document: Document, secrets: Collection[str]) -> str:
    """Say how to keep these files out of the copy, and how to send those that are needed."""
    from cluster_reconciler.executors.redaction.secret_files import has_name_of_env_file  # noqa: PLC0415  # slow

    patterns = ", ".join(
        json.dumps(f"/{escape(file)}", ensure_ascii=False) for file in [*secrets][:_NAMED_MAX]
    )
    if document.is_from_options:
        remedy, env_file, inputs = f"add {patterns} to .gitignore", "--env-file", "--inputs"
    else:
        remedy, env_file, inputs = f"add {patterns} to copy_exclude", "env_file", "inputs"
    how = env_file if all(has_name_of_env_file(f"/{file}") for file in secrets) else inputs
    return f"{remedy}, or name a file in {how} if the command needs it"
