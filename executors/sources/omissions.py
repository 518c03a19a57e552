"""Finds the local files that a command asks for, but that `copy` does not send to its nodes.

Only `.gitignore` and `copy_exclude` count as causes.  Files that are left out for another reason
are outputs, are generated, or reach the node in another way.
"""

import glob
import json
import os
import re
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import islice
from threading import Event

from msgspec import Struct

from cluster_reconciler.executors.node.globs import is_generated_folder
from cluster_reconciler.executors.sources import copied_files
from cluster_reconciler.executors.sources.listings import is_editor_or_desktop_file
from cluster_reconciler.executors.sources.named_inputs import parent_folders
from cluster_reconciler.executors.support.text import printable, quoted

FILES_MAX = 10_000
"""Counting stops here, because an ignored data set can have millions of files."""
_FROM_TOOLS = ".egg-info", ".ipynb_checkpoints", ".pytest_cache", ".gitignore", ".gitkeep", ".keep"


class UncopiedFiles(Struct, frozen=True):
    """Counts the files at a path or glob that `.gitignore` or `copy_exclude` keeps from nodes."""

    path: str
    holder: str
    """The file or folder that an entry of `inputs` must name to send all of the files."""
    total: int
    ignored: int
    excluded: int

    def message_for_shape_file(self, copy: str) -> str:
        """Return a message that names the uncopied files, and suggests an `inputs` entry for them.

        `copy` is the code folder's path, as the shape file would write it.
        """
        source = os.path.normpath(os.path.join(copy, self.holder))
        name, value = (json.dumps(path, ensure_ascii=False) for path in (self.holder, source))
        return self.message_with_advice(f"inputs = {{ {name} = {value} }}")

    def message_with_advice(self, addition: str) -> str:
        """Return a message that says which files are not sent to nodes and why.

        `addition` is the setting that the user is advised to add in order to send them.
        """
        files = quoted(self.path)
        if self.total > 1:
            first = "first " if self.total == FILES_MAX else ""
            files = f"{self.ignored + self.excluded} of the {first}{self.total} files in {files}"
        causes = {"Git's ignore rules": self.ignored, "copy_exclude": self.excluded}
        cause = " and ".join(filter(causes.get, causes))
        remedy = f"add {addition}" if self.ignored else f"remove that pattern, or add {addition}"
        return printable(
            f"the copy lacks {files} because of {cause}; to send what is missing, {remedy}"
        )


class UncopiedFileFinder:
    """Finds the files in the `copy` folder that are not sent to nodes, listing it only once."""

    def __init__(self, folder: str, left_out: Sequence[str], stop: Event | None = None) -> None:
        self._folder, self._left_out, self._stop = folder, left_out, stop
        self._is_excluded = copied_files.copy_exclude_matcher(folder, left_out)
        self._is_no_code = copied_files.copy_exclusion_matcher(
            folder, copied_files.without_copy_exclude(left_out)
        )

    @cached_property
    def _copied_paths(self) -> set[str]:
        return {*copied_files.paths_to_copy(self._folder, self._left_out, stop=self._stop)}

    def find(self, path: str) -> UncopiedFiles | None:
        """Count the files at a path or glob that are not sent to nodes, or return None if all are.

        Raises OSError or ProviderError.
        """
        if path.partition("/")[0] in {"", ".", ".."} or "\0" in path:
            return None
        if os.path.lexists(f"{self._folder}/{path}"):
            matches, holder = [path], path
        else:
            matches = [*islice(glob.iglob(path, root_dir=self._folder), FILES_MAX)]
            holder = os.path.dirname(re.split(r"[*?[]", path)[0])
        wanted = (
            match
            for match in matches
            if not any(map(self._is_expected_omission, parent_folders(match)))
        )
        files = [
            *islice(
                (file for match in wanted for file in self._relevant_files_at(match)), FILES_MAX
            )
        ]
        missing = [file for file in files if not self._is_copied(file)]
        if not missing:
            return None
        excluded = sum(map(self._is_excluded, missing))
        return UncopiedFiles(
            path, holder or min(missing), len(files), len(missing) - excluded, excluded
        )

    def _is_copied(self, file: str) -> bool:
        """Return whether the file is sent to nodes, or lies below a symlink that is."""
        links = (
            parent for parent in parent_folders(file) if os.path.islink(f"{self._folder}/{parent}")
        )
        return file in self._copied_paths or next(links, None) in self._copied_paths

    def _is_expected_omission(self, path: str) -> bool:
        """Return whether this path is not meant to be copied as code, as with an output file."""
        if path.endswith(_FROM_TOOLS) or is_editor_or_desktop_file(path, is_code=True):
            return True
        return self._is_no_code(path) or is_generated_folder(f"{self._folder}/{path}")

    def _relevant_files_at(self, path: str) -> Iterator[str]:
        """Yield the files at or below `path` that the user could expect to be copied as code."""
        copied_files.raise_if_stopped(self._stop)
        full_path = f"{self._folder}/{path}"
        if self._is_expected_omission(path):
            return
        if os.path.islink(full_path) or not os.path.isdir(full_path):
            yield path
            return
        with os.scandir(full_path) as entries:
            for entry in entries:
                yield from self._relevant_files_at(f"{path}/{entry.name}")
