"""Searches `copy` and input folders for untracked secrets.  This module is slow to import."""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache
from itertools import islice

from msgspec import Struct, field

from cluster_reconciler.executors.node.globs import is_generated_folder
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.redaction.secret_files import describe_secret
from cluster_reconciler.executors.sources import copied_files, named_inputs
from cluster_reconciler.executors.sources.input_links import FollowedLink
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
    _describe: Callable[..., str] = field(default_factory=lambda: cache(describe_secret))
    """Reads each file once, however many groups copy it."""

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

    def find_in_input(
        self, name: str, group: RunNodeGroupSpec, shape: ClusterShape
    ) -> dict[str, str]:
        """Search the input `name`, if it is a folder, and the targets that its links send."""
        links = named_inputs.input_links_of(group, shape)

        def file_sent_for(file: str, path: str) -> str:
            with suppress(OSError, ProviderError):
                link = os.path.islink(path) and links.judge(f"{name}/{file}", path)
                if isinstance(link, FollowedLink):
                    return link.target
            return path

        with suppress(OSError):
            files = sorted(islice(_files_in(links.inputs[name]), INPUT_FILES_MAX))
            return self._find(links.inputs[name], files, file_sent_for)
        return {}

    def _find(
        self, folder: str, files: Iterable[str], sent_for: Callable[[str, str], str] | None = None
    ) -> dict[str, str]:
        real, tracked_in, secrets = os.path.realpath(folder), cache(copied_files.tracked_paths), {}
        for file in files:
            path = os.path.join(real, file)
            if self.is_for_controller and (path in self.referenced or path in self.env_files):
                continue
            sent = sent_for(file, path) if sent_for else path
            what = "is named with file:" if sent in self.referenced else ""
            what = what or self._describe(path, is_env_file=sent in self.env_files, target=sent)
            if not what and sent != path:
                what = self._describe(sent)
            # Ask in the file's own folder, which may belong to a nested repository.
            if what and sent not in tracked_in(os.path.dirname(sent)):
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
