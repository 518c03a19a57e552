"""What must hold beside `SteppingWorld.check`: after every message, and whenever a world rests."""

from collections import deque

from msgspec.structs import replace

from cluster_reconciler import decider
from cluster_reconciler import messages as msg
from cluster_reconciler.actors.driver.guard import InvariantBroken
from cluster_reconciler.decider.folding.observe import refusal
from cluster_reconciler.decider.node import is_steady, row_of
from cluster_reconciler.decider.state import ATTEMPT_ID_MAX
from cluster_reconciler.messages.pools import is_pool_machine_holder
from tests.kits.driver.planning_counts import planning_of
from tests.kits.internals import attempt_count
from tests.proofs.simulation.healthy import Healthy
from tests.proofs.simulation.world import LAST_MOMENT

ACTIONS_KEPT = 60
DIFFERENCE = "a defect: the plan of what changed is not that of all"
"""How the driver's warning of a wrong plan begins."""
_ACQUIRING = (msg.CreateLease, msg.LookupEndpoint, msg.StartBootstrap)
DEPTH_MAX = 2_000
"""More messages in the mailbox mean that it grows without bound."""
MESSAGES_MAX = 200_000
"""More messages in one life mean that the driver spins."""


class Oracle:
    """Judges one world. `plans_alone`: only whether each cycle's plan is that of all nodes, which
    costs a fraction of the other checks."""

    def __init__(self, world, *, plans_alone=False):
        self._world, self._plans_alone = world, plans_alone
        self._actions = deque(maxlen=ACTIONS_KEPT)
        self._before = {}
        """The nodes before the message that is being handled."""
        self._healthy = Healthy(world)
        world.cluster.after_message = self._handled

    def check(self):
        """Raises AssertionError when something does not hold at rest."""
        if self._plans_alone:
            return
        self._at_rest()
        self._world.addresses.at_rest()
        state, desired = self._world.cluster.state, self._world.wanted.nodes
        for action in self._actions:
            assert decider.transitions.why_action_is_stale(state, action), (
                f"would fit again: {action}"
            )
        if state.next_attempt_id >= ATTEMPT_ID_MAX:
            for spec in desired.values():
                assert decider.transitions.why_action_is_stale(
                    state, decider.Insert(state.next_attempt_id, spec)
                ), "has no id"
        for node_id, node in state.nodes.items():
            self._table_and_guard_agree(node, desired.get(node_id))
            _what_does_not_fit_is_refused(state, node, desired.get(node_id))
            self._what_is_refused_changes_nothing(node)

    def restarted(self):
        """Another process has taken over."""
        self._actions.clear()
        self._before = self._world.cluster.state.nodes
        self._world.check_machines()

    def _handled(self, message):
        """In the driver's step, out of which only an InvariantBroken gets."""
        world, cluster = self._world, self._world.cluster
        if isinstance(message, msg.Drain):
            world.drained = True
        elif isinstance(message, msg.DeadlineDue) and message.judged:
            world.wake_lost = False  # Nothing overdue is left.
        if cluster.handled > MESSAGES_MAX:
            raise InvariantBroken(f"the driver spins: {MESSAGES_MAX} messages in one life")
        if self._plans_alone:
            if planning_of(cluster).differences:
                told = (e.text for e in cluster.events if e.text.startswith(DIFFERENCE))
                raise InvariantBroken(next(told, DIFFERENCE))
            return
        if cluster.depth > DEPTH_MAX:
            raise InvariantBroken(f"{cluster.depth} messages wait in the mailbox")
        try:
            world.check_machines()
        except AssertionError as error:
            raise InvariantBroken(str(error)) from error
        self._judge(message)

    def _judge(self, message):
        world, cluster = self._world, self._world.cluster
        nodes = cluster.state.nodes
        if isinstance(message, msg.OrderNodes | msg.UpdateDesired | msg.Drain):
            world.changes.handled(message)
        if isinstance(message, msg.RunPass) and cluster.plan is not None:
            self._actions.extend(cluster.plan.actions)
            self._healthy.planned(cluster.plan, self._before)
            world.addresses.planned(cluster.plan, self._before)
            world.changes.planned(cluster.plan, self._before)
            if world.drained:
                _nothing_is_acquired(cluster.plan)
        elif isinstance(message, msg.NodeObserved):
            self._only_its_own_attempt(message.node, message.attempt, nodes)
        elif isinstance(message, msg.ExecutorResult):
            self._only_its_own_attempt(message.node, message.operation.attempt, nodes)
        self._before = nodes

    def _only_its_own_attempt(self, node_id, attempt, nodes):
        self._healthy.took_in(node_id)
        before = self._before.get(node_id)
        if before is not None and before.attempt != attempt and nodes.get(node_id) is not before:
            text = f"{node_id}: news of attempt {attempt} changed attempt {before.attempt}"
            raise InvariantBroken(text)

    def _at_rest(self):
        world, cluster = self._world, self._world.cluster
        nodes, now = cluster.state.nodes, cluster.now
        # Without its timer a driver waits for the safety tick; at the end of time it never rests.
        excused = world.wake_lost or now >= LAST_MOMENT
        shown = {node.node for node in cluster.status().nodes}
        gone = (n for n, node in nodes.items() if node.record.stage is msg.NodeStage.DESTROYED)
        shown |= {name for name in gone if is_pool_machine_holder(nodes[name].record.desired)}
        assert shown >= set(nodes), f"status shows only {sorted(shown)}"
        wanted = cluster.desired.groups
        assert not (world.drained and wanted), f"drained, and {wanted} are desired"
        assert cluster.depth == 0, f"{cluster.depth} messages are left in the mailbox at rest"
        due = cluster.requeue_at
        assert due is None or due > now or excused, f"the plan wants a cycle at {due}, now is {now}"
        left = decider.reconcile(cluster.state, world.wanted, now).actions
        assert not left or excused, f"at rest until the next tick, and there is to do: {left}"
        for node_id, node in nodes.items():
            if node.pending is None or world.wake_lost or node.pending.deadline > LAST_MOMENT:
                continue
            wake, deadline = cluster.wake_at, node.pending.deadline
            assert wake is not None and wake <= deadline, (
                f"{node_id} waits for {node.pending.id} until {deadline}, and nobody would notice: "
                f"the next wake-up is at {wake}"
            )
        kept, alive = attempt_count(world.executors), len(nodes) + len(world.executors.running)
        assert kept <= alive, f"the executors remember {kept} attempts, {alive} may have a future"

    def _table_and_guard_agree(self, node, wanted):
        now = self._world.now
        by_table = row_of(node, wanted, now).decide(node, wanted, now)
        decided = decider.reconcile_node(node, wanted, now)
        assert decided == by_table, f"the guard says {decided}, the table {by_table}, of {node}"
        if wanted is not None and is_steady(node, wanted):
            assert (decided.action, decided.requeue_at) == (None, None), f"{node}: {decided}"

    def _what_is_refused_changes_nothing(self, node):
        now, retry, session = self._world.now, self._world.policies[-1], node.active_bootstrap
        unknown = msg.OperationId(node.attempt, node.next_operation_sequence)
        news = [msg.OperationFailed(unknown, msg.EffectError("of no operation"))]
        if session is not None:
            news.append(msg.BootstrapObserved(session, msg.BootstrapStage.CREATED))
            news.append(msg.BootstrapObserved(session + 1, msg.BootstrapStage.CONVERGED))
            if node.intent is msg.NodeIntent.DELETING:
                news.append(msg.BootstrapFailed(session, "while it is being deleted"))
        for observation in news:
            refused = refusal(node, observation)
            assert refused is not None, f"not refused by {node}: {observation}"
            assert decider.observe(node, observation, now, retry) is node, refused
        if session is not None and node.record.failed_at is None:
            # A host may hand over a node whose session is known by its id alone.
            bare = replace(node, record=replace(node.record, bootstrap=None))
            ready = msg.BootstrapObserved(session, msg.BootstrapStage.SSH_READY)
            facts = decider.observe(bare, ready, now, retry).record.bootstrap
            assert (facts.session_id, facts.last_stage) == (session, ready.stage), facts


def _what_does_not_fit_is_refused(state, node, wanted):
    node_id, attempt = node.record.logical_node_id, node.attempt
    if node.record.stage is msg.NodeStage.DESTROYED:
        return
    wrong = [decider.Reap(node_id, attempt)]
    if wanted is not None:
        wrong.append(decider.Restart(node_id, attempt, state.next_attempt_id, wanted))
    for action in wrong:
        assert decider.transitions.why_action_is_stale(state, action) is not None, (
            f"must not fit: {action}"
        )


def _nothing_is_acquired(plan):
    for action in plan.actions:
        command = action.effect.command if isinstance(action, decider.Dispatch) else None
        acquires = isinstance(command, _ACQUIRING) and not msg.is_adopt_only(command)
        if acquires or isinstance(action, decider.Insert | decider.Restart):
            raise InvariantBroken(f"planned after the drain: {action}")
