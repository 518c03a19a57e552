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


class Overlay:
    """Leads each path that does not exist into `folder`, except in folders that are exempt."""

    def __init__(self, folder: str, is_exempt: Callable[[str], bool]) -> None:
        self._folder = os.path.realpath(folder)
        self._is_exempt = is_exempt
        self._temporary = os.path.realpath(tempfile.gettempdir())
        self._current_folder = os.getcwd

    def install(self) -> None:
        """Replace the functions of `os` and `sqlite3` that take paths."""
        _replace(os, "link", _link)
        for names, paths in _PATH_ARGUMENTS.items():
            for name in vars(os).keys() & names.split():
                _replace(os, name, partial(self._call, paths))
        _replace(os, "listdir", partial(self._list, list))
        _replace(os, "scandir", partial(self._list, _Entries))
        with suppress(ImportError):
            for name in ("sqlite3", "sqlite3.dbapi2"):
                _replace(import_module(name), "connect", self._connect)

    def locate(self, given: Any) -> Any:
        """Return where a path really is, or would be created."""
        if isinstance(given, int) or not given or _exists(given, follow_symlinks=False):
            return given
        parent, name = os.path.split(os.fsdecode(given).rstrip("/"))
        parent = self.locate(parent)
        if not _exists(os.path.join(parent, name), follow_symlinks=False):
            parent = self._folder_for_new(parent)
        return os.path.join(parent, name)

    def stands_for_folder(self, path: str) -> bool:
        """Return whether a path holds the new entries of one of the user's folders."""
        return os.path.dirname(path) == self._folder

    def _folder_for_new(self, parent: str) -> str:
        """Return the folder that takes the new entries of `parent`."""
        if not _exists(os.path.join(parent, ".")):
            return parent
        real = os.path.realpath(os.path.join(self._current_folder(), parent))
        # Libraries hand their temporary files to C code and to other programs.
        if real == self._temporary or real.startswith(self._folder) or self._is_exempt(real):
            return parent
        folder = os.path.join(self._folder, sha256(os.fsencode(real)).hexdigest())
        if not _exists(folder):
            os.makedirs(folder, exist_ok=True)
        return folder

    def _call(self, paths: tuple[int | str, ...], original: Any, *args: Any, **options: Any) -> Any:
        if any(value for name, value in options.items() if name.endswith("dir_fd")):
            return original(*args, **options)
        located = [self.locate(arg) if at in paths else arg for at, arg in enumerate(args)]
        options |= {name: self.locate(options[name]) for name in options.keys() & paths}
        return original(*located, **options)

    def _list(self, kind: Any, original: Any, path: Any = ".") -> Any:
        if not isinstance(path, str | os.PathLike):
            return original(self.locate(path))
        folder = os.fsdecode(self.locate(path))
        folders = dict.fromkeys([folder, self._folder_for_new(folder)])
        return kind(dict.fromkeys(chain.from_iterable(map(original, folders))))

    def _connect(self, original: Any, database: Any, *args: Any, **options: Any) -> Any:
        scheme, path, query = re.findall(r"(?s)(file:)?([^?]*)(.*)", os.fsdecode(database))[0]
        if path != ":memory:":
            database = scheme + self.locate(path) + query
        return original(database, *args, **options)


class _Entries(chain[Any]):
    """Stands for the result of `os.scandir`."""

    def __enter__(self) -> Self:
        return self

    def close(self, *_: object) -> None:
        """Do nothing, since the entries were read at once."""

    __exit__ = close


class _BuiltIn:
    """Stands for a built-in function, and has its fingerprint, since a module may import it."""

    def __init__(self, original: Any, function: Callable[..., object]) -> None:
        self._function = partial(function, original)
        self.__module__ = original.__module__
        self.__name__: str = original.__name__

    def __call__(self, *args: Any, **options: Any) -> object:
        return self._function(*args, **options)

    def __reduce__(self) -> str:
        return self.__name__


def _link(original: Any, src: Any, dst: Any, **options: Any) -> None:
    """Make a hard link, or a symbolic one if the overlay is on another disk."""
    try:
        original(src, dst, **options)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        os.symlink(os.path.abspath(src), dst)


def _replace(module: Any, name: str, function: Callable[..., object]) -> None:
    """Replace a module's function with one that gets the original as its first argument."""
    original = getattr(module, name)
    setattr(module, name, _BuiltIn(original, function))
    for functions in os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks:
        if original in functions:
            functions.add(getattr(module, name))
