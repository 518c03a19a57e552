"""Runs the conformance tests in sequence on rented machines, within a spending limit."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Literal
from unittest import SkipTest

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.conformance import (
    LAWS,
    account_laws,
    collect_laws,
    require_known,
    run_law,
)
from cluster_reconciler.executors.conformance.meter import CostMeter
from cluster_reconciler.executors.conformance.paid_trial import PaidTrial, Stopped
from cluster_reconciler.executors.conformance.subject import LawBroken, Subject
from cluster_reconciler.executors.operations.checked_provider import describe_error
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.remote.provider import MachinesProvider
from cluster_reconciler.executors.redaction.secret_references import mask

ACCOUNT_LAWS = collect_laws(account_laws)
PAID_LAWS: Mapping[str, Callable[[PaidTrial], str | None]] = {**ACCOUNT_LAWS, **LAWS}
STOPS_A_MACHINE = "the_timer_stops_a_machine_that_starts_again"

FIRST = (
    "a_destroyed_machine_is_gone",
    "outputs_are_fetched",
    *ACCOUNT_LAWS,
    "a_running_life_is_taken_over",
    "a_machine_shows_within_the_settle_time",
    "a_lost_reply_is_adopted",
    "not_found_within_the_settle_time_proves_nothing",
    "a_new_object_destroys_the_old_machines",
    "a_listing_has_no_other_run",
    "destroy_spares_other_machines",
    "creates_may_run_at_once",
    "a_listing_has_the_digest",
    "variables_arrive_unchanged",
    "a_secret_is_in_no_answer",
    "a_destroyed_machine_is_absent",
)
"""The conformance checks that run first on rented machines, in case the money runs out.  They show
that machines can be destroyed, run jobs, and be found again.

The other checks of machines follow.  Checks of nodes come last, because the code that runs nodes is
the same for all clouds.
"""

SKIPPED = dict.fromkeys(
    (
        "the_hand_over_keeps_the_node",
        "cancel_spares_other_sessions",
        "cancel_ends_every_process",
        "a_node_that_ignores_term_is_killed",
        "destroy_ends_every_process",
        "a_secret_is_on_no_command_line",
        "a_stop_ends_every_process",
        "a_node_that_ignores_its_stop_signal_is_killed",
    ),
    "the processes of a rented machine cannot be seen from here",
)
"""The conformance checks that cannot work on rented machines, each with the reason.  They are
skipped before any machine is rented for them.
"""

BROKEN_MAX = 3
"""The number of failed conformance checks in a row after which testing on rented machines stops,
because the failures probably share a cause.
"""


class LawResult(Struct, frozen=True):
    """The result of one conformance check of a provider."""

    law: str
    result: Literal["held", "broken", "skipped", "not run"]
    text: str = ""
    """Why the conformance check has failed or was skipped, or what it observed if it passed."""
    seconds: float = 0.0
    spent: float = 0.0
    """The estimated US dollars spent on machines up to the end of this conformance check."""


def laws_in_order(only: Sequence[str] = (), first: str | None = None) -> list[str]:
    """Return the names of the conformance checks to run, the most informative first.

    `only` selects checks, and `first` names the check to start from.  An unknown name raises
    ValueError.
    """
    require_known([*only, first] if first else only, PAID_LAWS)
    laws = [*dict.fromkeys((*FIRST, *LAWS))]
    start = laws.index(first) if first else 0
    return [law for law in laws[start:] if not only or law in only]


class PaidRun:
    """Runs conformance checks on rented machines, within a spending limit.  Only its method `stop`
    is thread-safe.
    """

    def __init__(self, subject: Subject, meter: CostMeter, per_hour: float) -> None:
        """Prepare conformance checks whose machines together may cost `per_hour` dollars an
        hour.
        """
        self._subject, self._meter, self._per_hour = subject, meter, per_hour
        self.stopped: str | None = None
        """The reason why the run has ended early, or None."""
        self.cleanup_fault = ""

    def stop(self, reason: str) -> None:
        """Abort the running conformance check and skip the rest.  Safe in a signal handler."""
        self.stopped = self.stopped or reason

    def run_laws(self, laws: Sequence[str]) -> Iterator[LawResult]:
        """Run the named conformance checks, and yield each result once that check's machines are
        destroyed.  End early if the run is stopped.
        """
        broken = 0
        for law in laws:
            if broken == BROKEN_MAX:
                self.stop(f"{broken} laws in a row are broken")
            if self.stopped:
                return
            began, verdict = time.monotonic(), self._run_law(law)
            if verdict is None:
                return
            broken = {"held": 0, "broken": broken + 1}.get(verdict.result, broken)
            yield replace(verdict, seconds=time.monotonic() - began, spent=self._meter.spent())

    def _run_law(self, law: str) -> LawResult | None:
        """Run one conformance check, destroy its machines, and return its result.  Return None if
        the run was stopped meanwhile.
        """
        if law in SKIPPED:
            return LawResult(law, "skipped", SKIPPED[law])
        try:
            trial = PaidTrial(self._subject, self._meter, self._per_hour, lambda: self.stopped)
        except ProviderError as error:
            self.stop(str(error))
            return None
        outcome = run_law(law, PAID_LAWS[law], trial)
        heard, keys = trial.heard.lines(), _credentials_to_mask(trial)
        if isinstance(outcome, BaseException):
            outcome = trial.halt or outcome
        if fault := trial.destroy_all_machines():
            self.cleanup_fault = mask(fault, keys)
            self.stop("a cleanup has failed")
        if isinstance(outcome, Stopped):
            self.stop(mask(str(outcome), keys))
            return None
        if isinstance(outcome, SkipTest):
            return LawResult(law, "skipped", str(outcome))
        if not isinstance(outcome, BaseException):
            return LawResult(law, "held", outcome or "")
        text = str(outcome) if isinstance(outcome, LawBroken) else describe_error(outcome)
        return LawResult(law, "broken", mask("\n".join((text, *heard)), keys))


def _credentials_to_mask(trial: PaidTrial) -> Sequence[str]:
    """Return the cloud account's keys, which must be hidden in the checks' messages."""
    # Ignore unreadable credentials.  They were never sent, so no message can contain them.
    with suppress(ProviderError):
        if isinstance(trial.provider, MachinesProvider):
            return trial.provider.account_keys()
    return ()
