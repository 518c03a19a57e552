"""Imports the user's modules in a new process, to learn which values a node would give them.

Like a local call, that process has an empty folder and no arguments.  Unlike a call, it has the
script's variables and the modules' own paths, so that only the script's changes make a difference.
"""

import marshal
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

from cluster_reconciler.actors.functions.state.fingerprints import Fingerprints, fingerprints_of
from cluster_reconciler.actors.functions.state.reach import Place, value_at

TIMEOUT_S = 120
_START = f"""
import marshal, sys
order = marshal.load(sys.stdin.buffer)
sys.path[:] = order["path"]
__import__({__name__!r}, fromlist=["answer"]).answer(order)
"""
_OTHER_DAY = "XXX-22:37"
"""A time zone in which the time, and mostly the date, differs from that in any real one."""


class NoFreshImport(Exception):
    """The modules could not be imported anew.  The message says why."""


def fresh_fingerprints(
    first: Sequence[str], places: Sequence[Place], folders: Sequence[str], *, on_other_day: bool
) -> dict[Place, Fingerprints]:
    """Return the fingerprints that these variables have after a fresh import.

    `first` are the modules that a node imports to unpickle the call.  No file in `folders` is
    deleted or overwritten.  Raises NoFreshImport.
    """
    try:
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            order = {
                "path": [*map(os.path.abspath, sys.path)],
                "first": [*first],
                "places": [*places],
                "project": os.getcwd(),
                "guarded": [os.path.join(os.path.realpath(path), "") for path in folders],
                "answer": f"{folder}/.answer",
            }
            _ask(order, folder, {"TZ": _OTHER_DAY} if on_other_day else {})
            content = Path(folder, ".answer").read_bytes()
        found: str | dict[Place, Fingerprints] = marshal.loads(content)  # noqa: S302
    except subprocess.TimeoutExpired:
        raise NoFreshImport(f"a fresh import takes more than {TIMEOUT_S} s") from None
    except (OSError, EOFError, ValueError):
        raise NoFreshImport("a fresh import gives no answer") from None
    if isinstance(found, str):
        raise NoFreshImport(f"a fresh import in an empty folder raises {found}")
    return found


def _ask(order: dict[str, Any], folder: str, variables: dict[str, str]) -> None:
    with subprocess.Popen(
        [sys.executable, "-B", *["-O"] * sys.flags.optimize, "-c", _START],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        cwd=folder,
        # Without a state directory, a module cannot start a run while it is imported.
        env=os.environ | variables | {"XDG_STATE_HOME": os.devnull},
        start_new_session=True,
    ) as process:
        try:
            process.communicate(marshal.dumps(order), TIMEOUT_S)
        finally:
            with suppress(OSError):  # A module may have started processes.
                os.killpg(process.pid, signal.SIGKILL)


def answer(order: dict[str, Any]) -> None:
    """Carry out an order of `fresh_fingerprints`, and end this process."""
    sys.addaudithook(_Guard(order["project"], order["guarded"]))
    found: dict[Place, Fingerprints] = {}
    try:
        for name in order["first"]:
            import_module(name)
        # A module that the node would not import must not fill the registry of another.
        for place in sorted(order["places"], key=lambda place: place[0] not in sys.modules):
            import_module(place[0])
            found[place] = fingerprints_of(value_at(place))
        content = marshal.dumps(found)
    except BaseException as error:  # noqa: BLE001 - a module may raise anything
        content = marshal.dumps(f"{type(error).__name__}: {error}")
    Path(order["answer"]).write_bytes(content)
    os._exit(0)


class _Guard:
    """An audit hook that lets an import read the project's files, but not destroy them."""

    def __init__(self, project: str, guarded: Sequence[str]) -> None:
        self._project = project
        self._guarded = tuple(guarded)
        self._own_folder = os.path.join(os.getcwd(), "")

    def __call__(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and not isinstance(arguments[0], int):
            path, _, flags = arguments
            if not flags & (os.O_WRONLY | os.O_RDWR):
                self._lend(os.path.abspath(os.fsdecode(path)))
            elif not flags & os.O_APPEND:
                self._protect(path)
        elif event in {"os.remove", "os.truncate", "shutil.rmtree"}:
            self._protect(arguments[0])
        elif event == "os.rename":
            self._protect(arguments[0])
            self._protect(arguments[1])

    def _lend(self, path: str) -> None:
        """Link a file of the project into the empty folder, as a node may get it with `copy`."""
        if path.startswith(self._own_folder) and not os.path.lexists(path):
            original = os.path.join(self._project, path.removeprefix(self._own_folder))
            if os.path.isfile(original):
                os.makedirs(os.path.dirname(path), exist_ok=True)
                os.symlink(original, path)

    def _protect(self, given: int | str | bytes) -> None:
        path = "" if isinstance(given, int) else os.path.realpath(os.fsdecode(given))
        is_users = f"{path}/".startswith(self._guarded) and not path.startswith(self._own_folder)
        if is_users and os.path.exists(path):
            raise PermissionError(f"it would change {path}")
