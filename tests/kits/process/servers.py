"""Commands of servers, for tests of readiness and of stop signals."""

import shlex
import sys

from tests.kits.process import web_server


def serve(port):
    return f"exec {shlex.join([sys.executable, '-S', web_server.__file__])} 127.0.0.1 {port}"


MASTER = """
import os, signal, sys
signals = {signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2}
signal.pthread_sigmask(signal.SIG_BLOCK, signals)
def note(who):
    name = signal.Signals(signal.sigwait(signals)).name
    with open(os.environ["RECORD"], "a") as record:
        record.write(f"{who} {name}\\n")
    return name
if (worker := os.fork()) == 0:
    note("worker")
    os._exit(0)
if os.fork() == 0:
    note("helper")
    os._exit(0)
print("up", flush=True)
if note("master") != "SIGTERM":
    os.kill(worker, signal.SIGUSR2)
    os.waitpid(worker, 0)
    print("saved", flush=True)
"""
"""Like nginx, it tells its worker by itself.  It forgets its helper."""
IN_ORDER = ["master SIG{}", "worker SIGUSR2", "helper SIGTERM"]


def master_in(folder):
    """The variables of a command that runs `$MASTER`."""
    (folder / "master.py").write_text(MASTER)
    (folder / "record").touch()
    # The shell splits `$MASTER` at spaces and ignores quotes in it, so Python gets a plain path.
    python = folder / "master-python"
    python.unlink(missing_ok=True)
    python.symlink_to(sys.executable)
    master = f"{python} -IS {folder / 'master.py'}"
    return {"MASTER": master, "RECORD": str(folder / "record"), "HERE": str(folder)}


def record_in(folder):
    return (folder / "record").read_text().splitlines()
