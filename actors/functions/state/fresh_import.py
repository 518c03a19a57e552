"""Imports the user's modules in a new process, to learn which values a node would give them.

Like a local call, that process has an empty folder and no arguments.  Unlike a call, it has the
script's variables and the modules' own paths, so that only the script's changes make a difference.
"""

import atexit
import marshal
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, NoReturn

from cluster_reconciler.actors.functions.state.fingerprints import (
    Field,
    Fingerprint,
    VariableFingerprinter,
)
from cluster_reconciler.actors.functions.state.import_guard import ImportGuard
from cluster_reconciler.actors.functions.state.reach import Place, value_at

TIMEOUT_S = 120
_ANSWER = ".answer"
_START = f"""
import marshal, sys
order = marshal.load(sys.stdin.buffer)
sys.path[:], sys.argv[:] = order["path"], order["program"]
__import__({__name__!r}, fromlist=["answer"]).answer(order)
"""
_OTHER_DAY = "XXX-22:37"
"""A time zone in which the time, and mostly the date, differs from that in any real one."""


class NoFreshImport(Exception):
    """The modules could not be imported anew.  The message says why."""


def fresh_fingerprints(
    needed: Sequence[str], places: Sequence[Place], *, on_other_day: bool
) -> dict[Field, Fingerprint]:
    """Return the fingerprints that these variables have after a fresh import.

    `needed` are the modules that a node imports to unpickle the call.  Raises NoFreshImport.
    """
    try:
        order = {
            "path": [*map(os.path.abspath, sys.path)],
            "program": sys.argv[:1],
            "project": os.getcwd(),
            "overlay": _overlay(),
            "needed": [*needed],
            "places": [*places],
        }
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            _run_process(order, folder, {"TZ": _OTHER_DAY} if on_other_day else {})
            content = Path(folder, _ANSWER).read_bytes()
        found: str | dict[Field, Fingerprint] = marshal.loads(content)  # noqa: S302
    except subprocess.TimeoutExpired:
        raise NoFreshImport(f"a fresh import takes more than {TIMEOUT_S} s") from None
    except (OSError, EOFError, ValueError):
        raise NoFreshImport("a fresh import gives no answer") from None
    if isinstance(found, str) and on_other_day:
        # C code does not find the other day's folder in the overlay, but today's really exists.
        return fresh_fingerprints(needed, places, on_other_day=False)
    if isinstance(found, str):
        raise NoFreshImport(f"a fresh import {found}")
    return found


@cache
def _overlay() -> str:
    """Return the folder for what this script's fresh imports create.

    They share it, so that a module which numbers its folders gets another number in each.
    """
    folder = tempfile.mkdtemp(prefix="cluster-reconciler-imports-")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return folder


def _run_process(order: dict[str, Any], folder: str, variables: dict[str, str]) -> None:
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
    file = Path(_ANSWER).absolute()

    def end_with(found: str | dict[Field, Fingerprint]) -> NoReturn:
        file.write_bytes(marshal.dumps(found))
        os._exit(0)

    os.makedirs(order["overlay"], 0o700, exist_ok=True)  # Old temporary folders get cleaned up.
    ImportGuard(order["project"], order["overlay"], end_with).install()
    try:
        for name in order["needed"]:
            import_module(name)
        # A module that the node would not import must not fill the registry of another.
        is_complete = all(place[0] in sys.modules for place in order["places"])
        early = {} if is_complete else _fingerprints(order["places"])
        for place in order["places"]:
            import_module(place[0])
        end_with(_as_before(_fingerprints(order["places"]), early))
    except BaseException as error:  # noqa: BLE001 - a module may raise anything
        end_with(f"in an empty folder raises {type(error).__name__}: {error}")


def _fingerprints(places: Sequence[Place]) -> dict[Field, Fingerprint]:
    variables = {place: value_at(place) for place in places if place[0] in sys.modules}
    return {
        field: fingerprint for field, _, fingerprint in VariableFingerprinter().parts_of(variables)
    }


def _as_before(
    late: dict[Field, Fingerprint], early: dict[Field, Fingerprint]
) -> dict[Field, Fingerprint]:
    """Return the late fingerprints, with the early ones for the modules that were there early."""
    modules = {field[0] for field in early}
    return {field: value for field, value in late.items() if field[0] not in modules} | early
