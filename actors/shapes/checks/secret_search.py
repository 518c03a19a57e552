"""Searches `copy` and input folders for untracked secrets.  This module is slow to import."""

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from itertools import islice

from msgspec import Struct

from cluster_reconciler.executors.node.globs import is_generated_folder
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.redaction.secret_files import describe_secret
from cluster_reconciler.executors.sources import copied_files, named_inputs
from cluster_reconciler.messages import ClusterShape, RunNodeGroupSpec
from cluster_reconciler.messages.spec_changes import COPY

INPUT_FILES_MAX = 50_000
"""How many files of an input folder are searched.  A data set may have millions."""


class SecretFinder(Struct, frozen=True):
    """Says what secret each untracked file of a folder holds, by the file's relative path."""

    env_files: frozenset[str]
    referenced: frozenset[str]
    """The real paths that the shape file names with `file:`."""
    is_for_controller: bool
    """Whether the files go by way of a controller, which never gets those two kinds of files."""

    def find_in_copy(self, group: RunNodeGroupSpec, shape: ClusterShape) -> dict[str, str]:
        """Search the files that the group's `copy` sends."""
        folder = group.shape.options.get(COPY)
        # The user's computer has checked a folder that it sent to this controller.
        if folder and not copied_files.is_mirrored(folder):
            # An unreadable folder is reported when it is copied.
            with suppress(OSError, ProviderError):
                left_out = named_inputs.group_copy_exclusions(group, shape)
                return self._find(folder, copied_files.files_to_copy(folder, left_out))
        return {}

    def find_in_input(self, source: str) -> dict[str, str]:
        """Search the input `source`, if it is a folder."""
        with suppress(OSError):
            return self._find(source, sorted(islice(_files_in(source), INPUT_FILES_MAX)))
        return {}

    def _find(self, folder: str, files: Iterable[str]) -> dict[str, str]:
        real, tracked_in, secrets = os.path.realpath(folder), cache(copied_files.tracked_paths), {}
        for file in files:
            path = os.path.join(real, file)
            is_referenced, is_env_file = path in self.referenced, path in self.env_files
            if self.is_for_controller and (is_referenced or is_env_file):
                continue
            what = "is named with file:" if is_referenced else ""
            what = what or describe_secret(path, is_env_file=is_env_file)
            # Ask in the file's own folder, which may belong to a nested repository.
            if what and path not in tracked_in(os.path.dirname(path)):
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
