"""Works out which rented machines each group has, and how many more it may rent."""

from collections import Counter
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from math import inf

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.runs.prices.estimates import Key, offer_key
from cluster_reconciler.actors.runtime.errors import StartFailed
from cluster_reconciler.actors.runtime.takeover.from_store import SHORT_TIMEOUT
from cluster_reconciler.actors.runtime.takeover.leases import start_call_in_thread
from cluster_reconciler.actors.store.file import Stored
from cluster_reconciler.decider import ClusterState, JobResult, Life
from cluster_reconciler.decider.state import is_live, life_of
from cluster_reconciler.executors.operations.checked_provider import checked_listing
from cluster_reconciler.executors.provider import LeaseState, Provider
from cluster_reconciler.messages import (
    AttemptIdentity,
    ClusterShape,
    DesiredNodeShape,
    LogicalNodeSpec,
    RunNodeGroupSpec,
)
from cluster_reconciler.messages.conflicts import lifecycle_of
from cluster_reconciler.messages.pools import group_of_pool, is_pool_machine_holder, is_pooled_task
from cluster_reconciler.messages.spec_changes import SpecChange, classify_spec_change, is_same_work


class ExistingNode(Struct, frozen=True, gc=False):
    """What a price quote needs to know about an existing node: what its machine costs, and whether
    its job has finished.
    """

    spec: LogicalNodeSpec
    price: float | None
    is_done: bool
    has_succeeded: bool = False

    def stays_done(self, spec: LogicalNodeSpec) -> bool:
        """Return whether the node's job has ended, and would not run again for `spec`."""
        is_unchanged = classify_spec_change(self.spec, spec) in {
            SpecChange.NONE,
            SpecChange.IN_PLACE,
        }
        if self.is_done and is_unchanged:
            return True
        return self.has_succeeded and is_same_work(self.spec, spec)

    def keeps_machine(self, spec: LogicalNodeSpec) -> bool:
        """Return whether the node has a machine that would also serve for `spec`."""
        return (
            not self.is_done and classify_spec_change(self.spec, spec) is not SpecChange.NEW_MACHINE
        )


class ListedProviderLimits(Struct, frozen=True):
    """The settings that limit how soon, and how many, machines a job rents from one provider in its
    list of providers.
    """

    wait: timedelta
    parallel: float
    """The job's `parallel` over all its providers, or infinity."""
    tasks: int
    """The number of tasks that the job's providers share."""
    is_finished: bool
    """Whether all tasks have ended.  They count nevertheless, since `restart` shows no quote."""
    failover: bool = False
    """Whether it takes the tasks that have failed elsewhere.  A job with one try has none."""
    with_idle: int = 0
    """How many machines a job with `reuse` may hold.  Its `parallel` does not count idle ones."""

    @property
    def max_machines(self) -> int:
        """Return how many machines the job can hold at once, over all its providers."""
        return self.with_idle or int(min(self.tasks, self.parallel))


class MachineNeed(Struct, frozen=True):
    """The machines that one group has at one provider, and its nodes that may still need one."""

    group: RunNodeGroupSpec
    """The group as it is on that provider alone."""
    kept: tuple[float | None, ...]
    """The hourly price of each already rented machine that the group keeps, or None where it is
    unknown.
    """
    waiting: tuple[str, ...]
    """The names of the group's nodes that still need a machine, now or after other jobs finish."""
    entry: ListedProviderLimits | None = None
    """The limits that the job's list of providers sets for this provider.  It is None if the job
    has never had such a list, or no longer lists this provider.
    """
    pinned: Mapping[str, DesiredNodeShape] = {}
    """The unfinished tasks of a list whose next try here asks for an earlier kind of machine."""
    outgoing: int = 0
    """How many of the `kept` machines are of an earlier kind.  New ones may take their places."""

    @property
    def key(self) -> Key:
        """Return the names of the group and the provider."""
        return offer_key(self.group)

    @property
    def name(self) -> str:
        """Return the group's name for messages, with the provider if the group lists several."""
        return " on ".join(self.key) if self.entry else self.group.group_id

    @property
    def machines(self) -> int:
        """Return how many new machines the group would rent at once, within its
        `parallel` limit.
        """
        capacity = (self.group.parallel or self.group.count) - len(self.kept) + self.outgoing
        return max(0, min(len(self.waiting), capacity))

    @property
    def kept_machines_hourly_price(self) -> float:
        """Return the total hourly price of the group's existing machines that will stay in use."""
        return sum(filter(None, self.kept))

    def has_looser_limits_than(self, old: MachineNeed | None) -> bool:
        """Return whether this provider of a group's list may rent machines sooner, or more
        machines, than before an edit (`old`).  A newly listed provider counts too.
        """
        if self.entry is None:
            return False
        if old is None or old.entry is None:
            return True
        return (
            self.entry.wait < old.entry.wait
            or (self.entry.failover and not old.entry.failover)
            or self.entry.parallel > old.entry.parallel
            or bool(self.entry.with_idle and not old.entry.with_idle)
            or (self.group.parallel or inf) > (old.group.parallel or inf)
        )

    def rents_more_than(self, old: MachineNeed | None) -> bool:
        """Return whether the group needs additional or different machines after an edit."""
        if not self.waiting:
            return False
        if old is None or old.group.shape != self.group.shape:
            return True
        if old.entry and not self.entry:
            return True
        if old.entry and old.entry.is_finished and self.entry:
            return not self.entry.is_finished
        return self.machines > old.machines or not {*self.waiting} <= {*old.waiting}


def count_new_machines(needs: Collection[MachineNeed]) -> int:
    """Return how many new machines the groups may rent at once.

    `needs` has an item for each group and provider.  If a job has several providers, the sum over
    them is capped at the job's limit.
    """
    machines = Counter[str]()
    for need in needs:
        name = need.group.group_id
        machines[name] += need.machines
        if need.entry:
            machines[name] = min(machines[name], need.entry.max_machines)
    return machines.total()


def mark_gone_machines(stored: Stored, providers: Sequence[Provider]) -> Stored:
    """Check the saved state against the providers, and return a copy in which the rented machines
    that are gone are marked `ending`.

    A machine that is powered off, but keeps a job's results on its disk, is not gone.  If a
    provider does not answer, its machines are assumed to exist.
    """
    run_id = stored.shape.run_id
    rented = {stored.spec_of(attempt).provider for attempt in stored.attempts if attempt.bill}
    begin = partial(start_call_in_thread, SHORT_TIMEOUT, "a provider", "list its machines")
    answers = {
        provider.kind: begin(partial(checked_listing, provider, run_id))
        for provider in providers
        if provider.kind in rented and not stored.draining
    }
    alive = {}
    keeping = {attempt.attempt for attempt in stored.attempts if attempt.stopped_price is not None}
    for kind, answer in answers.items():
        with suppress(StartFailed):
            alive[kind] = {
                lease.identity
                for lease in answer()
                if lease.state is LeaseState.LIVE or lease.identity.attempt in keeping
            }
    attempts = []
    for attempt in stored.attempts:
        listed = alive.get(stored.spec_of(attempt).provider)
        identity = AttemptIdentity(run_id, attempt.node, attempt.attempt)
        is_gone = listed is not None and identity not in listed
        attempts.append(replace(attempt, ending=True) if is_gone else attempt)
    return replace(stored, attempts=tuple(attempts))


def existing_nodes_in_store(
    stored: Stored, gone: datetime | None, *, reruns: bool
) -> Iterator[ExistingNode]:
    """Yield the saved nodes that may need no new machine when the run resumes, because they still
    have one or their job is finished.

    `gone` is a cutoff: a machine last seen before that moment is assumed to have shut itself down.
    If `reruns` is true, failed jobs will run again, so they do not count as finished.
    """
    for attempt in (*stored.attempts, *stored.resting) if not stored.draining else ():
        result = attempt.life.result if attempt.life else None
        is_done = result is JobResult.SUCCEEDED or (result is not None and not reruns)
        is_late = (
            bool(gone and attempt.bill and attempt.bill.since < gone)
            and attempt.stopped_price is None
        )
        has_ended = attempt.ending or is_late
        if is_done or (not has_ended and (attempt.lease or attempt.bill)):
            price = attempt.bill.price if attempt.bill else None
            yield ExistingNode(
                stored.spec_of(attempt), price, is_done, _has_succeeded(attempt.life)
            )


def existing_nodes_in_state(state: ClusterState) -> Iterator[ExistingNode]:
    """Yield the nodes of a running cluster that already have a machine, or whose job has ended."""
    for node in state.nodes.values():
        is_done = life_of(node).result is not None
        if is_done or (is_live(node) and (node.record.lease or node.bill)):
            price = node.bill.price if node.bill else None
            yield ExistingNode(node.record.desired, price, is_done, _has_succeeded(node.life))


def _has_succeeded(life: Life | None) -> bool:
    return life is not None and life.outcome is JobResult.SUCCEEDED


def machine_needs_of(
    shape: ClusterShape, paid: Collection[str], known: Iterable[ExistingNode]
) -> Iterator[MachineNeed]:
    """Yield, for each group and each of its `paid` providers, the machines that the group has
    rented and the nodes that still need a machine.
    """
    by_node = {str(node.spec.logical_node_id): node for node in known}
    for group in shape.groups:
        if not any(name in paid for name in shape.providers_so_far(group)):
            continue
        if shape.has_had_list(group) and not (group.pool or group.open_matrix):
            yield from _needs_per_listed_provider(shape, group, paid, by_node)
        elif group.provider in paid:
            yield _machine_need_of(shape, group, by_node)


def _machine_need_of(
    shape: ClusterShape, group: RunNodeGroupSpec, known: Mapping[str, ExistingNode]
) -> MachineNeed:
    """Work out which rented machines a group with a single provider keeps, and which of its nodes
    still need a machine.
    """
    stopped = {*shape.stopped}
    kept = list[float | None]()
    waiting: list[str] = []
    outgoing: list[str] = []
    for spec in shape.specs_of(group):
        node = known.get(spec.logical_node_id)
        if spec.logical_node_id in stopped or (node and node.stays_done(spec)):
            continue
        if node and node.keeps_machine(spec):
            kept.append(node.price)
            if not (group.pool or node.keeps_machine(replace(spec, shape=group.shape))):
                # The machine has outdated settings, so a later `restart` would rent a new one
                # without showing a quote.  Include that rental in this quote.
                outgoing.append(spec.logical_node_id)
        else:
            waiting.append(spec.logical_node_id)
    # For an open matrix, quote the largest number of machines that it can use at once.  Rows that
    # are added later will rent machines without a new quote.
    if group.open_matrix:
        waiting += [""] * (group.at_once - len(kept) - len(waiting))
    # With `reuse`, the machines belong to the pool and not to the tasks.
    if pool := group.pool:
        has = ((known.get(spec.logical_node_id), spec) for spec in shape.specs_of(pool))
        prices = [node.price for node, spec in has if node and node.keeps_machine(spec)]
        # Each idle machine takes one waiting task, which then needs no new rental.
        waiting = waiting[max(0, len(prices) - len(kept)) :]
        kept = prices
    return MachineNeed(group, tuple(kept), (*waiting, *outgoing), outgoing=len(outgoing))


def _needs_per_listed_provider(
    shape: ClusterShape,
    group: RunNodeGroupSpec,
    paid: Collection[str],
    known: Mapping[str, ExistingNode],
) -> Iterator[MachineNeed]:
    """Yield the group's `MachineNeed` at each paid provider in its list.  Include a provider that
    was removed from the list if the group still has machines there.

    Every unfinished task counts at every listed provider: a task that runs elsewhere may lose its
    machine, and `start` resumes a stopped task without a quote.  Failed tasks count too.  They may
    get new tries once another task has succeeded elsewhere, or from a provider with `failover`.
    """
    done = set[str]()
    failed = set[str]()
    kept: dict[str, dict[str, float | None]] = {name: {} for name in shape.providers_so_far(group)}
    for provider, own in kept.items():
        for spec in shape.specs_of(shape.group_on(group, provider)):
            node = known.get(spec.logical_node_id)
            if node is None or node.spec.provider != provider:
                continue
            if node.stays_done(spec):
                done.add(spec.logical_node_id)
                if not node.has_succeeded:
                    failed.add(spec.logical_node_id)
            elif node.keeps_machine(spec) and not is_pooled_task(spec):
                own[spec.logical_node_id] = node.price
    done.update(shape.cancelled)
    unfinished = [task for task in shape.tasks_of(group) if task not in done]
    takers = {entry.provider for entry in group.providers if entry.failover}
    if group.boot.is_job and lifecycle_of(group).tries == 1:
        takers.clear()
    may_revive = any(takers - {known[task].spec.provider} for task in failed)
    goes_on = bool(unfinished) or may_revive
    tasks = [*unfinished, *sorted(failed)] if goes_on else [*shape.tasks_of(group)]
    waits = {str(entry.provider): entry.wait for entry in group.providers}
    limit = group.parallel or inf
    with_idle = group.machines_at_once if group.pools else 0
    for provider, own in kept.items():
        if provider not in paid or not tasks:
            continue
        alone = shape.group_on(group, provider)
        staying, leaving = _pool_machine_prices(shape, group, provider, known.values())
        prices = (*own.values(), *staying, *leaving)
        if provider in group.provider_names:
            pinned = _old_machine_settings(shape, alone, {*unfinished, *failed})
            # These machines have outdated settings, so a later `restart` would rent new ones
            # without showing a quote.  Include those rentals in this quote.
            outgoing = own.keys() & pinned
            waiting = tuple(task for task in tasks if task not in own or task in outgoing)
            # Each machine that stays in the pool takes one waiting task.
            waiting = waiting[len(staying) :]
            wait = waits.get(provider, timedelta(0))
            entry = ListedProviderLimits(
                wait, limit, len(tasks), not goes_on, provider in takers, with_idle
            )
            yield MachineNeed(alone, prices, waiting, entry, pinned, len(outgoing) + len(leaving))
        elif prices:
            yield MachineNeed(alone, prices, ())


def _pool_machine_prices(
    shape: ClusterShape, group: RunNodeGroupSpec, provider: str, known: Iterable[ExistingNode]
) -> tuple[list[float | None], list[float | None]]:
    """Return the hourly prices of the job's pool machines at the provider, in two lists.

    The first is for the machines that stay.  The second is for those that `shape` no longer
    includes, which are removed when their tasks end.
    """
    pools = (pool for pool in group.pools if pool.provider == provider)
    wanted = {spec.logical_node_id: spec for pool in pools for spec in shape.specs_of(pool)}
    staying = []
    leaving = []
    for node in known:
        is_own = (
            is_pool_machine_holder(node.spec)
            and group_of_pool(node.spec.group_id) == group.group_id
        )
        if not is_own or node.is_done or node.spec.provider != provider:
            continue
        spec = wanted.get(node.spec.logical_node_id)
        if spec is None:
            leaving.append(node.price)
        elif node.keeps_machine(spec):
            staying.append(node.price)
    return staying, leaving


def _old_machine_settings(
    shape: ClusterShape, alone: RunNodeGroupSpec, tasks: Container[str]
) -> dict[str, DesiredNodeShape]:
    """Return the machine settings that `tasks` have kept from before an `apply --no-restart`.

    `alone` is their group with its current settings for one provider.  Tasks that already have
    those settings are left out.
    """
    specs = shape.specs_of(alone) if shape.pinned else ()
    return {
        spec.logical_node_id: spec.shape
        for spec in specs
        if spec.logical_node_id in tasks and spec.shape != alone.shape
    }
