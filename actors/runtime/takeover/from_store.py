"""Takes a run over from its state file: locks the run, reads the file, and lists the machines of
all providers concurrently.

No machine is destroyed here.  The driver destroys unwanted machines while it attaches to the
remaining nodes.
"""

import os
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.records.spend import with_recorded_spend
from cluster_reconciler.actors.records.writer import noted_start
from cluster_reconciler.actors.runtime.errors import (
    LeftLease,
    RunLocked,
    StartFailed,
    StrayLease,
    named_leftover,
)
from cluster_reconciler.actors.runtime.monitors.leases import some_of
from cluster_reconciler.actors.runtime.monitors.spend import ends_after
from cluster_reconciler.actors.runtime.shape_edits import DEFAULT_RUN
from cluster_reconciler.actors.runtime.takeover.first_contact import (
    FirstContact,
    Leases,
    noted_as_used,
)
from cluster_reconciler.actors.runtime.takeover.leases import (
    LISTING_TIMEOUT,
    STILL_ALIVE,
    Resumed,
    Takeover,
    begin_call,
    begin_listing,
    lock_run,
)
from cluster_reconciler.actors.store.file import (
    RunStore,
    Stored,
    StoreRefused,
    StoreTooNew,
    warning_of,
)
from cluster_reconciler.actors.store.first_state import (
    EarlierAttempt,
    FirstState,
    Listing,
    first_state,
    unknown_spec,
)
from cluster_reconciler.executors.capabilities import Capabilities, by_kind
from cluster_reconciler.executors.durations import duration
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.operations.checked_provider import describe_error
from cluster_reconciler.executors.outages import DECLARE_GONE
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.renting import BY_ITS_TIMER
from cluster_reconciler.messages import (
    AttemptIdentity,
    ClusterShape,
    LeaseFacts,
    LogicalNodeSpec,
    ProviderKind,
    RunId,
)
from cluster_reconciler.messages.pools import Turn, is_pooled

SHORT_TIMEOUT = timedelta(seconds=5)
"""The timeout for listing a provider's machines at startup if the state file records them too.  It
is short because startup can then continue without the list.
"""
MAY_BE_FOREIGN = (
    "taking over {}, which {} does not list; such nodes and their results may be another "
    "program's that has the default run_id too, so give each program its own `run_id`"
)
MAY_HAVE_TASKS = (
    "tasks of this run may be there, and the state file does not say which; try again when it "
    "answers"
)

_Announced = Mapping[AttemptIdentity, tuple[LogicalNodeSpec, LeaseFacts | None]]
"""The earlier attempts that providers are told to expect, each with its spec and its machine, if it
has one.  At first these are the attempts in the state file.
"""


class _FileAtStart(Struct, frozen=True):
    """The state file as a starting reconciler finds it."""

    stored: Stored | None
    """The content, or None if the file is missing or unusable."""
    aside: Path | None = None
    """The path to which an unusable file must be moved."""
    warnings: tuple[str, ...] = ()
    is_damaged: bool = False
    """Whether the file is unusable, or a part of it is lost."""

    @property
    def is_refused(self) -> bool:
        return self.aside is not None

    @property
    def has_attempts(self) -> bool:
        return self.stored is not None and bool(self.stored.attempts)


def unattended_of(provider: Provider) -> timedelta | None:
    """Return how long the provider's nodes keep running without a reconciler.

    Return None if the provider does not let a new reconciler take over running nodes.  Raises
    ValueError for an invalid duration.
    """
    if (takeover := Capabilities.of(provider).takeover) is None:
        return None
    return duration(f"unattended of provider {provider.kind}", takeover.unattended)


def finishes_jobs(provider: Provider) -> bool:
    """Return whether the provider lets started jobs run to their end without a reconciler."""
    return (can := Capabilities.of(provider).finishing) is not None and can.finishes_jobs


def take_over_from_store(
    providers: Sequence[Provider],
    shape: ClusterShape,
    store: RunStore,
    standby: Collection[str] = (),
    records: RunStore | None = None,
) -> Takeover:
    """Lock a run and work out where it left off, by reading its state file and asking the providers
    which machines exist.  Providers on `standby` are asked only if the run may have used them.
    `records` is the place under which jobs are recorded, if not the store's.

    Raises RunLocked or StartFailed, in which case nothing has changed.
    """
    with ExitStack() as locks:
        lock_run(providers, shape.run_id, locks)
        file = _read(store, shape.run_id, locks)
        contact = _first_contact(providers, shape, store.path, file)
        stored = file.stored
        if contact is not None and stored is not None:
            stored = _without_unsent_orders(stored, contact)
        announced = _announced_in(stored)
        _expect(providers, announced)

        unasked = _unused_standby(standby, announced, file)
        listings = _listings(
            providers, shape, contact, announced, unasked, are_needed=not file.has_attempts
        )
        listed = tuple(lease for listing in listings.values() for lease in listing.leases or ())
        beyond = tuple(lease for lease in listed if lease.out_of_reach)
        for lease in beyond:
            logger.warning(STILL_ALIVE, named_leftover(lease))
        if shape.run_id == DEFAULT_RUN:
            _warn_of_foreign(listed, announced, store.path)

        spend = _lost_spend(file, stored or Stored(shape), records or store)
        first = first_state(stored, listings, shape, refused=file.is_refused, spend_from=spend)
        _expect(providers, _not_yet_announced(first, announced))

        left = tuple(map(_left, first.without_provider))
        warnings = (
            *file.warnings,
            *_ended_by_timers(first, listings),
            *_missing_providers(left, store.path),
        )
        store.notes = (stored.notes if stored else {}) | store.notes
        resumed = Resumed(store, first, file.aside, warnings, left)
        return Takeover(first.first_attempt, listed, beyond, locks.pop_all(), resumed, contact)


def _announced_in(stored: Stored | None) -> _Announced:
    if stored is None:
        return {}
    run_id = stored.shape.run_id
    return {
        AttemptIdentity(run_id, entry.node, entry.attempt): (stored.spec_of(entry), entry.lease)
        for entry in stored.attempts
    }


def _not_yet_announced(first: FirstState, announced: _Announced) -> _Announced:
    """Return the attempts that are taken over, but that the state file lacks or has otherwise."""
    taken = {earlier.identity: (earlier.node.spec, earlier.lease) for earlier in first.attempts}
    return {identity: now for identity, now in taken.items() if announced.get(identity) != now}


def _unused_standby(
    standby: Collection[str], announced: _Announced, file: _FileAtStart
) -> set[str]:
    """Return the providers on standby that need not be asked for the run's machines."""
    if file.is_refused:  # The run may have used any of them.
        return set()
    return {*standby} - {spec.provider for spec, _ in announced.values()}


def _lost_spend(file: _FileAtStart, left: Stored, records: RunStore) -> Stored | None:
    """Add the recorded spend to what is `left` of a state file.

    Return None if the file is intact, or the run is new.
    """
    if file.stored is not None and not file.is_damaged:
        return None
    start = noted_start(records.path)
    if start is None or (start.ended_at and not file.is_damaged):
        return None
    return with_recorded_spend(left, start)


def _warn_of_foreign(listed: Leases, announced: _Announced, path: Path) -> None:
    """Warn that the listed machines which the state file lacks may be another program's."""
    if unknown := [lease.identity.node for lease in listed if lease.identity not in announced]:
        logger.warning(MAY_BE_FOREIGN, some_of(unknown), path)


def _missing_providers(left: Sequence[LeftLease], path: Path) -> Iterator[str]:
    """Yield a warning for each provider that has machines in the state file, but is not given."""
    for kind in sorted({lease.provider for lease in left}):
        named = some_of([lease.lease_id or lease.node for lease in left if lease.provider == kind])
        yield (
            f"provider {kind} is missing, and may still have machines of this run: {named}; "
            f"start with it once more, or end them there and delete {path} after the run"
        )


def _ended_by_timers(first: FirstState, listings: Mapping[ProviderKind, Listing]) -> Iterator[str]:
    for earlier in first.attempts:
        node, bill = earlier.node, earlier.node.bill
        if bill is not None and node.lasts is not None and not (earlier.is_listed or node.ending):
            away, alone = datetime.now(UTC) - bill.since, listings[node.spec.provider].unattended
            if alone is not None and away > min(alone, node.lasts):
                yield f"the machine of {earlier.identity.node} is gone; {BY_ITS_TIMER}"


def _read(store: RunStore, run_id: RunId, locks: ExitStack) -> _FileAtStart:
    """Lock and read the run's state file.  Raises RunLocked or StartFailed."""

    def read() -> _FileAtStart:
        if os.path.exists(store.path) and not os.path.isfile(store.path):
            raise ValueError("it is no regular file; name a file")
        locks.push(store.lock())
        try:
            stored = store.read()
        except StoreTooNew:
            raise
        except StoreRefused as refused:
            aside = store.backup_path()
            warning = (
                f"{refused}; it is kept as {aside.name}, and the machines are found without it"
            )
            return _FileAtStart(None, aside, warnings=(warning,), is_damaged=True)
        if store.loss:
            return _FileAtStart(stored, warnings=(warning_of(store.loss),), is_damaged=True)
        return _FileAtStart(stored)

    try:
        file = begin_call(LISTING_TIMEOUT, "the start", f"read {store.path}", read)()
    except StartFailed as failed:
        if isinstance(failed.__cause__, BlockingIOError):
            raise RunLocked(f"another cluster uses {store.path}; close it first") from None
        if isinstance(failed.__cause__, StoreTooNew):
            raise StartFailed(str(failed.__cause__)) from None
        raise
    refuse_other_run(file.stored, store.path, run_id)
    return file


def refuse_other_run(stored: Stored | None, path: Path, run_id: RunId) -> None:
    """Raise StartFailed if the state that was read from `path` belongs to another run."""
    if stored is not None and stored.shape.run_id != run_id:
        raise StartFailed(
            f"{path} belongs to run {stored.shape.run_id}, and this is run {run_id}; "
            "give each run its own file, or set that `run_id` if the file was moved"
        )


def _first_contact(
    providers: Sequence[Provider], shape: ClusterShape, path: Path, file: _FileAtStart
) -> FirstContact | None:
    """Find out which providers the run has used, or return None if no job lists providers."""
    noted = noted_as_used(path)
    if noted is None and not shape.lists_providers:
        return None
    used = set(noted or ())
    if noted is None and file.is_damaged:
        used = {provider.kind for provider in providers}
    if (stored := file.stored) is not None:
        ordered = (entry for entry in stored.attempts if entry.lease or noted is None)
        used |= {stored.specs[entry.spec].provider for entry in ordered}
    return FirstContact(providers, shape.run_id, used, path)


def _without_unsent_orders(stored: Stored, contact: FirstContact) -> Stored:
    """End the attempts at unused providers, so that their tasks need no answer from there."""
    sent = []
    resting = [*stored.resting]
    for entry in stored.attempts:
        if not contact.is_unused(stored.specs[entry.spec].provider):
            sent.append(entry)
        elif entry.life is not None:
            resting.append(replace(entry, bill=None))  # Nothing was rented, so nothing is owed.
    return replace(stored, attempts=tuple(sent), resting=tuple(resting))


def _listings(
    providers: Sequence[Provider],
    shape: ClusterShape,
    contact: FirstContact | None,
    announced: _Announced,
    unasked: Collection[str],
    *,
    are_needed: bool,
) -> dict[ProviderKind, Listing]:
    """Ask all providers but the `unasked` for the run's machines.  Raises StartFailed."""
    asked = [provider for provider in providers if provider.kind not in unasked]
    if contact is None:
        answers = _answers(asked, shape.run_id, are_needed=are_needed)
    else:
        contact.ask_unused(unasked)
        answers = _answers_with_lists(asked, shape, contact, are_needed=are_needed)
    return {ProviderKind(p.kind): _listing(p, answers[p.kind], announced) for p in asked}


def _answers_with_lists(
    providers: Sequence[Provider], shape: ClusterShape, contact: FirstContact, *, are_needed: bool
) -> dict[str, Leases | None]:
    """Return each provider's machines as `_answers` does, but hardly wait for an unused one."""
    used = [provider for provider in providers if not contact.is_unused(provider.kind)]
    try:
        answers = _answers(used, shape.run_id, are_needed=are_needed)
    except StartFailed as failed:
        if not shape.groups:
            raise
        way_out = "end them there and take the provider and its table out of the file"
        raise StartFailed(f"{failed}\n{MAY_HAVE_TASKS}, or {way_out}") from failed
    if are_needed:
        if shape.lists_providers:
            _refuse_silent_hosts(used, shape.run_id)
        contact.await_one_for_each_group(shape, LISTING_TIMEOUT)
    return answers | contact.answers()


def _refuse_silent_hosts(providers: Sequence[Provider], run_id: RunId) -> None:
    """Raise StartFailed if a host does not answer, since its tasks are missing from the listing."""
    for name, provider in by_kind(providers, lambda can: can.hosts).items():
        ask = partial(provider.list_hosts, run_id)
        hosts = begin_call(LISTING_TIMEOUT, f"provider {name}", "list its hosts", ask)()
        if silent := [host.name for host in hosts if host.cause and host.state != "gone"]:
            raise StartFailed(
                f"provider {name} has no answer from {some_of(silent)}\n{MAY_HAVE_TASKS}, or run "
                f"`{DECLARE_GONE} {shlex.quote(silent[0])}` to let its tasks start elsewhere"
            )


def _answers(
    providers: Sequence[Provider], run_id: RunId, *, are_needed: bool
) -> dict[str, Leases | None]:
    """Ask all providers, in parallel, which machines they have for the run.

    If a provider fails to answer, only log a warning.  But raise StartFailed if the answers
    `are_needed`: without stored attempts, nothing else prevents creating the same machines twice.
    """
    timeout = LISTING_TIMEOUT if are_needed else SHORT_TIMEOUT
    awaited = {provider.kind: begin_listing(provider, run_id, timeout) for provider in providers}
    answers: dict[str, Leases | None] = {}
    for name, answer in awaited.items():
        try:
            answers[name] = answer()
        except StartFailed as failed:
            if are_needed:
                raise
            answers[name] = None
            logger.warning("{}; each of its known machines is looked for directly", failed)
    return answers


def _listing(provider: Provider, leases: Leases | None, announced: _Announced) -> Listing:
    return Listing(
        leases,
        unattended_of(provider),
        partial(ends_after, provider),
        finishes_jobs(provider),
        _noted_turns(provider, announced),
    )


def _noted_turns(provider: Provider, announced: _Announced) -> tuple[Turn, ...]:
    """Return which tasks the provider has put on the machines in the state file.

    The file may lack them, because a task starts even while the file cannot be written.
    """
    if (notes := Capabilities.of(provider).turns) is None:
        return ()
    turns = (
        notes.noted_turn(identity, lease.lease_id)
        for identity, (spec, lease) in announced.items()
        if lease is not None and spec.provider == provider.kind
    )
    return tuple(filter(None, turns))


def _expect(providers: Sequence[Provider], attempts: _Announced) -> None:
    """Tell each provider which nodes of an earlier reconciler are about to be taken over."""
    keeping = by_kind(providers, lambda can: can.takeover)
    for identity, (spec, lease) in attempts.items():
        if (provider := keeping.get(spec.provider)) is None or is_pooled(spec):
            continue
        known = None if spec == unknown_spec(identity, spec.provider) else spec
        try:
            provider.expect(identity, known, lease.lease_id if lease else None)
        except Exception as error:  # noqa: BLE001 - the other nodes must be attached
            logger.warning(
                "provider {}, expect({}): {}", spec.provider, identity, describe_error(error)
            )


def _left(earlier: EarlierAttempt) -> LeftLease:
    identity, lease_id = earlier.identity, earlier.lease.lease_id if earlier.lease else None
    return StrayLease(
        identity.node,
        identity.attempt,
        earlier.node.spec.provider,
        lease_id,
        str(identity),
        certain=False,
        detail="this start lacks that provider, end it there",
    )
