"""Finds the files with secrets that `copy` or `inputs` would send to rented machines.

This module is slow to import.
"""

import json
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from glob import escape
from itertools import islice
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
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.paths import (
    is_file_of_run,
    resolve_from_shape_file,
    with_absolute_file_reference,
)
from cluster_reconciler.executors.node.globs import is_generated_folder
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.redaction.handed_over import is_controller
from cluster_reconciler.executors.redaction.secret_files import (
    describe_secret,
    has_name_of_env_file,
)
from cluster_reconciler.executors.redaction.secret_references import is_reference
from cluster_reconciler.executors.sources import copied_files, named_inputs
from cluster_reconciler.executors.support.text import join_first_few, printable, quoted
from cluster_reconciler.messages import ClusterShape, RunNodeGroupSpec
from cluster_reconciler.messages.spec_changes import COPY

if TYPE_CHECKING:
    from cluster_reconciler.actors.shapes.shape_file import LoadedShape

INPUT_FILES_MAX = 50_000
"""How many files of an input folder are searched.  A data set may have millions."""
_NAMED_MAX = 5


def referenced_secret_files(loaded: LoadedShape) -> tuple[str, ...]:
    """Return the real paths that any group, provider or notification names with `file:`."""
    providers = [(entry.settings, entry.arguments) for entry in loaded.providers.values()]
    return _referenced_files(loaded.file, loaded.shape, providers, loaded.notify)


def _referenced_files(file: str, shape: ClusterShape, *others: object) -> tuple[str, ...]:
    """Return the real paths of the `file:` references in the groups, and anywhere in `others`."""
    groups = [(group.boot.env, group.swarm_join) for group in shape.on_each_provider()]
    tree = msgspec.to_builtins([groups, others], enc_hook=str)
    texts = (text for _, text in strings_with_key_paths(tree) if is_reference(text))
    references = {with_absolute_file_reference(file, text) for text in texts}
    paths = (text.removeprefix("file:") for text in references if text.startswith("file:"))
    return tuple(sorted(map(os.path.realpath, paths)))


def check_uploaded_secrets(
    document: Document,
    checked: CheckedFile,
    shape: ClusterShape,
    rented: Collection[str],
    loaded: LoadedShape | None = None,
) -> None:
    """Add a hazard for each folder from which a `rented` provider would get an untracked secret.

    A file that is itself an input is sent on purpose.  A lone `Group(...)` has no `loaded` file.
    """
    groups = [g for g in shape.on_each_provider() if g.is_used and g.provider in rented]
    paths = {group.group_id: path for path, group in checked.groups.items()}
    finder = _SecretFinder(document, shape, loaded)
    found: dict[str, tuple[Path, str]] = {}

    def search() -> None:
        """Collect in `found` the key and the text of the hazard, by folder."""
        for group in groups:
            path = paths[group.group_id]
            if secrets := finder.find_in_copy(group, shape):
                text = _describe(secrets, group, _remedy_for_copy(document, secrets))
                key = look_up_folder_setting(COPY, checked, path)[0]
                found.setdefault(f"{key} {[*secrets]}", (key, text))
            for name, source in (
                group.boot.lifecycle.inputs if group.boot.lifecycle else {}
            ).items():
                if source not in found and (secrets := finder.find_in_input(source)):
                    remedy = f"move such files out of the input {quoted(name)}"
                    text = _describe(secrets, group, remedy)
                    found[source] = (*key_path_of(document, path, "inputs"), name), text

    search_briefly("search of secrets", search, None if document.may_take_over else HAZARD_SEARCH_S)
    for key, text in [*found.values()]:
        document.add_hazard(key, HazardName.EXPOSED_SECRET, text)


def hazards_of_present_code(loaded: LoadedShape) -> tuple[Hazard, ...]:
    """Search the `copy` folders of a file that was loaded earlier for secrets again."""
    document = Document(loaded.file, is_from_options=is_file_of_run(loaded.file))
    finder = _SecretFinder(document, loaded.shape, loaded)
    rented = {name for name, entry in loaded.providers.items() if not kind_of(entry.kind).is_free}
    for group in loaded.shape.on_each_provider():
        if group.provider in rented and (secrets := finder.find_in_copy(group, loaded.shape)):
            text = _describe(secrets, group, _remedy_for_copy(document, secrets))
            document.add_hazard((), HazardName.EXPOSED_SECRET, text)
    return tuple(dict.fromkeys(each for each in document.cautions if isinstance(each, Hazard)))


class _SecretFinder:
    """Finds the untracked files with secrets in the folders of this computer."""

    def __init__(self, document: Document, shape: ClusterShape, loaded: LoadedShape | None) -> None:
        boots = (group.boot for group in shape.on_each_provider())
        self._env_files = {os.path.realpath(file) for boot in boots for file in boot.env_file}
        self._referenced = {
            *(
                referenced_secret_files(loaded)
                if loaded
                else _referenced_files(document.file, shape)
            )
        }
        self._unsent: Collection[str] = ()
        self._on_controller: Collection[str] = ()
        if loaded and loaded.controller and not is_controller():
            # The controller gets the values of these files, but never the files.
            self._unsent = self._env_files | self._referenced
            self._on_controller = {
                os.path.normpath(resolve_from_shape_file(document.file, text))
                for _, text in paths_on_controller_host(document.tree)
                if not document.is_from_options
            }

    def find_in_copy(self, group: RunNodeGroupSpec, shape: ClusterShape) -> dict[str, str]:
        """Say what secret each file of the group's `copy` holds, by the file's relative path."""
        folder = group.shape.options.get(COPY)
        # The user's computer has checked a folder that it sent to this controller.
        if folder and not copied_files.is_mirrored(folder):
            # An unreadable folder is reported when it is copied.
            with suppress(OSError, ProviderError):
                left_out = named_inputs.group_copy_exclusions(group, shape)
                return self._find(folder, lambda: copied_files.files_to_copy(folder, left_out))
        return {}

    def find_in_input(self, source: str) -> dict[str, str]:
        """Say what secret each file in the input folder `source` holds, by its relative path."""
        if not is_controller():
            with suppress(OSError):
                files = islice(_files_in(source), INPUT_FILES_MAX)
                return self._find(source, lambda: sorted(files))
        return {}

    def _find(self, folder: str, list_files: Callable[[], Iterable[str]]) -> dict[str, str]:
        if os.path.normpath(folder) in self._on_controller:
            return {}
        real, tracked_in, secrets = os.path.realpath(folder), cache(copied_files.tracked_paths), {}
        for file in list_files():
            path = os.path.join(real, file)
            what = "is named with file:" if path in self._referenced else ""
            what = what or describe_secret(path, is_env_file=path in self._env_files)
            # Ask in the file's own folder, which may belong to a nested repository.
            if what and path not in self._unsent and path not in tracked_in(os.path.dirname(path)):
                secrets[file] = what
        return secrets


def _files_in(folder: str) -> Iterator[str]:
    """Yield the relative paths of a folder's files.  Those nearest to its top come first."""
    waiting = [""]
    for prefix in waiting:
        with suppress(OSError), os.scandir(os.path.join(folder, prefix)) as entries:
            for entry in entries:
                if not entry.is_dir(follow_symlinks=False):
                    yield prefix + entry.name
                elif not is_generated_folder(entry.path):
                    waiting.append(f"{prefix}{entry.name}/")  # it is a queue


def _describe(secrets: Mapping[str, str], group: RunNodeGroupSpec, remedy: str) -> str:
    """Return the text of the hazard."""
    named = [f"{quoted(file)} {what}" for file, what in secrets.items()]
    cause = f"secrets would be uploaded to the rented machines of {group.provider}"
    return printable(f"{cause}: {join_first_few(named, _NAMED_MAX)}; {remedy}")


def _remedy_for_copy(document: Document, secrets: Collection[str]) -> str:
    """Say how to keep these files out of the copy, and how to send those that are needed."""
    patterns = ", ".join(
        json.dumps(f"/{escape(file)}", ensure_ascii=False) for file in [*secrets][:_NAMED_MAX]
    )
    if document.is_from_options:
        remedy, env_file, inputs = f"add {patterns} to .gitignore", "--env-file", "--inputs"
    else:
        remedy, env_file, inputs = f"add {patterns} to copy_exclude", "env_file", "inputs"
    how = env_file if all(has_name_of_env_file(f"/{file}") for file in secrets) else inputs
    return f"{remedy}, or name a file in {how} if the command needs it"
