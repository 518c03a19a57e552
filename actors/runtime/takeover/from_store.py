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

from cluster_reconciler.actors.results.records.spend import with_recorded_spend
from cluster_reconciler.actors.results.records.writer import read_start_record
from cluster_reconciler.actors.runtime.errors import (
    LeftLease,
    RunLocked,
    StartFailed,
    StrayLease,
    describe_leftover,
)
from cluster_reconciler.actors.runtime.monitors.leases import abbreviated_list
from cluster_reconciler.actors.runtime.monitors.spend import unattended_lifetime
from cluster_reconciler.actors.runtime.shape_edits import DEFAULT_RUN
from cluster_reconciler.actors.runtime.snapshots import taking_first_snapshots
from cluster_reconciler.actors.runtime.takeover.first_contact import (
    Leases,
    ProviderReachabilityGate,
    read_used_providers,
)
from cluster_reconciler.actors.runtime.takeover.leases import (
    LISTING_TIMEOUT,
    STILL_ALIVE,
    ResumedRun,
    TakeoverResult,
    lock_run,
    start_call_in_thread,
    start_listing_machines,
)
from cluster_reconciler.actors.store.file import (
    RunStore,
    Stored,
    StoreRefused,
    StoreTooNew,
    state_loss_warning,
)
from cluster_reconciler.actors.store.first_state import (
    EarlierAttempt,
    ProviderListing,
    TakeoverState,
    build_takeover_state,
    placeholder_spec,
)
from cluster_reconciler.executors.capabilities import (
    Capabilities,
    capabilities_by_kind,
    missing_takeover_members,
)
from cluster_reconciler.executors.operations.checked_provider import describe_error
from cluster_reconciler.executors.outages import DECLARE_GONE
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.renting import DESTROYED_BY_TIMER
from cluster_reconciler.executors.support.durations import checked_duration
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.messages import (
    AttemptIdentity,
    ClusterShape,
    LeaseFacts,
    LogicalNodeSpec,
    ProviderKind,
    RunId,
)
from cluster_reconciler.messages.pools import Turn, is_pooled_task

SHORT_TIMEOUT = timedelta(seconds=5)
"""The timeout for listing a provider's machines at startup if the state file records them too.  It
is short because startup can then continue without the list.
"""
MAY_BE_FOREIGN = (
    "{} {}, which {} does not list; such nodes and their results may be another "
    "program's that has the default run_id too, so give each program its own `run_id`"
)
_VERBS = {"kept": "taking over", "replaced": "replacing", "removed": "destroying"}
MAY_HAVE_TASKS = (
    "tasks of this run may be there, and the state file does not say which; try again when it "
    "answers"
)

_Announced = Mapping[AttemptIdentity, tuple[LogicalNodeSpec, LeaseFacts | None]]
"""The earlier attempts that providers are told to expect, each with its spec and its machine, if it
has one.  At first these are the attempts in the state file.
"""


class _LoadedStateFile(Struct, frozen=True):
    """The state file as a starting reconciler finds it."""

    stored: Stored | None
    """The content, or None if the file is missing or unusable."""
    aside: Path | None = None
    """The path to which an unusable file must be moved."""
    warnings: tuple[str, ...] = ()
    is_damaged: bool = False
    """Whether the file is unusable, or a part of it is lost."""

    @property
    def is_unusable(self) -> bool:
        """Return whether the state file exists, but could not be loaded."""
        return self.aside is not None

    @property
    def has_attempts(self) -> bool:
        """Return whether the state file records any node that has or may have a machine."""
        return self.stored is not None and bool(self.stored.attempts)


def unattended_time_of(provider: Provider) -> timedelta | None:
    """Return how long the provider's nodes keep running without a reconciler.

    Return None if the provider does not let a new reconciler take over running nodes.  Raises
    ValueError for an invalid duration.
    """
    if (takeover := Capabilities.of(provider).takeover) is None:
        return None
    return checked_duration(f"unattended of provider {provider.kind}", takeover.unattended)


def finishes_jobs_unattended(provider: Provider) -> bool:
    """Return whether the provider lets started jobs run to their end without a reconciler."""
    return (can := Capabilities.of(provider).finishing) is not None and can.finishes_jobs


def take_over_from_store(
    providers: Sequence[Provider],
    shape: ClusterShape,
    store: RunStore,
    standby: Collection[str] = (),
    records: RunStore | None = None,
) -> TakeoverResult:
    """Lock a run and work out where it left off, by reading its state file and asking the providers
    which machines exist.  Providers on `standby` are asked only if the run may have used them.
    `records` is the place under which jobs are recorded, if not the store's.

    Raises RunLocked or StartFailed, in which case nothing has changed.
    """
    with ExitStack() as locks:
        lock_run(providers, shape.run_id, locks)
        file = _lock_and_read_state(store, shape.run_id, locks)
        contact = _load_provider_tracker(providers, shape, store.path, file)
        stored = file.stored
        if contact is not None and stored is not None:
            stored = _without_unsent_requests(stored, contact)
        announced = _stored_attempts(stored)
        _announce_takeover(providers, announced)

        unasked = _standby_providers_to_skip(standby, announced, file)
        with taking_first_snapshots(store.path, providers, shape, stored) as code:
            listings = _list_machines_by_provider(
                providers, shape, contact, announced, unasked, are_needed=not file.has_attempts
            )
        listed = tuple(lease for listing in listings.values() for lease in listing.leases or ())
        beyond = tuple(lease for lease in listed if lease.out_of_reach)
        for lease in beyond:
            logger.warning(STILL_ALIVE, describe_leftover(lease))

        spend = _recover_spend(file, stored or Stored(shape), records or store)
        first = build_takeover_state(
            stored, listings, shape, refused=file.is_unusable, spend_from=spend
        )
        if shape.run_id == DEFAULT_RUN:
            _warn_of_unknown_machines(first, announced, store.path)
        _announce_takeover(providers, _attempts_not_in_state_file(first, announced))

        left = tuple(map(_to_stray_lease, first.without_provider))
        warnings = (
            *file.warnings,
            *_self_destruct_warnings(first, listings),
            *_missing_provider_warnings(left, store.path),
            *_incomplete_provider_warnings(providers),
        )
        store.notes = (stored.notes if stored else {}) | store.notes
        resumed = ResumedRun(
            store, first, file.aside, warnings, left, code, stored.shape if stored else None
        )
        is_new = stored.draining if stored else not first.attempts
        return TakeoverResult(
            first.first_attempt, listed, beyond, locks.pop_all(), resumed, contact, is_new
        )


def _stored_attempts(stored: Stored | None) -> _Announced:
    """Return each attempt in the state file with its node's settings and its machine, if any."""
    if stored is None:
        return {}
    run_id = stored.shape.run_id
    return {
        AttemptIdentity(run_id, entry.node, entry.attempt): (stored.spec_of(entry), entry.lease)
        for entry in stored.attempts
    }


def _attempts_not_in_state_file(first: TakeoverState, announced: _Announced) -> _Announced:
    """Return the attempts to take over that are missing from the state file, or differ from it."""
    taken = {earlier.identity: (earlier.node.spec, earlier.lease) for earlier in first.attempts}
    return {identity: now for identity, now in taken.items() if announced.get(identity) != now}


def _standby_providers_to_skip(
    standby: Collection[str], announced: _Announced, file: _LoadedStateFile
) -> set[str]:
    """Return the reserve (`standby`) providers that have no machine in the state file, and so need
    not be asked to list their machines.
    """
    # Skip no provider if the state file is unusable, because any of them may then have machines.
    if file.is_unusable:
        return set()
    return {*standby} - {spec.provider for spec, _ in announced.values()}


def _recover_spend(file: _LoadedStateFile, left: Stored, records: RunStore) -> Stored | None:
    """Restore the spend of a run whose state file is lost or damaged, from the run's records.

    `left` is the state that could be salvaged, and is returned with the spend added.

    Return None if the file is intact, or the run is new.
    """
    if file.stored is not None and not file.is_damaged:
        return None
    start = read_start_record(records.path)
    if start is None or (start.ended_at and not file.is_damaged):
        return None
    return with_recorded_spend(left, start)


def _warn_of_unknown_machines(first: TakeoverState, announced: _Announced, path: Path) -> None:
    """Warn about machines that are not in the state file, since another program may own them."""
    unknown = [machine for machine in first.machines if machine.identity not in announced]
    for fate, verb in _VERBS.items():
        if nodes := sorted(machine.slot for machine in unknown if machine.fate == fate):
            logger.warning(MAY_BE_FOREIGN, verb, abbreviated_list(nodes), path)


def _incomplete_provider_warnings(providers: Sequence[Provider]) -> Iterator[str]:
    """Yield a warning for each provider that implements only a part of what a takeover needs."""
    for provider in providers:
        if missing := " and ".join(f"`{name}`" for name in missing_takeover_members(provider)):
            yield (
                f"provider {provider.kind} lacks {missing}, so the next start destroys its "
                "machines instead of taking them over; implement the protocol `KeepsNodes`"
            )


def _missing_provider_warnings(left: Sequence[LeftLease], path: Path) -> Iterator[str]:
    """Yield a warning for each provider that has machines in the state file, but is not given."""
    for kind in sorted({lease.provider for lease in left}):
        named = abbreviated_list(
            [lease.lease_id or lease.node for lease in left if lease.provider == kind]
        )
        yield (
            f"provider {kind} is missing, and may still have machines of this run: {named}; "
            f"start with it once more, or end them there and delete {path} after the run"
        )


def _self_destruct_warnings(
    first: TakeoverState, listings: Mapping[ProviderKind, ProviderListing]
) -> Iterator[str]:
    """Yield a warning for each rented machine that destroyed itself while no reconciler ran."""
    for earlier in first.attempts:
        node, bill = earlier.node, earlier.node.bill
        if bill is not None and node.lasts is not None and not (earlier.is_listed or node.ending):
            listing = listings[node.spec.provider]
            # A job that may finish keeps its machine for longer than `unattended`.
            alone = (
                node.lasts
                if listing.finishes_jobs and node.spec.boot.is_job
                else listing.unattended
            )
            if alone is not None and datetime.now(UTC) - bill.since > min(alone, node.lasts):
                yield f"the machine of {earlier.identity.node} is gone; {DESTROYED_BY_TIMER}"


def _lock_and_read_state(store: RunStore, run_id: RunId, locks: ExitStack) -> _LoadedStateFile:
    """Lock and read the run's state file.  Raises RunLocked or StartFailed."""

    def read() -> _LoadedStateFile:
        """Lock and load the state file.  A damaged file gives a result with a warning."""
        if os.path.exists(store.path) and not os.path.isfile(store.path):
            raise ValueError(
                "the state file's path is not a regular file; pass the path of a file, not of a "
                "folder or device"
            )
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
            return _LoadedStateFile(None, aside, warnings=(warning,), is_damaged=True)
        if store.loss:
            return _LoadedStateFile(
                stored, warnings=(state_loss_warning(store.loss),), is_damaged=True
            )
        return _LoadedStateFile(stored)

    try:
        file = start_call_in_thread(LISTING_TIMEOUT, "the start", f"read {store.path}", read)()
    except StartFailed as failed:
        if isinstance(failed.__cause__, BlockingIOError):
            raise RunLocked(
                f"another cluster uses {store.path} as its state file; close that cluster first"
            ) from None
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


def _load_provider_tracker(
    providers: Sequence[Provider], shape: ClusterShape, path: Path, file: _LoadedStateFile
) -> ProviderReachabilityGate | None:
    """Return a tracker of the providers that the run has used so far.

    Return None if the run needs none, because no group has had a list of providers.
    """
    noted = read_used_providers(path)
    if noted is None and not shape.lists_providers:
        return None
    used = set(noted or ())
    if noted is None and file.is_damaged:
        used = {provider.kind for provider in providers}
    if (stored := file.stored) is not None:
        ordered = (entry for entry in stored.attempts if entry.lease or noted is None)
        used |= {stored.specs[entry.spec].provider for entry in ordered}
    return ProviderReachabilityGate(providers, shape.run_id, used, path)


def _without_unsent_requests(stored: Stored, contact: ProviderReachabilityGate) -> Stored:
    """Return the stored state without the attempts whose machine request was never sent.

    Their tasks can then start elsewhere, without waiting for that provider to answer.
    """
    sent = []
    resting = [*stored.resting]
    for entry in stored.attempts:
        if not contact.is_unused(stored.specs[entry.spec].provider):
            sent.append(entry)
        elif entry.life is not None:
            # Drop the bill, because no machine was rented.
            resting.append(replace(entry, bill=None))
    return replace(stored, attempts=tuple(sent), resting=tuple(resting))


def _list_machines_by_provider(
    providers: Sequence[Provider],
    shape: ClusterShape,
    contact: ProviderReachabilityGate | None,
    announced: _Announced,
    unasked: Collection[str],
    *,
    are_needed: bool,
) -> dict[ProviderKind, ProviderListing]:
    """Ask all providers but the `unasked` for the run's machines.  Raises StartFailed."""
    asked = [provider for provider in providers if provider.kind not in unasked]
    if contact is None:
        answers = _list_machines(asked, shape.run_id, are_needed=are_needed)
    else:
        contact.start_listing_unused(unasked)
        answers = _list_machines_used_first(asked, shape, contact, are_needed=are_needed)
    return {ProviderKind(p.kind): _build_listing(p, answers[p.kind], announced) for p in asked}


def _list_machines_used_first(
    providers: Sequence[Provider],
    shape: ClusterShape,
    contact: ProviderReachabilityGate,
    *,
    are_needed: bool,
) -> dict[str, Leases | None]:
    """Return each provider's machines, but wait only briefly for providers that the run has not
    used.
    """
    used = [provider for provider in providers if not contact.is_unused(provider.kind)]
    try:
        answers = _list_machines(used, shape.run_id, are_needed=are_needed)
    except StartFailed as failed:
        if not shape.groups:
            raise
        way_out = "end them there and take the provider and its table out of the file"
        raise StartFailed(f"{failed}\n{MAY_HAVE_TASKS}, or {way_out}") from failed
    if are_needed:
        if shape.lists_providers:
            _refuse_unreachable_hosts(used, shape.run_id)
        contact.await_one_provider_per_group(shape, LISTING_TIMEOUT)
    return answers | contact.collect_listings()


def _refuse_unreachable_hosts(providers: Sequence[Provider], run_id: RunId) -> None:
    """Raise StartFailed if a host does not answer, since its tasks are missing from the listing."""
    for name, provider in capabilities_by_kind(providers, lambda can: can.hosts).items():
        ask = partial(provider.list_hosts, run_id)
        hosts = start_call_in_thread(LISTING_TIMEOUT, f"provider {name}", "list its hosts", ask)()
        if silent := [host.name for host in hosts if host.cause and host.state != "gone"]:
            raise StartFailed(
                f"cannot take over the run: provider {name} cannot reach "
                f"{abbreviated_list(silent)}\n{MAY_HAVE_TASKS}, or run `{DECLARE_GONE} "
                f"{shlex.quote(silent[0])}` to let its tasks start elsewhere"
            )


def _list_machines(
    providers: Sequence[Provider], run_id: RunId, *, are_needed: bool
) -> dict[str, Leases | None]:
    """Ask all providers, in parallel, which machines they have for the run.

    If a provider fails to answer, only log a warning.  But raise StartFailed if the answers
    `are_needed`: without stored attempts, nothing else prevents creating the same machines twice.
    """
    timeout = LISTING_TIMEOUT if are_needed else SHORT_TIMEOUT
    awaited = {
        provider.kind: start_listing_machines(provider, run_id, timeout) for provider in providers
    }
    answers: dict[str, Leases | None] = {}
    for name, answer in awaited.items():
        try:
            answers[name] = answer()
        except StartFailed as failed:
            if are_needed:
                raise
            answers[name] = None
            logger.warning(
                "the takeover continues without a list of machines from provider {}, and checks "
                "the machines in the state file one by one: {}",
                name,
                failed,
            )
    return answers


def _build_listing(
    provider: Provider, leases: Leases | None, announced: _Announced
) -> ProviderListing:
    """Bundle a provider's machines with the facts about the provider that a takeover needs."""
    doubts_loss = Capabilities.of(provider).doubts_loss
    return ProviderListing(
        leases,
        unattended_time_of(provider),
        partial(unattended_lifetime, provider),
        finishes_jobs_unattended(provider),
        _recorded_task_placements(provider, announced),
        frozenset(filter(doubts_loss, announced) if doubts_loss else ()),
    )


def _recorded_task_placements(provider: Provider, announced: _Announced) -> tuple[Turn, ...]:
    """Return the provider's own records of which task occupies each machine of a pool.

    The state file may lack them, because a task starts even while that file cannot be written.
    """
    if (notes := Capabilities.of(provider).turns) is None:
        return ()
    turns = (
        notes.noted_turn(identity, lease.lease_id)
        for identity, (spec, lease) in announced.items()
        if lease is not None and spec.provider == provider.kind
    )
    return tuple(filter(None, turns))


def _announce_takeover(providers: Sequence[Provider], attempts: _Announced) -> None:
    """Tell each provider which nodes of an earlier reconciler are about to be taken over."""
    keeping = capabilities_by_kind(providers, lambda can: can.takeover)
    for identity, (spec, lease) in attempts.items():
        if (provider := keeping.get(spec.provider)) is None or is_pooled_task(spec):
            continue
        known = None if spec == placeholder_spec(identity, spec.provider) else spec
        try:
            provider.expect(identity, known, lease.lease_id if lease else None)
        except Exception as error:  # noqa: BLE001 - the other nodes must be attached
            logger.warning(
                "provider {}, expect({}): {}", spec.provider, identity, describe_error(error)
            )


def _to_stray_lease(earlier: EarlierAttempt) -> LeftLease:
    """Describe a machine that cannot be destroyed, because its provider is no longer configured."""
    identity, lease_id = earlier.identity, earlier.lease.lease_id if earlier.lease else None
    return StrayLease(
        identity.node,
        identity.attempt,
        earlier.node.spec.provider,
        lease_id,
        str(identity),
        certain=False,
        detail="that provider is no longer configured, end the machine at the provider",
    )
