"""Keeps a fresh import from changing the user's files, as a module may do at its top level."""

# ruff: noqa: ANN401

import builtins
import io
import os
import re
import sys
from collections.abc import Callable
from typing import Any

from cluster_reconciler.actors.functions.modules import is_installed
from cluster_reconciler.actors.functions.state.overlay import Overlay

_STARTS = frozenset({"os.system", "os.exec", "os.posix_spawn", "subprocess.Popen"})
_QUESTION = re.compile(
    r"(\S*sh -c )?(\S*/)?(nvidia-smi|git (-C \S+ )?(rev-parse|describe|log|status|diff|--version))"
    r"[^;&|>]*"
)
_CHANGES = frozenset({"os.remove", "os.truncate", "shutil.rmtree", "sqlite3.connect"})


class ImportGuard:
    """Lets the rest of this process read the project's files, and change none outside its folder.

    What `open` would write there is dropped.  Any other change is passed to `refuse` as a phrase,
    and that must end the process, since the module might catch an exception and compute other
    values.  What it creates in other ways goes to the folder `overlay`.  What C code does is not
    seen.
    """

    def __init__(self, project: str, overlay: str, refuse: Callable[[str], object]) -> None:
        self._project, self._refuse = project, refuse
        self._own_folder = os.path.join(os.getcwd(), "")
        self._current_folder = os.getcwd
        self._cache = os.path.realpath(os.path.expanduser("~/.cache")) + "/"
        self._made = [self._own_folder]
        """What this process has created, each with a final "/"."""
        self._overlay = Overlay(overlay, self._may_write)

    def install(self) -> None:
        """Begin to guard."""
        original = builtins.open

        def guarded_open(file: Any, mode: str = "r", *others: Any, **options: Any) -> Any:
            only_writes = not mode.startswith("r") and not options.get("opener")
            if only_writes and not self._may_write(self._path_of(file)):
                file, mode = os.devnull, mode.replace("x", "w")
            if not options.get("opener") and self._overlay.locate(file) != file:
                options["opener"] = lambda path, flags: os.open(path, flags, 0o666)
            return original(file, mode, *others, **options)

        self._overlay.install()
        builtins.open = io.open = guarded_open
        # A path such as `abspath("data")` must come out as it has in the script.
        os.getcwd = lambda: self._project
        sys.addaudithook(self._check)

    def _check(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            path, _, flags = arguments
            if flags & (os.O_WRONLY | os.O_RDWR):
                real = self._path_of(path)
                if not (self._may_write(real) or os.path.isdir(real)):  # `tempfile` names a folder.
                    self._protect(path)
            elif not isinstance(path, int):
                self._lend(os.fsdecode(path))
        elif event == "os.mkdir" and not os.path.lexists(path := self._path_of(arguments[0])):
            if not self._overlay.stands_for_folder(path):
                self._made.append(f"{path}/")
        elif event in _CHANGES:
            self._protect(arguments[0])
        elif event == "os.rename":
            self._protect(arguments[0])
            self._protect(arguments[1])
        elif event in _STARTS and _is_started_by_user() and not _only_asks(event, arguments):
            self._refuse("starts another program")

    def _path_of(self, given: Any) -> str:
        if isinstance(given, int):
            return self._own_folder
        path = os.path.realpath(os.path.join(self._current_folder(), os.fsdecode(given)))
        return str(self._overlay.locate(path))

    def _is_own(self, path: str) -> bool:
        return f"{path}/".startswith(tuple(self._made))

    def _may_write(self, path: str) -> bool:
        """Return whether a path is this process's own, a device, or in the libraries' cache."""
        is_device = path.startswith("/dev/") and not os.path.isfile(path)
        return self._is_own(path) or is_device or path.startswith(self._cache)

    def _protect(self, given: Any) -> None:
        path = self._path_of(given)
        if not os.path.exists(path):
            self._made.append(f"{path}/")
        elif not self._is_own(path):
            self._refuse(f"may change {path}")

    def _lend(self, name: str) -> None:
        """Link a file of the project into the empty folder, as a node may get it with `copy`."""
        path = os.path.normpath(os.path.join(self._current_folder(), name))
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


def _only_asks(event: str, arguments: tuple[Any, ...]) -> bool:
    """Return whether a command is one by which modules ask for the commit or the GPUs."""
    words = arguments[:1] if event == "os.system" else arguments[1]
    return bool(_QUESTION.fullmatch(" ".join(map(os.fsdecode, words))))
