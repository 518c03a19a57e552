"""A small cluster with every scripted fault, whose life is drawn from a seed."""

import random
from contextlib import contextmanager
from datetime import timedelta

from msgspec.structs import replace

from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.messages import MachineGone

TICKS = (1, 10, 61, 130, 1200)
"""Seconds.  The last one is longer than every deadline and every slow call."""
MOVES = (
    *["tick"] * 4, *["fault"] * 4, *["reshape"] * 2, *["node"] * 4,
    "session_fault", "mood", "put_off", "slow",
)  # fmt: skip
CALLS = ("create", "start") * 3 + ("find", "lookup", "find_session", "accept", "cancel", "destroy")
FAULTS = {
    "refuse": lambda calls, times: calls.refuse("try later", times=times),
    "lose reply": lambda calls, times: calls.lose_reply(times=times),
    "raise": lambda calls, times: calls.fail(ConnectionError("no route"), times=times),
    "kill": lambda calls, times: calls.fail_after_effect(SystemExit("killed"), times=times),
    "throttle": lambda calls, times: calls.refuse(
        "throttled", times=times, retry_after=timedelta(seconds=90)
    ),
    "end attempt": lambda calls, times: calls.end_attempt(times=times),
    "wrong answer": lambda calls, times: calls.answer(object(), times=times, effect=True),
}
SESSION_FAULTS = {
    "never joins": lambda script, node, times: script.start(node).never_join(times=times),
    "closes": lambda script, node, times: script.start(node).close_early(times=times),
    "fails": lambda script, node, times: script.start(node).fail_later(times=times),
    "no endpoint": lambda script, node, times: script.lookup(node).not_yet(looks=times),
    "lease gone": lambda script, node, times: script.lookup(node).gone(times=times),
    "unfinished": lambda script, node, times: script.destroy(node).unfinished(times=times),
}


class Life:
    """A world, and the moves that were made in it.  Each method below `move` is one."""

    def __init__(self, seed, order="fifo", count=None):
        self.seed, self.dice = seed, random.Random(seed)
        self.moves, self.generation = [], 1
        self.aims = (None, "g-0", "g-1", "g-2")
        """The node that a fault is about; None: the first that calls."""
        probe = timedelta(seconds=self.draw(6, 20, 20))
        self.world = SteppingWorld(
            self.drawn_shape(self.draw(0, 1, 2, 3) if count is None else count),
            retry=RetryPolicy(jitter=self.draw(0.0, 0.5), endpoint_probe_interval=probe, seed=seed),
            settle_time=timedelta(seconds=self.draw(0, 0, 5, 30)),
            order=order,
        )
        self.provider, self.script = self.world.provider, self.world.provider.script

    def draw(self, *values):
        return self.dice.choice(values)

    def drawn_shape(self, count):
        role = self.draw("worker", "trainer")
        return shape(replace(group(count=count), role=role), generation=self.generation)

    def live(self, moves):
        for _ in range(moves):
            name = self.draw(*MOVES)
            self.moves.append((name, getattr(self, name)()))
            self.check()

    def tick(self):
        seconds = self.draw(*TICKS)
        self.world.run(seconds)
        return seconds

    def reshape(self):
        self.generation += 1
        count = self.draw(0, 1, 2, 3)
        self.world.cluster.update_desired(self.drawn_shape(count))
        if self.dice.random() < 0.7:
            self.world.settle()
        return count

    def put_off(self):
        """The driver goes on while the executors do nothing."""
        self.world.cluster.drive()
        self.world.cluster.advance(self.draw(*TICKS))
        for _ in range(self.draw(0, 1, 2, 3)):
            self.world.pump()
        self.world.settle()

    def calls(self):
        return getattr(self.script, self.draw(*CALLS))(self.draw(*self.aims), skip=self.draw(0, 1))

    def fault(self):
        name, times = self.draw(*FAULTS), self.draw(1, 2, 3)
        FAULTS[name](self.calls(), times)
        return name, times

    def session_fault(self):
        name, node, times = self.draw(*SESSION_FAULTS), self.draw(*self.aims), self.draw(1, 2, 3)
        SESSION_FAULTS[name](self.script, node, times)
        return name, node, times

    def slow(self):
        seconds = self.draw(5, 119, 120, 200, 1000)
        self.world.slow(self.calls(), seconds, late_reply=self.draw(False, True))
        return seconds

    def mood(self):
        self.provider.read_lag = self.provider.settle_time * self.draw(0.0, 0.5, 0.9)
        self.provider.endpoint_delay = timedelta(seconds=self.draw(0, 0, 3, 700))
        self.provider.capacity = self.draw(None, None, 0, 1, 2)

    def node(self):
        """Something happens to a node that the driver did not ask for."""
        if not (nodes := sorted(self.world.cluster.state.nodes)):
            return None
        node, event = self.draw(*nodes), self.draw("closes", "fails", "joins", "lost", "removed")
        identity = self.world.identity(node)
        match event:
            case "closes" | "fails":
                self.provider.end_session(identity, "exit code 1" if event == "fails" else None)
            case "joins":
                self.provider.join(identity)
            case _:
                if event == "removed":
                    self.provider.remove(identity)
                self.world.lose(node)
                if event == "removed":
                    self.world.cluster.observe(node, identity.attempt, MachineGone())
        self.world.settle()
        return node, event

    def check(self):
        """What no invariant of the decider says: whose lease it is, and what a ready node runs."""
        desired = self.world.wanted.nodes
        for node_id, node in self.world.cluster.state.nodes.items():
            if node.record.lease is not None:
                assert node.record.lease.lease_id == f"memory-7-{node_id}-{node.attempt}"
            if node.record.ready and node.intent == "active" and not self.world.cluster.queued:
                assert node.record.desired == desired[node_id]

    def faults_end(self):
        self.script.clear()
        self.provider.read_lag = self.provider.endpoint_delay = timedelta(0)
        self.provider.capacity = None
        self.world.close()
        for session in self.provider.world.sessions:  # Some would never join.
            self.provider.join(session.identity)


@contextmanager
def told(life):
    """Ends the life, and adds to a failure how it came about."""
    try:
        yield
    except BaseException as failure:
        failure.add_note(f"TRACE_SEED={life.seed}, moves: {life.moves}")
        raise
    finally:
        life.world.close()
