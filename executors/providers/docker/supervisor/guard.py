"""Kills containers when this process ends, also by `kill -9`.

A container cannot tell a dead reconciler from a broken connection, so it waits for `lost_after`.  A
small process on this machine can tell them apart, because its pipe from the reconciler closes.
"""

import os
import subprocess
import sys
import threading
from collections.abc import Iterable
from contextlib import suppress
from time import monotonic

import msgspec

from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.providers.docker.engine.api import WORK_S, Engine, NoEngineAnswer
from cluster_reconciler.executors.providers.docker.engine.connection import Location

# Each id is written twice: when its container is held, and when it has ended.
_PROGRAM = f"""
import sys
held = set()
for line in sys.stdin:
    held ^= {{line.strip()}}
if held:
    sys.path[:] = sys.argv[2:]
    from {__name__} import main
    main(sys.argv[1], held)
"""


class ContainerGuard:
    """Kills the registered containers when this process exits, through a helper process.

    The helper starts with the first container.  This class is thread-safe.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._lock = threading.Lock()
        self._held: set[str] = set()
        self._process: subprocess.Popen[bytes] | None = None

    def hold(self, container: str) -> None:
        """Register the container to be killed when this process exits."""
        with self._lock:
            if container not in self._held:
                self._process = self._process or self._start()
                self._toggle(container)

    def release(self, container: str) -> None:
        """Unregister the container, so that it is not killed when this process exits."""
        with self._lock:
            if container in self._held:
                self._toggle(container)

    def _toggle(self, container: str) -> None:
        self._held ^= {container}
        if self._process and self._process.stdin:
            with suppress(OSError):
                os.set_blocking(self._process.stdin.fileno(), False)
                self._process.stdin.write(f"{container}\n".encode())

    def _start(self) -> subprocess.Popen[bytes] | None:
        if getattr(sys, "frozen", False):  # Its executable is no Python.
            return None
        location = msgspec.json.encode(self._engine.location).decode()
        try:
            return subprocess.Popen(
                [sys.executable, "-c", _PROGRAM, location, *sys.path],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
        except OSError as error:
            logger.warning("{}; after a crash, containers will run until lost_after", error)
            return None

    def close(self, seconds: float) -> None:
        """Kill the containers that must not outlive this process, spending at most `seconds` on it.

        A helper process kills any survivors in the background.
        """
        for container in _kill(self._engine, self._held.copy(), seconds):
            self.release(container)
        with self._lock:
            process, self._process, self._held = self._process, None, set()
        if process and process.stdin:
            process.stdin.close()
            with suppress(subprocess.TimeoutExpired, RuntimeError):
                threading.Thread(target=process.wait, name="docker-guard", daemon=True).start()
                process.wait(0.2)


def _kill(engine: Engine, containers: Iterable[str], seconds: float) -> list[str]:
    """Kill the containers in parallel, and return those that were killed within `seconds`."""
    waiting, killed, end = list(containers), [], monotonic() + seconds

    def work() -> None:
        with suppress(IndexError, NoEngineAnswer):
            while container := waiting.pop():
                engine.signal(container, "KILL")
                killed.append(container)

    threads = [threading.Thread(target=work, name="docker-kill", daemon=True) for _ in waiting[:16]]
    with suppress(RuntimeError):  # No thread starts while Python exits.
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(max(0.0, end - monotonic()))
    return killed.copy()


def main(location: str, containers: Iterable[str]) -> None:
    """Kill the containers that an exited reconciler has left running.  This runs in a separate
    watchdog process.  `location` is the container engine's `Location` as JSON.
    """
    engine = Engine(msgspec.json.decode(location, type=Location), lambda _fault: None)
    _kill(engine, containers, WORK_S)
    engine.close()
