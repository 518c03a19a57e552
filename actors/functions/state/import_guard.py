"""Keeps a fresh import from changing the user's files, as a module may do at its top level."""

# ruff: noqa: ANN401

import builtins
import io
import os
import re
import sys
from collections.abc import Callable
from typing import Any

from cluster_reconciler.actors.functions.modules import is_library_file
from cluster_reconciler.actors.functions.state.overlay import FileCreationRedirector

_SPAWN_EVENTS = frozenset({"os.system", "os.exec", "os.posix_spawn", "subprocess.Popen"})
_READ_ONLY_COMMAND = re.compile(
    r"(\S*sh -c )?(\S*/)?(nvidia-smi|git (-C \S+ )?(rev-parse|describe|log|status|diff|--version))"
    r"[^;&|>]*"
)
_MODIFY_EVENTS = frozenset({"os.remove", "os.truncate", "shutil.rmtree", "sqlite3.connect"})


class ImportGuard:
    """Keeps modules from changing the user's files while a subprocess imports them.

    The project's files stay readable.  Outside the subprocess's own folder, data written with
    `open` is discarded, and files created in other ways go to the folder `overlay`.  For any other
    change, `refuse` is called with a description.  It must end the process, because a module might
    catch an exception and compute other values.  Writes by C code are not detected.
    """

    def __init__(self, project: str, overlay: str, refuse: Callable[[str], object]) -> None:
        self._project, self._refuse = project, refuse
        self._own_folder = os.path.join(os.getcwd(), "")
        self._current_folder = os.getcwd
        self._cache = os.path.realpath(os.path.expanduser("~/.cache")) + "/"
        self._made = [self._own_folder]
        """What this process has created, each with a final "/"."""
        self._overlay = FileCreationRedirector(overlay, self._may_write)

    def install(self) -> None:
        """Patch `open` and `os`, and add an audit hook, to intercept this process's writes."""
        original = builtins.open

        def guarded_open(file: Any, mode: str = "r", *others: Any, **options: Any) -> Any:
            """Open a file like `open`, but send output meant for the user's files to /dev/null."""
            only_writes = not mode.startswith("r") and not options.get("opener")
            if only_writes and not self._may_write(self._resolve_path(file)):
                file, mode = os.devnull, mode.replace("x", "w")
            if not options.get("opener") and self._overlay.redirected_path(file) != file:
                options["opener"] = lambda path, flags: os.open(path, flags, 0o666)
            return original(file, mode, *others, **options)

        self._overlay.install()
        builtins.open = io.open = guarded_open
        # Make `os.getcwd` return the project folder, although this subprocess runs in a temporary
        # one.  `abspath("data")` then gives the same path as in the user's script.
        os.getcwd = lambda: self._project
        sys.addaudithook(self._check_audit_event)

    def _check_audit_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Refuse an action of an import that would change a user's file or start a program.

        This is a hook for `sys.addaudithook`.  It also records new paths, and makes the project's
        files available for reading.
        """
        if event == "open":
            path, _, flags = arguments
            if flags & (os.O_WRONLY | os.O_RDWR):
                real = self._resolve_path(path)
                # Allow folders, because `tempfile` opens a folder to create a file in it.
                if not (self._may_write(real) or os.path.isdir(real)):
                    self._refuse_user_file_change(path)
            elif not isinstance(path, int):
                self._link_project_file(os.fsdecode(path))
        elif event == "os.mkdir" and not os.path.lexists(path := self._resolve_path(arguments[0])):
            if not self._overlay.is_redirect_folder(path):
                self._made.append(f"{path}/")
        elif event in _MODIFY_EVENTS:
            self._refuse_user_file_change(arguments[0])
        elif event == "os.rename":
            self._refuse_user_file_change(arguments[0])
            self._refuse_user_file_change(arguments[1])
        elif (
            event in _SPAWN_EVENTS
            and _is_spawned_by_user_code()
            and not _is_read_only_command(event, arguments)
        ):
            self._refuse("starts another program")

    def _resolve_path(self, given: Any) -> str:
        """Return the absolute path that a file operation on `given` would really use.

        A new file may be redirected to a temporary folder.  For a file descriptor, return this
        subprocess's own folder.
        """
        if isinstance(given, int):
            return self._own_folder
        path = os.path.realpath(os.path.join(self._current_folder(), os.fsdecode(given)))
        return str(self._overlay.redirected_path(path))

    def _was_created_by_import(self, path: str) -> bool:
        """Return whether `path` is, or lies in, a file or folder made by or for this subprocess."""
        return f"{path}/".startswith(tuple(self._made))

    def _may_write(self, path: str) -> bool:
        """Return whether a path is this process's own, a device, or in the libraries' cache."""
        is_device = path.startswith("/dev/") and not os.path.isfile(path)
        return self._was_created_by_import(path) or is_device or path.startswith(self._cache)

    def _refuse_user_file_change(self, given: Any) -> None:
        """Refuse a change to a file of the user's, and remember a new path as safe to change."""
        path = self._resolve_path(given)
        if not os.path.exists(path):
            self._made.append(f"{path}/")
        elif not self._was_created_by_import(path):
            self._refuse(f"may change {path}")

    def _link_project_file(self, name: str) -> None:
        """Symlink a project file into this subprocess's folder, so that an import can read it.

        A node may have the same file through the group's `copy` setting.
        """
        path = os.path.normpath(os.path.join(self._current_folder(), name))
        if path.startswith(self._own_folder) and not os.path.lexists(path):
            original = os.path.join(self._project, path.removeprefix(self._own_folder))
            if os.path.isfile(original):
                os.makedirs(os.path.dirname(path), exist_ok=True)
                os.symlink(original, path)


def _is_spawned_by_user_code() -> bool:
    """Return whether the user's own code starts a program, and not a library for its own needs."""
    frame = sys._getframe(2)
    while frame.f_back and frame.f_globals.get("__name__") in ("os", "subprocess"):
        frame = frame.f_back
    return not is_library_file(str(frame.f_globals.get("__file__")))


def _is_read_only_command(event: str, arguments: tuple[Any, ...]) -> bool:
    """Return whether a command is known to be harmless, such as a query for the Git commit."""
    words = arguments[:1] if event == "os.system" else arguments[1]
    return bool(_READ_ONLY_COMMAND.fullmatch(" ".join(map(os.fsdecode, words))))
