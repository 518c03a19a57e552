"""Starts a reconciler that has no terminal and holds no pipe of its caller."""

import os
import select
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress

PROGRAM = (sys.executable, "-P", "-m", "cluster_reconciler")
STARTED = "started"
"""What the reconciler reports if there is no error."""


class Launch:
    """A new reconciler.  It reports over a pipe whether its start has worked."""

    def __init__(self, words: Sequence[str]) -> None:
        """`words` are options of `up`.  Raises OSError."""
        self._pipe, theirs = os.pipe()
        nowhere = subprocess.DEVNULL
        try:
            self._process = subprocess.Popen(
                [*PROGRAM, "up", "--service", f"--report-to={theirs}", *words],
                stdin=nowhere, stdout=nowhere, stderr=nowhere,
                pass_fds=[theirs], start_new_session=True,
            )  # fmt: skip
        except BaseException:
            os.close(self._pipe)
            raise
        finally:
            os.close(theirs)
        self.pid = self._process.pid
        threading.Thread(target=self._process.wait, name="reconciler", daemon=True).start()

    def error(self, seconds: float) -> str | None:
        """Why it has not started.  None: it has, or it needs more time.  Call it once."""
        with open(self._pipe, "rb") as pipe:
            waiting = select.poll()
            waiting.register(pipe, select.POLLIN)
            if not waiting.poll(min(max(0.0, seconds), 3600) * 1000):
                return None
            said = pipe.read().decode(errors="replace")
        if said == STARTED:
            return None
        return said or "the reconciler has ended during its start; try `up --service` to see why"


class StartReport:
    """The new reconciler's end of that pipe."""

    def __init__(self, pipe: int | None) -> None:
        """None: nobody listens."""
        self._pipe = pipe
        if pipe is not None:
            os.set_inheritable(pipe, False)

    def send(self, text: str) -> None:
        """`STARTED`, or an error.  Only the first call counts."""
        pipe, self._pipe = self._pipe, None
        if pipe is not None:
            with suppress(OSError), open(pipe, "wb") as file:
                file.write(text.encode(errors="replace"))
