"""Gives what a fresh import creates a place outside the user's folders.

Removing it afterwards would not do: a running call may have begun to use a folder of the same name.
"""

# ruff: noqa: ANN401

import errno
import os
import re
import tempfile
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from hashlib import sha256
from importlib import import_module
from itertools import chain
from typing import Any, Self

_PATH_ARGUMENTS: dict[str, tuple[int | str, ...]] = {
    "access stat lstat statvfs readlink open mkdir mkfifo chdir remove unlink rmdir": (0, "path"),
    "truncate chmod chown chflags utime listxattr getxattr setxattr": (0, "path"),
    "rename replace link": (0, 1, "src", "dst"),
    "symlink": (1, "dst"),
}
"""The positions and names of the paths that these functions of `os` take."""
_exists = partial(os.access, mode=os.F_OK)


class FileCreationRedirector:
    """Redirects the files and folders that this process creates into the temporary `folder`.

    This keeps an import from cluttering the user's folders.  Folders for which `is_exempt` returns
    True are written directly.
    """

    def __init__(self, folder: str, is_exempt: Callable[[str], bool]) -> None:
        self._folder = os.path.realpath(folder)
        self._is_exempt = is_exempt
        self._temporary = os.path.realpath(tempfile.gettempdir())
        self._current_folder = os.getcwd

    def install(self) -> None:
        """Replace the functions of `os` and `sqlite3` that take paths."""
        _patch_function(os, "link", _hard_link_or_symlink)
        for names, paths in _PATH_ARGUMENTS.items():
            for name in vars(os).keys() & names.split():
                _patch_function(os, name, partial(self._call_redirected, paths))
        _patch_function(os, "listdir", partial(self._list_with_redirected_entries, list))
        _patch_function(os, "scandir", partial(self._list_with_redirected_entries, _ScandirResult))
        with suppress(ImportError):
            for name in ("sqlite3", "sqlite3.dbapi2"):
                _patch_function(import_module(name), "connect", self._connect_sqlite_redirected)

    def redirected_path(self, given: Any) -> Any:
        """Return the path to use in place of `given`: new files go to the temporary folder."""
        if isinstance(given, int) or not given or _exists(given, follow_symlinks=False):
            return given
        parent, name = os.path.split(os.fsdecode(given).rstrip("/"))
        parent = self.redirected_path(parent)
        if not _exists(os.path.join(parent, name), follow_symlinks=False):
            parent = self._folder_for_new_entries(parent)
        return os.path.join(parent, name)

    def is_redirect_folder(self, path: str) -> bool:
        """Return whether `path` is a temporary folder for the new files of a user's folder."""
        return os.path.dirname(path) == self._folder

    def _folder_for_new_entries(self, parent: str) -> str:
        """Return the folder to which new files in `parent` are redirected, or else `parent`."""
        if not _exists(os.path.join(parent, ".")):
            return parent
        real = os.path.realpath(os.path.join(self._current_folder(), parent))
        # Do not redirect temporary files.  Libraries pass their paths to C code and other programs,
        # which would not find a redirected file.
        if real == self._temporary or real.startswith(self._folder) or self._is_exempt(real):
            return parent
        folder = os.path.join(self._folder, sha256(os.fsencode(real)).hexdigest())
        if not _exists(folder):
            os.makedirs(folder, exist_ok=True)
        return folder

    def _call_redirected(
        self, paths: tuple[int | str, ...], original: Any, *args: Any, **options: Any
    ) -> Any:
        """Call the `os` function `original`, with paths of new files moved to a temporary folder.

        `paths` has the positions and keywords of the arguments that are paths.
        """
        if any(value for name, value in options.items() if name.endswith("dir_fd")):
            return original(*args, **options)
        located = [self.redirected_path(arg) if at in paths else arg for at, arg in enumerate(args)]
        options |= {name: self.redirected_path(options[name]) for name in options.keys() & paths}
        return original(*located, **options)

    def _list_with_redirected_entries(self, kind: Any, original: Any, path: Any = ".") -> Any:
        """List a folder together with its new entries, which were redirected elsewhere."""
        if not isinstance(path, str | os.PathLike):
            return original(self.redirected_path(path))
        folder = os.fsdecode(self.redirected_path(path))
        folders = dict.fromkeys([folder, self._folder_for_new_entries(folder)])
        return kind(dict.fromkeys(chain.from_iterable(map(original, folders))))

    def _connect_sqlite_redirected(
        self, original: Any, database: Any, *args: Any, **options: Any
    ) -> Any:
        """Call `sqlite3.connect`, but put a new database file into the temporary folder."""
        scheme, path, query = re.findall(r"(?s)(file:)?([^?]*)(.*)", os.fsdecode(database))[0]
        if path != ":memory:":
            database = scheme + self.redirected_path(path) + query
        return original(database, *args, **options)


class _ScandirResult(chain[Any]):
    """Stands for the result of `os.scandir`."""

    def __enter__(self) -> Self:
        return self

    def close(self, *_: object) -> None:
        """Do nothing, since the entries were read at once."""

    __exit__ = close


class _PatchedBuiltin:
    """Replaces a built-in function, and pickles under the original's name.

    A module that imports the function thus has the same fingerprint as without the replacement.
    """

    def __init__(self, original: Any, function: Callable[..., object]) -> None:
        self._function = partial(function, original)
        self.__module__ = original.__module__
        self.__name__: str = original.__name__

    def __call__(self, *args: Any, **options: Any) -> object:
        return self._function(*args, **options)

    def __reduce__(self) -> str:
        return self.__name__


def _hard_link_or_symlink(original: Any, src: Any, dst: Any, **options: Any) -> None:
    """Make a hard link, or a symbolic one if the two paths are on different file systems."""
    try:
        original(src, dst, **options)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        os.symlink(os.path.abspath(src), dst)


def _patch_function(module: Any, name: str, function: Callable[..., object]) -> None:
    """Replace a module's function with one that gets the original as its first argument."""
    original = getattr(module, name)
    setattr(module, name, _PatchedBuiltin(original, function))
    for functions in os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks:
        if original in functions:
            functions.add(getattr(module, name))
