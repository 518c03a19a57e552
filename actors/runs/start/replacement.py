"""Replaces a background reconciler: checks a takeover, has the old one exit, and takes over.

No signal is sent.  The old reconciler is asked through the run's socket, so no other process can be
hit.  The new one goes down the table like any takeover, but may not begin a new run.
"""

import shlex
import time
from collections.abc import Callable
from contextlib import ExitStack

from cluster_reconciler.actors.runs.control.api import protocol
from cluster_reconciler.actors.runs.control.api.reports import Quote
from cluster_reconciler.actors.runs.control.client.connection import (
    ANSWER_TIMEOUT_S,
    HELLO_TIMEOUT_S,
    POLL_S,
    Connection,
)
from cluster_reconciler.actors.runs.control.errors import ControlError, NoAnswer, RequestRefused
from cluster_reconciler.actors.runs.manager import later_steps, run_identity
from cluster_reconciler.actors.runs.manager.costs.quotes import quote_start
from cluster_reconciler.actors.runs.manager.start_cluster import (
    never_used_providers,
    open_providers,
)
from cluster_reconciler.actors.runs.manager.stored_run import preview_takeover
from cluster_reconciler.actors.runs.resume.state_file import read_stored_state
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runs.start.detached import launch_reconciler, run_folder_for
from cluster_reconciler.actors.runtime.arguments import check_provider_features
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.support.durations import Unattended
from cluster_reconciler.messages import ShapeRefused

_SLURM_REFUSAL = (
    'with reconciler = "job", Slurm starts the reconciler; use `apply`, or end the run with `down` '
    "and start it with `up -d --resume`"
)


class ReconcilerReplacement:
    """Stops a run's reconciler process, and launches a new one that takes over the nodes.

    Its methods raise ControlError.
    """

    def __init__(self, run: Connection) -> None:
        """Ask the reconciler how its successor is started.  It refuses if it can have none."""
        if run.folder.has_passes():
            raise RequestRefused(_SLURM_REFUSAL)
        self._run = run
        self._folder = run.folder
        self.successor = run.ask(protocol.PlanExit(), protocol.Successor)

    def check_takeover(self, loaded: LoadedShape, unattended: Unattended | None) -> Quote | None:
        """Check that a new reconciler could take over with this shape, and return any price quote.

        This changes nothing.  Raises RequestRefused if a check fails.
        """
        if loaded.has_passes:
            raise RequestRefused(_SLURM_REFUSAL)
        folder = self._folder
        record = folder.record()
        stored = read_stored_state(folder)
        if record is None or stored is None or run_folder_for(loaded).path != folder.path:
            raise RequestRefused(
                f"cannot restart the reconciler: the saved state of run {self._run.name} is "
                "unreadable, or the shape file now describes another run; check "
                f"{self._run.hint('status')}"
            )
        if why := run_identity.why_run_id_conflicts(loaded, folder, folder.path.name):
            raise RequestRefused(why)
        start = preview_takeover(loaded, record, stored, unattended)
        try:
            with ExitStack() as opened:
                providers = open_providers(start, never_used_providers(start, folder), opened)
                check_provider_features(start.shape, providers)
                if not (stored.resting or stored.attempts):
                    later_steps.refuse_unstartable_run(start.shape, providers, stored)
                return quote_start(start, providers, stored, reruns=False)
        except (ProviderError, ShapeRefused) as error:
            raise RequestRefused(str(error)) from None

    def swap_reconciler(self, agreed: Quote | None, ask: Callable[[Quote], None]) -> None:
        """End the old reconciler, and launch the new one.

        `ask` is called only if the price has risen above the `agreed` one.
        """

        def ask_if_price_rose(quote: Quote) -> None:
            if not _is_within_agreed_price(quote, agreed):
                ask(quote)

        folder = self._folder
        self._ask_to_exit()
        words = [*self.successor.options, f"--run={folder.path.name}", "--only-takes-over"]
        try:
            if not self._wait_for_exit(ANSWER_TIMEOUT_S):
                raise ControlError(
                    "the old reconciler is still exiting, so no new one was started, and nothing "
                    "will manage the run; when `ps` shows no reconciler, run "
                    f"{self.start_command_hint()}"
                )
            folder.mark_reconciler_handover()
            launch_reconciler(folder, [*words, "--", self.successor.file], ask_if_price_rose)
        except RequestRefused as refused:
            if self._run.has_ended():
                raise RequestRefused(
                    f"run {self._run.name} has ended meanwhile, so its reconciler was not restarted"
                ) from None
            cause = f"the old reconciler has ended, and the new one did not start: {refused}"
            raise ControlError(f"{cause}\n{self._recovery_advice()}") from None
        finally:
            folder.clear_handover_marker()

    def _recovery_advice(self) -> str:
        """Return what becomes of the run without a reconciler, and how to give it one."""
        text = self._run.no_reconciler_message()
        if self.successor.options:
            text += f"\nto keep its options, take over with {self.start_command_hint()}"
        return text

    def start_command_hint(self) -> str:
        """Return the command, in backticks, with which the user can start the new reconciler."""
        return f"`{shlex.join(['up', '-d', *self.successor.options, self.successor.file])}`"

    def _ask_to_exit(self) -> None:
        try:
            self._run.ask(protocol.Exit(self.successor.pid), protocol.Done)
        except NoAnswer as silence:
            # The old reconciler may have exited before its answer was sent.
            if not self._wait_for_exit(HELLO_TIMEOUT_S):
                advice = f"if the old reconciler exits after all, run {self.start_command_hint()}"
                raise NoAnswer(f"{silence}\n{advice}") from None

    def _wait_for_exit(self, seconds: float) -> bool:
        """Wait for the old reconciler to unlock the run, and return whether it has."""
        deadline = time.monotonic() + seconds
        while self._folder.pid() == self.successor.pid:
            if time.monotonic() > deadline:
                return False
            time.sleep(POLL_S / 2)
        return True


def _is_within_agreed_price(quote: Quote, agreed: Quote | None) -> bool:
    """Return whether the user's consent to `agreed` also holds for `quote`."""
    if agreed is None:
        return False
    if quote.per_hour is None or agreed.per_hour is None:
        return quote.per_hour == agreed.per_hour and quote.machines <= agreed.machines
    return quote.per_hour <= agreed.per_hour
