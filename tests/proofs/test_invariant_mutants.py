"""For each invariant, a fault of the product that only its own check notices.

Each fault is a changed line of the decider, the driver or the test kit. A cluster of two nodes whose
creates fail and are lost is changed, loses a node, and is taken down. With every check on, the check
of the invariant sees the fault. With that one off and all others on, nothing does. That the decider
and the messages use no clock or file is shown by the linters' own tests.
"""

import inspect
import textwrap
from contextlib import ExitStack, contextmanager
from types import CodeType

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.driver.admission import why_report_is_ignored
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.testing.cluster import InvariantBroken, SteppingCluster
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.decider import convergence, reconcile_node, steps
from cluster_reconciler.decider.folding import results
from cluster_reconciler.decider.invariants import change, limits, plan, state
from cluster_reconciler.decider.limits import slot_limit
from cluster_reconciler.decider.planner import assign_attempt_ids, reconcile
from cluster_reconciler.messages import NodeLost, NodeObserved
from tests.kits.decider.decider_words import G0, POLICY, group, shape


def story():
    """Two nodes; g-0's first create is refused, the reply to its second one is lost."""
    world = SteppingWorld(shape(group(count=2)), retry=POLICY)
    script, cluster = world.provider.script, world.cluster
    script.create(G0).refuse("no capacity")
    script.create(G0).lose_reply()
    script.cancel("g-1").refuse("busy")
    for _ in range(8):
        world.round()
    outsider = cluster.state.nodes  # A copy, so that this changes nothing.
    outsider[G0] = replace(outsider[G0], kept=())
    world.run(20)
    cluster.trigger()
    world.run(5)
    old = cluster.state.nodes[G0].attempt
    world.lose(G0)
    world.run(30)
    cluster.tell(NodeObserved(G0, old, NodeLost("late news")))
    world.run(30)
    for generation, command, seconds in ((2, "another", 5), (3, "a third", 20)):
        script.start("g-1").never_join(times=None)
        cluster.update_desired(shape(group(count=2, command=command), generation=generation))
        world.run(seconds)
    cluster.update_desired(shape(group(count=0), generation=4))
    world.run(60)


@contextmanager
def becoming(function, code):
    before, function.__code__ = function.__code__, code
    try:
        yield
    finally:
        function.__code__ = before


def planted(function, text, instead):
    """The function with the one place of its source changed."""
    source = textwrap.dedent(inspect.getsource(function))
    found = source.count(text)
    assert found == 1, f"{function.__qualname__}: expected {text!r} once, found it {found} times"
    module = compile(source.replace(text, instead), function.__code__.co_filename, "exec")
    codes = (const for const in module.co_consts if isinstance(const, CodeType))
    return becoming(function, next(code for code in codes if code.co_name == function.__name__))


def seen():
    """The check whose assertion ends the story, as `module.function`; None: none does. The comparison
    with the full plan is no check of an invariant."""
    try:
        story()
    except AssertionError as error:
        broken = error.__cause__ if isinstance(error, InvariantBroken) else error
        trace = broken and broken.__traceback__
        while trace and trace.tb_next:
            trace = trace.tb_next
        if trace:
            module = trace.tb_frame.f_globals["__name__"].rpartition(".")[2]
            return f"{module}.{trace.tb_frame.f_code.co_name}"
    return None


_DECIDE = "    decisions = _apply_stop_order(_decide_all_nodes(observed, expanded, groups, now), observed, now)\n"
_APPLY = "self._store_node(node_id, node)\n"

FAULTS = {
    "1 the decider notes its cycles in the limits that it was given": (
        reconcile,
        _DECIDE,
        "    from cluster_reconciler.messages import ProviderLimits\n"
        "    noted = f'pass {len(expanded.shape.limits)}'\n"
        "    expanded.shape.limits[noted] = ProviderLimits()\n" + _DECIDE,
        state._check_inputs_unchanged,
    ),
    "2 the decider looks only at what has changed since it was asked before": (
        reconcile_node,
        "    record = node.record\n",
        """    memory, decision = reconcile_node.__dict__, row_of(node, desired, now)
    decision = decision.decide(node, desired, now)
    seen, at = memory.setdefault(node.record.logical_node_id, (node, now))
    if seen is not node:
        memory[node.record.logical_node_id] = (node, now)
    elif at != now:
        decision = NodeDecision(None, decision.requeue_at)
    return decision
""",
        plan._check_reason_to_wait,
    ),
    "3 the first attempts are replaced by attempts of their own, older spec": (
        steps.restart,
        "UNASSIGNED, desired))",
        "UNASSIGNED, desired if node.attempt > 3 else node.record.desired))",
        plan._check_latest_spec,
    ),
    "4 the live map of nodes is handed out, and somebody writes to it": (
        vars(SteppingCluster)["state"].fget,
        ".copied()",
        "",
        state.check_driver_is_only_writer,
    ),
    "5 folding a lease records the next operation as well, which nobody submits": (
        results._apply_outcome_by_type,
        "return _fold_lease_created(node, outcome, now, retry)",
        """return replace(
                _fold_lease_created(node, outcome, now, retry),
                pending=replace(
                    pending,
                    id=replace(pending.id, sequence=node.next_operation_sequence),
                    kind=OperationKind.START_BOOTSTRAP,
                ),
                next_operation_sequence=node.next_operation_sequence + 1,
            )""",
        change._check_operation_recorded,
    ),
    "6 each action that needs no attempt id is planned twice": (
        assign_attempt_ids,
        "numbered.append(action)",
        "numbered += [action, action]",
        plan._check_one_action_each,
    ),
    "7 an effect is submitted before its operation is recorded": (
        Driver._apply_action,
        _APPLY,
        "self._guard.verify_dispatch(self.state, action.effect)\n        " + _APPLY,
        state.check_dispatch,
    ),
    "8 nobody asks of which attempt the news is": (
        why_report_is_ignored,
        "if node.attempt != attempt",
        "if False",
        state.check_observation_is_current,
    ),
    "9 a cycle is run, instead of queued, whenever one is asked for": (
        Driver.request_cycle,
        "self._outputs.append(Tell(RunPass()))",
        "self._run_cycle()",
        Driver._run_cycle,
    ),
    "10 one failed cancel is enough to destroy the machine under a running session": (
        steps.has_stop_timed_out,
        "        and node.cancel_deadline <= now\n",
        "",
        plan._check_cleanup_order,
    ),
    "11 what is ambiguous is named by its attempt's first operation": (
        results._mark_ambiguous,
        "ambiguous_operation=pending.id",
        "ambiguous_operation=replace(pending.id, sequence=1)",
        change._check_unknown_outcome_change,
    ),
    "12 while one node's operation is out, the others of its provider wait": (
        slot_limit,
        "else DEFAULT_IN_FLIGHT",
        "else 1",
        limits.check_limits,
    ),
    "14 converged means that the generation was evaluated": (
        convergence.is_converged,
        "    if groups :=",
        ("    return observed.observed_generation == expanded.shape.generation\n    if groups :="),
        state.check_converged,
    ),
    "15 the decider remembers what it has answered, and does not answer it again": (
        reconcile,
        _DECIDE,
        "    if reconcile.__dict__.get('asked') is observed:\n"
        "        return ReconcilePlan((), expanded.shape.generation)\n"
        "    reconcile.__dict__['asked'] = observed\n" + _DECIDE,
        state._check_same_plan,
    ),
}
"""The function, a text of it, what stands there instead, and the check that alone notices."""


def switched_off(check):
    if check is Driver._run_cycle:
        return planted(check, 'assert not self.processing, "a cycle within a cycle"', "pass")
    return becoming(check, (lambda *_values, **_options: None).__code__)


def test_the_scenario_used_for_mutation_testing_breaks_no_invariant_when_no_bug_is_injected():
    assert seen() is None


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_each_injected_bug_is_detected_by_exactly_one_invariant_check(fault):
    function, text, instead, check = FAULTS[fault]
    module = check.__module__.rpartition(".")[2]
    with ExitStack() as stack:
        stack.enter_context(planted(function, text, instead))
        assert seen() == f"{module}.{check.__name__}"
        stack.enter_context(switched_off(check))
        assert seen() is None
