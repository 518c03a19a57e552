"""A folder that a test shares with all its machines, and through which it steers them.

A test stops a machine at a chosen point with a *ticket*, a file named after that point.  The first
machine to get there takes the ticket by renaming it, so no other machine is affected.

    login      the agent does not start, so the reconciler has not logged in yet
    upload     the agent stops partway through the upload, and still answers pings
    command    the job's command waits
    fetch      the agent stops partway through sending the output, and still answers pings
    death      each agent of the machine is killed just after its greeting
"""

import fcntl
import os
import random
import shlex
from contextlib import contextmanager
from pathlib import Path

from tests.kits.troubles import hooks, machine_clock
from tests.kits.waiting import until

DATA = random.Random(0).randbytes(3 * hooks.HELD_AT_BYTES)
"""What the job gets in its upload, and returns as its output."""
URL = "https://login.example.invalid/device"

_JOB = """import fcntl, os, shutil, sys, time
stage = sys.argv[1]
runs = open(stage + "/runs", "a", buffering=1)
try:
    fcntl.flock(runs, fcntl.LOCK_EX | fcntl.LOCK_NB)
except BlockingIOError:
    runs.write("beside an earlier run: ")
runs.write("try " + os.environ["CLUSTER_RECONCILER_TRY"] + "\\n")
if os.path.exists(stage + "/command"):
    os.rename(stage + "/command", stage + "/command.taken")
    while os.path.exists(stage + "/command.taken"):
        time.sleep(0.05)
shutil.copy("data", "model")
"""
_PYTHON = """#!/bin/sh
if [ -e "$0-crashes" ] && {is_machine}; then echo "Input/output error" >&2; exit 5; fi
[ "$1$2$3" = -I-S-c ] && {is_machine} || exec python3 "$@"
code=$4; shift 4
[ "$1" != keeper ] || code={hooks}$code
[ ! -e "${{0%/*}}/night" ] || code={clock}$code
exec python3 -I -S -c "$code" "$@"
"""
_FOREIGN_PYTHON = """#!/bin/sh
{is_machine} || exec python3 "$@"
exec {at}/foreign "$@"
"""
_BROWSER_LOGIN = f"""#!/bin/sh
echo "To sign in, open {URL} in your browser, and enter the code ABCD-1234" >&2
while [ -e "$0" ]; do sleep 0.2; done
exit 1
"""


class Stage:
    def __init__(self, folder, inside=None, is_machine="true"):
        """`inside` is the folder's path on the machines.  `is_machine` is a shell command that
        fails on other hosts which run the provider's `python`, such as a login node.
        """
        self.folder, self.inside = Path(folder), str(inside or folder)
        self._is_machine = is_machine
        self.folder.mkdir(exist_ok=True)
        self.folder.chmod(0o777)
        self._write("runs", "", 0o666)
        self._write("job.py", _JOB)
        preambles = {"hooks": self._preamble(hooks), "clock": self._preamble(machine_clock)}
        self.python = self._write("python", _PYTHON.format(is_machine=is_machine, **preambles))
        self.command = f"python3 -IS {self.inside}/job.py {self.inside}"

    def _preamble(self, module):
        """Copy the module here, and return quoted Python code that calls its `install`."""
        source = Path(module.__file__)
        path = self._write(source.name, f"{source.read_text()}install({self.inside!r})")
        return shlex.quote(f"exec(open({path!r}).read(), {{}});")

    def _write(self, name, text, mode=0o755):
        (self.folder / name).write_text(text)
        (self.folder / name).chmod(mode)
        return f"{self.inside}/{name}"

    def runs(self):
        """Return a line such as "try 1" for each time that the command has begun."""
        return (self.folder / "runs").read_text().splitlines()

    def deaths(self):
        """Return how many agents the ticket `death` has killed."""
        return len([*self.folder.glob("died.*")])

    def is_job_running(self):
        with (self.folder / "runs").open() as runs:
            return _is_locked(runs, fcntl.flock)

    def use_stepped_clock(self):
        """Let the programs that start on machines from now on follow `advance`."""
        self._write("night", "")

    def advance(self, seconds):
        """Step the machines' clocks, and wait until each program has acted on that or has ended."""
        night = self.folder / "night"
        os.truncate(night, ahead := night.stat().st_size + seconds)

        def is_behind(path):
            with path.open() as report:
                return _is_locked(report, fcntl.lockf) and report.read().strip() != str(ahead)

        until(lambda: not any(map(is_behind, self.folder.glob("clock.*"))), "the step is seen")

    def offer_ticket(self, point):
        (self.folder / point).touch()

    def is_taken(self, point):
        """Return whether a machine has taken the ticket that was offered last."""
        return not (self.folder / point).exists()

    def release(self, point):
        for ticket in self.folder.glob(f"{point}.*"):
            ticket.unlink()

    def withdraw(self, point):
        """Take back the ticket that is on offer, and release the others."""
        (self.folder / point).unlink(missing_ok=True)
        self.release(point)

    def browser_login(self):
        """Return the path of a program that prints `URL`, and waits until the test ends."""
        self._write("browser-login", _BROWSER_LOGIN)
        return self.folder / "browser-login"

    def use_python_of_another_cpu(self):
        (self.folder / "foreign").write_bytes(for_another_cpu())
        (self.folder / "foreign").chmod(0o755)
        self._write("python", _FOREIGN_PYTHON.format(is_machine=self._is_machine, at=self.inside))

    @contextmanager
    def python_crashes(self):
        """End each start of Python on a machine, as a failing disk does.  Yield the cause."""
        (marker := self.folder / "python-crashes").touch()
        yield "Input/output error"
        marker.unlink()

    def close(self):
        """Let everything go on that still waits."""
        (self.folder / "browser-login").unlink(missing_ok=True)
        for point in ("login", "upload", "command", "fetch"):
            self.withdraw(point)


def _is_locked(file, lock):
    try:
        lock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError, PermissionError:
        return True
    return False


def for_another_cpu():
    """Return a program whose ELF header names IA-64, for which no emulator can be installed."""
    program = bytearray(Path("/bin/true").read_bytes())
    program[18:20] = (50).to_bytes(2, "little")
    return bytes(program)
