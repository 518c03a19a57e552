"""The driver as a state machine of Hypothesis."""

from datetime import timedelta

from hypothesis import HealthCheck, settings, stateful
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, rule

from cluster_reconciler import messages as msg
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.decider import RetryPolicy
from tests.kits.decider.decider_words import group, shape
from tests.kits.driver.planning_counts import Compared, compared_by, planning_of
from tests.kits.internals import attempt_count
from tests.proofs.common import stays_silent

NODES = st.sampled_from(("a-0", "a-1", "a-2", "b-0"))
CALLS = st.sampled_from(
    ["create", "find", "lookup", "start", "find_session", "accept", "cancel", "destroy"]
)
HOME_WITHIN = 1_500.0
"""Seconds until a world without faults has converged: an operation or wait that is under way, a
cleanup in its longest backoff, and a whole life after that."""
UNKNOWN_SESSION = 999


def seconds(number):
    return timedelta(seconds=number)


POLICY = RetryPolicy(
    initial_delay=seconds(1),
    max_delay=seconds(20),
    jitter=0.5,
    operation_timeout=seconds(30),
    endpoint_probe_interval=seconds(2),
    endpoint_timeout=seconds(60),
    join_timeout=seconds(60),
    cancel_timeout=seconds(40),
    stable_after=seconds(30),
    seed=5,
)

FAULTS = {
    "refused": lambda calls, n: calls.refuse("sold out", times=n),
    "refused, come later": lambda calls, n: calls.refuse("busy", times=n, retry_after=seconds(50)),
    "ambiguous": lambda calls, n: calls.refuse("?", times=n, disposition=msg.Disposition.AMBIGUOUS),
    "refused for good": lambda calls, n: calls.end_attempt(times=n),
    "fails before the effect": lambda calls, n: calls.fail(TimeoutError("no route"), times=n),
    "the reply is lost": lambda calls, n: calls.lose_reply(times=n),
    "the executor dies before": lambda calls, n: calls.fail(SystemExit("killed"), times=n),
    "the executor dies after": lambda calls, n: calls.fail_after_effect(SystemExit("killed")),
    "a wrong value": lambda calls, n: calls.answer("nonsense", times=n),
    "a wrong value, and done": lambda calls, n: calls.answer("nonsense", times=n, effect=True),
}
SPECIAL = {
    "no endpoint yet": lambda script, node: script.lookup(node).not_yet(looks=3),
    "the session never joins": lambda script, node: script.start(node).never_join(),
    "the session closes early": lambda script, node: script.start(node).close_early(),
    "the session fails later": lambda script, node: script.start(node).fail_later(),
    "the destroy is unfinished": lambda script, node: script.destroy(node).unfinished(times=2),
}
MACHINE = {
    "join": lambda provider, identity: provider.join(identity),
    "close": lambda provider, identity: provider.end_session(identity),
    "fail": lambda provider, identity: provider.end_session(identity, "a check failed"),
    "lose": lambda provider, identity: provider.lose(identity, "preempted"),
    "remove": lambda provider, identity: provider.remove(identity),
}
STALE = {
    "a loss": msg.NodeLost("stale"),
    "a closure": msg.BootstrapClosed(UNKNOWN_SESSION),
    "a stage": msg.BootstrapObserved(UNKNOWN_SESSION, msg.BootstrapStage.CANCELLED),
    "a result": None,
}


class Cluster(stateful.RuleBasedStateMachine):
    compared = Compared()
    """Plans compared with the full ones, in all examples."""
    world = None

    @initialize(count=st.integers(1, 3), limit=st.sampled_from((1, 2, 64)))
    def begin(self, count, limit):
        self.generation, self.limit = 1, limit
        self.world = SteppingWorld(self._shape(count, 1, "x"), retry=POLICY, settle_time=seconds(5))

    def _shape(self, first, second, command):
        groups = (group("a", first, command=command), group("b", second))
        return shape(*groups, generation=self.generation, limits={"memory": self.limit})

    @rule(messages=st.integers(1, 8))
    def the_driver_handles(self, messages):
        for _ in range(messages):
            self.world.cluster.step()

    @rule(messages=st.integers(1, 4))
    def executors_handle(self, messages):
        for _ in range(messages):
            self.world.pump()

    @rule()
    def settle(self):
        self.world.settle()

    @rule(seconds=st.sampled_from((0.5, 2, 7, 31, 61)))
    def time_goes(self, seconds):
        self.world.run(seconds)

    @rule(seconds=st.sampled_from((5, 31, 100)))
    def time_goes_for_the_driver_alone(self, seconds):
        self.world.cluster.advance(seconds)

    @rule(first=st.integers(0, 3), second=st.integers(0, 1), command=st.sampled_from("xy"))
    def desire(self, first, second, command):
        self.generation += 1
        self.world.cluster.update_desired(self._shape(first, second, command))

    @rule(limit=st.sampled_from((1, 2, 64)))
    def change_limit_with_the_next_shape(self, limit):
        self.limit = limit

    @rule(call=CALLS, node=NODES, fault=st.sampled_from(sorted(FAULTS)), times=st.integers(1, 3))
    def calls_go_wrong(self, call, node, fault, times):
        FAULTS[fault](getattr(self.world.provider.script, call)(node), times)

    @rule(node=NODES, fault=st.sampled_from(sorted(SPECIAL)))
    def a_special_call_goes_wrong(self, node, fault):
        SPECIAL[fault](self.world.provider.script, node)

    @rule(call=CALLS, node=NODES, seconds=st.sampled_from((4, 40)), late=st.booleans())
    def a_call_is_slow(self, call, node, seconds, late):
        calls = getattr(self.world.provider.script, call)
        self.world.slow(calls(node), seconds, late_reply=late)

    @rule(lag=st.sampled_from((0, 2, 5)), delay=st.sampled_from((0, 3, 70)), joins=st.booleans())
    def the_provider_is_slow(self, lag, delay, joins):
        provider = self.world.provider
        provider.read_lag, provider.endpoint_delay = seconds(lag), seconds(delay)
        provider.auto_join = joins

    @rule(capacity=st.sampled_from((0, 1, 2, None)))
    def machines_are_scarce(self, capacity):
        self.world.provider.capacity = capacity

    @rule(at=st.integers(0, 7), end=st.sampled_from(("join", "close", "fail", "lose", "remove")))
    def something_happens_to_a_machine(self, at, end):
        provider = self.world.provider
        machines = provider.world.leases
        if machines:
            MACHINE[end](provider, machines[at % len(machines)].identity)

    @rule(node=NODES, attempt=st.integers(1, 9), what=st.sampled_from(sorted(STALE)))
    def something_stale_is_told(self, node, attempt, what):
        message = msg.NodeObserved(node, attempt, STALE[what])
        if what == "a result":
            operation = msg.OperationId(attempt, 1_000)
            message = msg.ExecutorResult(node, operation, outcome=msg.BootstrapCancelled())
        self.world.cluster.tell(message)

    @invariant()
    def all_is_known(self):
        if self.world:
            self.world.check()

    def teardown(self):
        if self.world:
            try:
                self._stop_faults_and_converge()
                Cluster.compared += compared_by(planning_of(self.world.cluster))
            finally:
                self.world.close()

    def _stop_faults_and_converge(self):
        world, provider = self.world, self.world.provider
        provider.script.clear()
        provider.read_lag = provider.endpoint_delay = timedelta(0)
        provider.auto_join, provider.capacity = True, None
        world.run_until(self._is_home, within=HOME_WITHIN)
        stays_silent(world, 3_600)
        self.desire(0, 0, "x")
        world.run_until(self._is_home, within=HOME_WITHIN)
        assert (provider.world.size, attempt_count(world.executors)) == (0, 0)

    def _is_home(self):
        """Converged in truth. The swarm and the listings tell of each machine that is missing, and
        sessions join."""
        world = self.world
        for node_id, node in world.cluster.state.nodes.items():
            identity = world.identity(node_id)
            if node.record.ready and identity not in world.live:
                world.lose(node_id, "missing from the listings")
            elif node.record.lease is not None and not node.record.ready:
                world.provider.join(identity)
        world.settle()
        known = {world.identity(node_id) for node_id in world.cluster.state.nodes}
        return world.cluster.converged and known == world.live


def run_examples(examples, **more):
    chosen = settings(
        max_examples=examples,
        stateful_step_count=40,
        deadline=None,
        database=None,
        suppress_health_check=list(HealthCheck),
        print_blob=True,
        **more,
    )
    stateful.run_state_machine_as_test(Cluster, settings=chosen)
