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
from cluster_reconciler.actors.functions.state.reach import Place, module_variable_at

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
    """The user's modules could not be imported in a subprocess to get their initial values.

    The message says why.
    """


def fingerprint_fresh_import(
    needed: Sequence[str], places: Sequence[Place], *, on_other_day: bool
) -> dict[Field, Fingerprint]:
    """Import the user's modules in a subprocess, and return hashes of some of their variables.

    `places` names the variables, such as ("config", "rate").  `needed` are the modules that a node
    imports to unpickle the call.  `on_other_day` fakes another date.  Raises NoFreshImport.
    """
    try:
        order = {
            "path": [*map(os.path.abspath, sys.path)],
            "program": sys.argv[:1],
            "project": os.getcwd(),
            "overlay": _overlay_folder(),
            "needed": [*needed],
            "places": [*places],
        }
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            _run_import_subprocess(order, folder, {"TZ": _OTHER_DAY} if on_other_day else {})
            content = Path(folder, _ANSWER).read_bytes()
        found: str | dict[Field, Fingerprint] = marshal.loads(content)  # noqa: S302
    except subprocess.TimeoutExpired:
        raise NoFreshImport(
            f"the check for changed module variables timed out after {TIMEOUT_S} s while "
            "importing the script's modules in a subprocess"
        ) from None
    except OSError, EOFError, ValueError:
        raise NoFreshImport(
            "the check for changed module variables failed: the subprocess that imports the "
            "script's modules returned no result"
        ) from None
    if isinstance(found, str) and on_other_day:
        # The import failed in a time zone that fakes another date, so retry with the real date.
        # For example, a module's C code might need a folder that is named after today's date.
        return fingerprint_fresh_import(needed, places, on_other_day=False)
    if isinstance(found, str):
        raise NoFreshImport(
            "the check for changed module variables could not import the script's modules in an "
            f"empty folder: {found}"
        )
    return found


@cache
def _overlay_folder() -> str:
    """Return the temporary folder that receives the files which import subprocesses create.

    All of a script's import subprocesses share it.  A module that creates numbered folders, such as
    run-1 and run-2, thus gets a new number at each import.
    """
    folder = tempfile.mkdtemp(prefix="cluster-reconciler-imports-")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return folder


def _run_import_subprocess(order: dict[str, Any], folder: str, variables: dict[str, str]) -> None:
    """Run a Python subprocess in `folder` that imports the user's modules and hashes variables.

    `order` is the request that the subprocess reads.  `variables` are added to its environment.
    """
    with subprocess.Popen(
        [sys.executable, "-B", *["-O"] * sys.flags.optimize, "-c", _START],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        cwd=folder,
        # Point the state directory at /dev/null, so that importing a module cannot start a run.
        env=os.environ | variables | {"XDG_STATE_HOME": os.devnull},
        start_new_session=True,
    ) as process:
        try:
            process.communicate(marshal.dumps(order), TIMEOUT_S)
        finally:
            # Kill the whole process group, because a module may have started processes.
            with suppress(OSError):
                os.killpg(process.pid, signal.SIGKILL)


def answer(order: dict[str, Any]) -> None:
    """Import the user's modules, write hashes of their variables to a file, and exit.

    This is the subprocess's main function.  `order` is the request from `fingerprint_fresh_import`.
    """
    file = Path(_ANSWER).absolute()

    def write_result_and_exit(found: str | dict[Field, Fingerprint]) -> NoReturn:
        """Write the hashes or an error message to a file for the parent process, and exit."""
        file.write_bytes(marshal.dumps(found))
        os._exit(0)

    # `ImportGuard` redirects new files to the temporary folder `overlay`.  Make sure that the
    # folder still exists, because the system might have cleaned it up.
    os.makedirs(order["overlay"], 0o700, exist_ok=True)
    ImportGuard(order["project"], order["overlay"], write_result_and_exit).install()
    try:
        for name in order["needed"]:
            import_module(name)
        # Fingerprint the variables now, while they have the values that a node would see.  A node
        # does not run the imports below, which could change a value, such as a registry.
        is_complete = all(place[0] in sys.modules for place in order["places"])
        early = {} if is_complete else _hash_imported_module_variables(order["places"])
        for place in order["places"]:
            import_module(place[0])
        write_result_and_exit(
            _prefer_early_fingerprints(_hash_imported_module_variables(order["places"]), early)
        )
    except BaseException as error:  # noqa: BLE001 - a module may raise anything
        write_result_and_exit(f"{type(error).__name__}: {error}")


def _hash_imported_module_variables(places: Sequence[Place]) -> dict[Field, Fingerprint]:
    """Hash the module variables named in `places`, skipping modules that are not imported yet."""
    variables = {place: module_variable_at(place) for place in places if place[0] in sys.modules}
    return {
        field: fingerprint
        for field, _, fingerprint in VariableFingerprinter().fingerprint_fields(variables)
    }


def _prefer_early_fingerprints(
    late: dict[Field, Fingerprint], early: dict[Field, Fingerprint]
) -> dict[Field, Fingerprint]:
    """Merge two sets of hashes of module variables.  For a module that is in both, use `early`.

    `early` was taken after only the imports that a node would run, and `late` after all imports.
    """
    modules = {field[0] for field in early}
    return {field: value for field, value in late.items() if field[0] not in modules} | early
