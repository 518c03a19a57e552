"""Replaces a background reconciler: checks a takeover, has the old one exit, and takes over.

No signal is sent.  The old reconciler is asked through the run's socket, so no other process can be
hit.  The new one goes down the table like any takeover, but may not begin a new run.
"""

import shlex
import time
from collections.abc import Callable
from contextlib import ExitStack

from cluster_reconciler.actors.control.api import protocol
from cluster_reconciler.actors.control.api.reports import Quote
from cluster_reconciler.actors.control.client.connection import (
    ANSWER_S,
    HELLO_S,
    POLL_S,
    Connection,
)
from cluster_reconciler.actors.control.errors import ControlError, NoAnswer, RequestRefused
from cluster_reconciler.actors.resume.state_file import stored_in
from cluster_reconciler.actors.runtime.arguments import refuse_unable_providers
from cluster_reconciler.actors.service import later_steps, run_identity
from cluster_reconciler.actors.service.costs.quotes import quote_start
from cluster_reconciler.actors.service.start_cluster import on_standby, open_providers
from cluster_reconciler.actors.service.stored_run import foresee_takeover
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.start.detached import folder_for, launch_in
from cluster_reconciler.executors.durations import Unattended
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import ShapeRefused

_IN_SLURM = (
    'with reconciler = "job", Slurm starts the reconciler; use `apply`, or end the run with `down` '
    "and start it with `up -d --resume`"
)


class Replacement:
    """Replaces the reconciler of one run.  Its methods raise ControlError."""

    def __init__(self, run: Connection) -> None:
        """Ask the reconciler how its successor is started.  It refuses if it can have none."""
        if run.folder.has_passes():
            raise RequestRefused(_IN_SLURM)
        self._run = run
        self._folder = run.folder
        self.successor = run.ask(protocol.PlanExit(), protocol.Successor)

    def check(self, loaded: LoadedShape, unattended: Unattended | None) -> Quote | None:
        """Make the checks of a takeover with this file, and return its quote.  Nothing changes."""
        if loaded.has_passes:
            raise RequestRefused(_IN_SLURM)
        folder = self._folder
        record = folder.record()
        stored = stored_in(folder)
        if record is None or stored is None or folder_for(loaded).path != folder.path:
            raise RequestRefused(
                f"a new reconciler would not find the state of run {self._run.name}; "
                f"see {self._run.hint('status')}, and try again"
            )
        if why := run_identity.why_foreign(loaded, folder, folder.path.name):
            raise RequestRefused(why)
        start = foresee_takeover(loaded, record, stored, unattended)
        try:
            with ExitStack() as opened:
                providers = open_providers(start, on_standby(start, folder), opened)
                refuse_unable_providers(start.shape, providers)
                if not (stored.resting or stored.attempts):
                    later_steps.check_start(start.shape, providers, stored)
                return quote_start(start, providers, stored, reruns=False, background=True)
        except (ProviderError, ShapeRefused) as error:
            raise RequestRefused(str(error)) from None

    def carry_out(self, agreed: Quote | None, ask: Callable[[Quote], None]) -> None:
        """End the old reconciler, and launch the new one.

        `ask` is called only if the price has risen above the `agreed` one.
        """

        def ask_if_dearer(quote: Quote) -> None:
            if not _is_covered(quote, agreed):
                ask(quote)

        folder = self._folder
        self._ask_to_exit()
        words = [*self.successor.options, f"--run={folder.path.name}", "--only-takes-over"]
        try:
            if not self._has_exited(ANSWER_S):
                raise ControlError(
                    "the old reconciler is still exiting, so no new one was started, and nobody "
                    f"will keep the run; when `ps` shows that, run {self.start_command()}"
                )
            folder.mark_handed_over()
            launch_in(folder, [*words, "--", self.successor.file], ask_if_dearer)
        except RequestRefused as refused:
            if self._run.has_ended():
                raise RequestRefused(f"run {self._run.name} has ended meanwhile") from None
            cause = f"the old reconciler has ended, and the new one did not start: {refused}"
            raise ControlError(f"{cause}\n{self._way_out()}") from None
        finally:
            folder.end_handover()

    def _way_out(self) -> str:
        """Return what becomes of the run without a reconciler, and how to give it one."""
        text = self._run.no_reconciler_message()
        if self.successor.options:
            text += f"\nto keep its options, take over with {self.start_command()}"
        return text

    def start_command(self) -> str:
        """Return the command, in backticks, with which the user can start the new reconciler."""
        return f"`{shlex.join(['up', '-d', *self.successor.options, self.successor.file])}`"

    def _ask_to_exit(self) -> None:
        try:
            self._run.ask(protocol.Exit(self.successor.pid), protocol.Done)
        except NoAnswer as silence:
            # It may have exited before its answer was sent.
            if not self._has_exited(HELLO_S):
                advice = f"if it exits after all, run {self.start_command()}"
                raise NoAnswer(f"{silence}\n{advice}") from None

    def _has_exited(self, seconds: float) -> bool:
        """Wait for the old reconciler to unlock the run, and return whether it has."""
        deadline = time.monotonic() + seconds
        while self._folder.pid() == self.successor.pid:
            if time.monotonic() > deadline:
                return False
            time.sleep(POLL_S / 2)
        return True


def _is_covered(quote: Quote, agreed: Quote | None) -> bool:
    """Return whether the user's consent to `agreed` also holds for `quote`."""
    if agreed is None:
        return False
    if quote.per_hour is None or agreed.per_hour is None:
        return quote.per_hour == agreed.per_hour and quote.machines <= agreed.machines
    return quote.per_hour <= agreed.per_hour
