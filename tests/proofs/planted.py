"""Deliberate faults of the product, each a function with a wrong one in its place.

A person could make each of them, and a reader could miss it. `test_planted_faults` shows which proof
finds which.
"""

import importlib
from datetime import timedelta

from msgspec.structs import replace

from cluster_reconciler.actors.driver.outputs import Tell, WakeAt
from cluster_reconciler.decider import Insert, Restart, expire
from cluster_reconciler.decider.addresses import nodes_awaited_for_address
from cluster_reconciler.decider.folding.failures import count_failure_and_back_off
from cluster_reconciler.decider.limits import ConcurrencyLimitKind
from cluster_reconciler.executors.operations.provisioner import HeldResource
from cluster_reconciler.messages import EffectError, NodeLost, NodeMissing, RunPass
from cluster_reconciler.messages import OperationKind as Kind


def plant(name, put=setattr):
    """Replace the functions. `put` is `setattr`, or pytest's for one test."""
    targets, wrong = FAULTS[name]
    for target in targets.split():
        module, _, path = target.partition(":")
        owner = importlib.import_module(f"cluster_reconciler.{module}")
        *parents, attribute = path.split(".")
        for parent in parents:
            owner = getattr(owner, parent)
        put(owner, attribute, _instead_of(getattr(owner, attribute), wrong))


def _instead_of(right, wrong):
    if not callable(right):
        return wrong
    return lambda *values, **options: wrong(right, *values, **options)


def _answers(value):
    return lambda _right, *_values, **_options: value


def _one_place_more(right, group, *values):
    """The invariant checks nothing, so the simulation's own law must find it."""
    return right(group, *values) + 1 if isinstance(group, str) else None


def _keep_old_backoff(right, node, now, retry):
    after = right(node, now, retry)
    return replace(after, retry=replace(after.retry, next_effect_at=node.retry.next_effect_at))


def _expire_twice(_right, node, now, retry, *, not_run=False):
    after = expire(node, now, retry, not_run=not_run)
    return (
        node
        if after is node
        else count_failure_and_back_off(after, EffectError("once more"), now, retry)
    )


def _believe_old_attempts(right, driver, node_id, attempt, observation):
    node = driver.state.nodes.get(node_id)
    right(driver, node_id, attempt if node is None else node.attempt, observation)


def _believe_listings(right, driver, node_id, attempt, observation):
    if isinstance(observation, NodeMissing):
        observation = NodeLost(observation.reason)
    right(driver, node_id, attempt, observation)


def _queue_no_cycle(right, driver, *values):
    """Ticks and deadlines still do."""
    queued, driver.queued = driver.queued, True
    answer = right(driver, *values)
    driver.queued = queued
    return answer


def _insert_without_cycle(right, driver, action):
    if isinstance(action, Insert | Restart):
        return _queue_no_cycle(right, driver, action)
    return right(driver, action)


def _lose_cycles(_right, driver, *, by_tick=False):
    if not driver.queued:
        driver.queued = True
        driver._outputs.append(Tell(RunPass()))


def _wake_every_minute(_right, host, moment):
    host.wake = moment or host.clock.now() + timedelta(seconds=60)


def _drain_and_go_on(right, driver, *wait):
    generation = right(driver, *wait)
    driver.draining = False
    return generation


def _await_only_machines(right, named, observed, desired):
    if right.__name__ == "_must_wait":
        # The invariants get the same fault, so that the simulation's own check must find it.
        return bool(nodes_awaited_for_address(named, observed, desired))
    node = observed.nodes.get(named)
    return node.record.connection.host if node and node.record.connection else None


_CLEAN = "decider.steps:holds_nothing decider.transitions:holds_nothing"
_DRIVER = "actors.driver.driver:Driver"
_OPERATIONS = "executors.operations"
_HOLDING = f"{_OPERATIONS}.provisioner:HeldResource"
_WITHDRAW = f"{_OPERATIONS}.executor:Attempt.withdraw"
_EXECUTORS = f"{_OPERATIONS}.executor:Executors"

FAULTS = {
    "a lost create is no reason to look": (
        "decider.steps:holds_nothing",
        lambda _right, node: node.record.lease is None and node.active_bootstrap is None,
    ),
    "every node is clean": (_CLEAN, _answers(True)),
    "every backoff is over": ("decider.steps:due", _answers(True)),
    "no backoff ends": ("decider.steps:due", lambda _right, deadline, _now: deadline is None),
    "an old backoff delays cleanup": ("decider.transitions:_begin_delete", _keep_old_backoff),
    "a delete forgets what is pending": (
        "decider.transitions:_begin_delete",
        lambda right, *values: replace(right(*values), pending=None),
    ),
    "nothing is ambiguous": (
        "decider.folding.results:_mark_ambiguous",
        lambda _right, node, *_: node,
    ),
    "a lost start ends the attempt": ("decider.folding.results:_CREATING", {Kind.CREATE_LEASE}),
    "every join is overdue": ("decider.folding.results:is_startup_overdue", _answers(True)),
    "the provider's wait is ignored": (
        "decider.folding.failures:retry_at",
        lambda right, *values: right(*values[:-1], None),
    ),
    "any result answers what is pending": (
        "decider.folding.observe:_why_ignore_result",
        lambda right, node, operation: None if node.pending else right(node, operation),
    ),
    "an operation runs twice": (
        f"{_OPERATIONS}.ledger:OperationLedger.find_duplicate",
        _answers(None),
    ),
    "a lost create has made nothing": (
        f"{_HOLDING}.as_interrupted",
        lambda _right, holding, _at: holding.as_refused(),
    ),
    "a create does not look first": (f"{_HOLDING}.as_creating", _answers(HeldResource())),
    "every absence is conclusive": (
        f"{_HOLDING}.after_empty_lookup",
        _answers((HeldResource(), True)),
    ),
    "provisioners forget lost creates": (
        f"{_OPERATIONS}.provisioner:_state_after_failed_create",
        _answers(HeldResource()),
    ),
    "a running operation is withdrawn": (_WITHDRAW, _answers(True)),
    "an expired operation runs": (_WITHDRAW, _answers(False)),
    "executors forget no attempt": (f"{_EXECUTORS}.retire", _answers(None)),
    "machines that no node has are not named": (
        "actors.runtime.monitors.leases:StrayMachineDetector.find_strays",
        _answers(()),
    ),
    "an expiry counts twice": ("actors.driver.driver:expire", _expire_twice),
    "old attempts are believed": (f"{_DRIVER}._apply_observation", _believe_old_attempts),
    "a listing is believed": (f"{_DRIVER}._apply_observation", _believe_listings),
    "two nodes have one machine": (
        "decider.folding.machine_owners:MachineOwners.reject_shared_machine",
        lambda _right, _machines, _nodes, _node_id, observation: observation,
    ),
    "all lost nodes are repaired at once": (
        "decider.planner:slot_limit decider.incremental:slot_limit",
        lambda right, gate, *more: (
            1_000 if gate.limit is ConcurrencyLimitKind.REPAIRS else right(gate, *more)
        ),
    ),
    "a new address restarts nobody": (
        (
            "decider.addresses:why_replaced decider.convergence:why_replaced "
            "decider.incremental:why_replaced decider.invariants.addresses:must_be_replaced "
            "decider.invariants.state:must_be_replaced"
        ),
        _answers(""),
    ),
    "a machine is as good as a ready node": (
        (
            "decider.addresses:address_of decider.incremental:address_of "
            "decider.invariants.addresses:_must_wait"
        ),
        _await_only_machines,
    ),
    "a change has one place more": (
        (
            "decider.planner:free_turns decider.incremental:free_turns "
            "decider.invariants.paced:RollingUpdateChecker.check"
        ),
        _one_place_more,
    ),
    "a new shape forgets the orders": (
        "messages.shape:ClusterShape.with_orders_of",
        lambda _right, shape, _other: shape,
    ),
    "a trial wakes nobody": ("decider.incremental:min_healthy_time_end", _answers(None)),
    "no outdated node is spared": ("decider.changes:may_await_update", _answers(False)),
    "a named node wakes nobody": (
        "decider.incremental:IncrementalReconciler._invalidate_address_users",
        _answers(None),
    ),
    "news queues no cycle": (f"{_DRIVER}._apply_observation", _queue_no_cycle),
    "an insert queues no cycle": (f"{_DRIVER}._apply_action", _insert_without_cycle),
    "a deadline wakes nobody": (
        f"{_DRIVER}._apply_action",
        lambda right, *all: (right(*all), None)[1],
    ),
    "a cycle sets no timer": (
        f"{_DRIVER}._run_cycle",
        lambda right, driver: (right(driver), driver._outputs.append(WakeAt(None))),
    ),
    "a lost cycle stays lost": (f"{_DRIVER}.request_cycle", _lose_cycles),
    "a drained driver takes shapes": (f"{_DRIVER}.drain", _drain_and_go_on),
    "a converged cluster wakes": (
        "actors.testing.cluster:_RecordingHost.wake_at",
        _wake_every_minute,
    ),
}
"""The functions, and the wrong one, which is given the right one first."""
