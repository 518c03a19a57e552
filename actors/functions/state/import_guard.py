"""Keeps a fresh import from changing the user's files, as a module may do at its top level."""

# ruff: noqa: ANN401

import builtins
import io
import os
import sys
from collections.abc import Callable
from typing import Any

from cluster_reconciler.actors.functions.modules import is_installed

_STARTS = frozenset({"os.system", "os.exec", "os.posix_spawn", "subprocess.Popen"})
_CHANGES = frozenset({"os.remove", "os.truncate", "shutil.rmtree", "sqlite3.connect"})


class ImportGuard:
    """Lets the rest of this process read the project's files, and change none outside its folder.

    What `open` would write there is dropped.  Any other change is passed to `refuse` as a phrase,
    and that must end the process, since the module might catch an exception and compute other
    values.  What C code does is not seen.
    """

    def __init__(self, project: str, refuse: Callable[[str], object]) -> None:
        self._project, self._refuse = project, refuse
        self._own_folder = os.path.join(os.getcwd(), "")
        self._made: set[str] = set()

    def install(self) -> None:
        """Begin to guard."""
        original = builtins.open

        def guarded_open(file: Any, mode: str = "r", *others: Any, **options: Any) -> Any:
            only_writes = not mode.startswith("r") and not options.get("opener")
            is_dropped = only_writes and self._is_users(self._path_of(file))
            if is_dropped:
                file, mode = os.devnull, mode.replace("x", "w")
            return original(file, mode, *others, **options)

        builtins.open = io.open = guarded_open
        # A path such as `abspath("data")` must come out as it has in the script.
        os.getcwd = lambda: self._project
        sys.addaudithook(self._check)

    def _check(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            path, _, flags = arguments
            if flags & (os.O_WRONLY | os.O_RDWR):
                self._protect(path)
            elif not isinstance(path, int):
                self._lend(os.fsdecode(path))
        elif event in _CHANGES:
            self._protect(arguments[0])
        elif event == "os.rename":
            self._protect(arguments[0])
            self._protect(arguments[1])
        elif event in _STARTS and _is_started_by_user() and not _only_asks(arguments[0]):
            self._refuse("starts another program")

    def _path_of(self, given: Any) -> str:
        if isinstance(given, int):
            return self._own_folder
        return os.path.realpath(os.path.join(self._own_folder, os.fsdecode(given)))

    def _is_users(self, path: str) -> bool:
        """Return whether a path may be the user's, and not a device or a library's cache."""
        is_own = f"{path}/".startswith((self._own_folder, "/dev/")) or path in self._made
        return not (is_own or "/.cache/" in path)

    def _protect(self, given: Any) -> None:
        path = self._path_of(given)
        if not os.path.exists(path):
            self._made.add(path)
        elif self._is_users(path):
            self._refuse(f"may change {path}")

    def _lend(self, name: str) -> None:
        """Link a file of the project into the empty folder, as a node may get it with `copy`."""
        path = os.path.normpath(os.path.join(self._own_folder, name))
        if path.startswith(self._own_folder) and not os.path.lexists(path):
            original = os.path.join(self._project, path.removeprefix(self._own_folder))
            if os.path.isfile(original):
                os.makedirs(os.path.dirname(path), exist_ok=True)
                os.symlink(original, path)


def _is_started_by_user() -> bool:
    """Return whether the user's own code starts a program, and not a library for its own needs."""
    frame = sys._getframe(2)
    while frame.f_back and frame.f_globals.get("__name__") in ("os", "subprocess"):
        frame = frame.f_back
    return not is_installed(str(frame.f_globals.get("__file__")))


def _only_asks(program: Any) -> bool:
    """Return whether a program is one of which modules ask for the commit or the GPUs."""
    return os.path.basename(os.fsdecode(program)) in ("git", "nvidia-smi")
