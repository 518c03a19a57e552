"""Keeps a provider that is switched off from delaying a run whose jobs list several.

No machine is ordered from a provider until it has listed the run's machines.  Otherwise the
outcome of that order could stay unknown, and block its task for as long as the provider is off.

A provider that has never got an order is *unused*.  It holds nothing, so the start, a takeover and
the end of the run do without its answer.  The used ones are noted beside the state file, because
they matter most when that file is lost.
"""

import os
import threading
from collections.abc import Collection, Iterable, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from time import monotonic

import msgspec

from cluster_reconciler.actors.runtime.errors import StartFailed
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.operations.checked_provider import (
    CallFailed,
    cause_of,
    checked_listing,
)
from cluster_reconciler.executors.provider import ListedLease, Provider, ProviderError
from cluster_reconciler.executors.synced import write_synced
from cluster_reconciler.messages import (
    AttemptIdentity,
    ClusterShape,
    Disposition,
    EffectError,
    RunId,
)

START_S = 1.0
"""How long a start waits for an unused provider that every job can do without."""
ANSWER_S = 5.0
"""How long a task waits for a provider's first answer before the provider counts as full."""
FRESH_S = 30.0
"""How long a listing proves that its provider is on."""
ASK_AGAIN_S = 1.0
"""How long a reported failure stands, so that many tasks do not cause a listing each."""
HANGS_S = 300.0
"""How long a listing may hang before another one is begun beside it."""
POLL = timedelta(seconds=0.1)

Leases = tuple[ListedLease, ...]


class _Question:
    """One listing of a provider's machines, which runs in a thread of its own."""

    def __init__(self, provider: Provider, run_id: RunId) -> None:
        self._provider = provider
        self._run_id = run_id
        self._since = monotonic()
        self.was_reported = False
        """Whether a task has got the failure."""
        self.answer: Future[Leases | EffectError] = Future()
        threading.Thread(target=self._ask, name=f"contact-{provider.kind}", daemon=True).start()

    def _ask(self) -> None:
        answer: Leases | EffectError
        try:
            answer = checked_listing(self._provider, self._run_id)
        except BaseException as error:  # noqa: BLE001 - the tasks that wait report it
            reason = f"provider {self._provider.kind} could not list its machines"
            known = error.error if isinstance(error, ProviderError) else EffectError("")
            answer = EffectError(
                f"{reason}: {cause_of(error)}",
                retry_after=known.retry_after,
                needs_user=known.needs_user,
            )
        self._since = monotonic()
        self.answer.set_result(answer)

    @property
    def age(self) -> float:
        """Return the seconds since the answer, or since the question while there is none."""
        return monotonic() - self._since

    def outcome(self) -> Leases | EffectError:
        """Return the run's machines, or why they are unknown so far."""
        if self.answer.done():
            return self.answer.result()
        return EffectError(f"provider {self._provider.kind} does not answer; `doctor` checks it")

    def is_outdated(self) -> bool:
        if not self.answer.done():
            return self.age > HANGS_S
        return self.age > (ASK_AGAIN_S if self.was_reported else FRESH_S)


class FirstContact:
    """Knows which providers a run has used, and holds back the first order to each.

    It is thread-safe.
    """

    def __init__(
        self,
        providers: Sequence[Provider],
        run_id: RunId,
        used: Iterable[str] = (),
        store: Path | None = None,
    ) -> None:
        self._providers = {str(provider.kind): provider for provider in providers}
        self._run_id = run_id
        self._store = store
        self._used = frozenset(used)
        self._reached: set[str] = set()
        """The providers to which this process sends orders."""
        self._questions: dict[str, _Question] = {}
        self._lock = threading.Lock()

    def is_unused(self, name: str) -> bool:
        """Return whether the run has never ordered or found a machine at this provider."""
        return name not in self._used

    def ask_unused(self, standby: Collection[str]) -> None:
        """Begin the listings that `answers` collects."""
        for name, provider in self._providers.items():
            if self.is_unused(name) and name not in standby:
                self._questions[name] = _Question(provider, self._run_id)

    def await_one_for_each_group(self, shape: ClusterShape, timeout: timedelta) -> None:
        """Wait until some provider of each group has answered, or raise StartFailed."""
        deadline = monotonic() + timeout.total_seconds()
        for group in shape.groups:
            if not all(map(self.is_unused, group.provider_names)):
                continue
            questions = [self._questions[name] for name in group.provider_names]
            while True:
                awaited = [asked.answer for asked in questions if not asked.answer.done()]
                outcomes = [asked.outcome() for asked in questions]
                reasons = [error.reason for error in outcomes if isinstance(error, EffectError)]
                if len(reasons) < len(questions):
                    break
                if not awaited or monotonic() >= deadline:
                    raise StartFailed("\n".join(reasons))
                wait(awaited, deadline - monotonic(), FIRST_COMPLETED)

    def answers(self) -> dict[str, Leases | None]:
        """Return the machines of each provider that was asked, or None for one that is silent."""
        answers: dict[str, Leases | None] = {}
        for name, question in self._questions.items():
            wait([question.answer], max(0.0, START_S - question.age))
            is_final = question.answer.done()
            outcome = question.outcome()
            answers[name] = outcome if isinstance(outcome, tuple) else None
            if is_final and isinstance(outcome, EffectError):
                logger.warning("{}; the run goes on without it until it answers", outcome.reason)
        self._note_used(name for name, leases in answers.items() if leases)
        return answers

    def may_order(self, name: str, identity: AttemptIdentity) -> bool:
        """Return whether the attempt may order its machine now, or must ask again after `POLL`.

        Raises CallFailed if the provider is off.
        """
        with self._lock:
            question = self._questions.get(name)
            if question is None or (name not in self._reached and question.is_outdated()):
                question = _Question(self._providers[name], self._run_id)
                self._questions[name] = question
            is_final = question.answer.done()
            if not is_final and question.age < ANSWER_S:
                return False
            outcome = question.outcome()
            if isinstance(outcome, EffectError):
                question.was_reported = is_final
                raise CallFailed(outcome)
            if self.is_unused(name):
                self._note_used([name])
            self._reached.add(name)
        if any(lease.identity == identity for lease in outcome):
            # The start had to number its attempts without this listing.
            reason = f"an earlier start has left a machine of this name at provider {name}"
            raise CallFailed(EffectError(reason, Disposition.ATTEMPT_ENDING))
        return True

    def _note_used(self, names: Iterable[str]) -> None:
        self._used = self._used.union(names)
        if self._store is None:
            return
        file = _file_of(self._store)
        try:
            write_synced(file, os.O_CREAT | os.O_TRUNC, msgspec.json.encode(sorted(self._used)))
        except OSError:
            forget_used(self._store)  # Without the note, a takeover doubts each stored attempt.


def noted_as_used(store: Path) -> set[str] | None:
    """Return the providers that the run with this state file has used, or None if unknown."""
    try:
        return msgspec.json.decode(_file_of(store).read_bytes(), type=set[str])
    except (OSError, UnicodeError, msgspec.DecodeError):
        return None


def forget_used(store: Path) -> None:
    """Remove the note of the used providers, once nothing keeps it up to date."""
    with suppress(OSError):
        _file_of(store).unlink()


def _file_of(store: Path) -> Path:
    return Path(f"{store}.providers")
