"""A simulated provider whose commands end by themselves, and which tells the laws what happens."""

from collections import Counter
from functools import partial

from cluster_reconciler import messages as msg
from cluster_reconciler.executors.provider import MachineSpoiled, ProviderError
from cluster_reconciler.executors.providers.memory_world import CallKind, MemoryLives
from cluster_reconciler.messages.money import IS_FREE
from tests.proofs.simulation import faults
from tests.proofs.simulation.provider import FaultyScript, SimulatedProvider

_LIES = (*faults.ANOTHERS, "lie", "gone", "lost meanwhile, gone")
"""No law about what runs on a machine can hold if its provider denies that the machine exists."""
_ENDING = faults.CALL_FAULTS[CallKind.FIND_BOOTSTRAP]
CALL_FAULTS = {
    **{
        kind: tuple(what for what in every if what not in _LIES and "closes" not in what)
        for kind, every in faults.CALL_FAULTS.items()
    },
    CallKind.STOP_COMMAND: (*_ENDING, "fails for long", *("exits meanwhile",) * 3),
    CallKind.FETCH_OUTPUTS: (*_ENDING, "fails for long", *("goes on",) * 4, "stalls", "given up"),
}
FOR_LONG = {"fails for long": 900.0, "stalls": 2.0}
"""Seconds for which all such calls of the attempt go the same way."""
FLAWS = {"spoiled": MachineSpoiled, "stuck": ProviderError}
"""What the removal of a place raises for as long as its machine exists."""

ENDS = {
    "succeeds at once": (0.0, msg.EndCause.EXIT, 0),
    "fails at once": (0.0, msg.EndCause.EXIT, 1),
    "fails soon": (1.0, msg.EndCause.EXIT, 1),
    "fails later": (8.0, msg.EndCause.EXIT, 137),
    "runs long": (200.0, msg.EndCause.EXIT, 0),
    "time limit": (5.0, msg.EndCause.TIME_LIMIT, None),
    "check fails": (1.0, msg.EndCause.CHECK, None),
    "machine reboots": (2.0, msg.EndCause.LOST, None),
    "orphaned": (3.0, msg.EndCause.ORPHANED, None),
}
"""What a life can do instead of succeeding after a few seconds, or of serving for ever."""


class WatchedLives(MemoryLives):
    def __init__(self, now, machines, world):
        super().__init__(now, machines)
        self._simulated = world

    def start(self, session, context):
        before = self._latest.get(context.identity)
        runs = super().start(session, context)
        if (life := self._latest.get(context.identity)) is not before:
            self._simulated.laws.began(life)
            if end := self._simulated.end_of(life):
                self._simulated.after(end[0], partial(self._end_by_itself, life, *end[1:]))
        return runs

    def _end_by_itself(self, life, cause, code):
        if self._latest.get(life.identity) is life:
            self.end(life.identity, cause, f"ended: {cause} {code}", code)

    def _record_end(self, identity, cause, reason, code):
        has_ended = super()._record_end(identity, cause, reason, code)
        if has_ended:
            self._simulated.laws.ended(self._latest[identity])
        return has_ended


class JobsProvider(SimulatedProvider):
    def __init__(self, draw, now, world):
        super().__init__(draw, now, world)
        self._simulated, self._flaws = world, {}
        self._laws, self._is_shared = world.laws, world.life.seed % 2 == 0
        self.world.enter = partial(self._enter, right=self.world.enter)
        self.script = JobsScript(world, self)
        self.lives = WatchedLives(now, self.world, world)

    def remove(self, identity):
        for one in {identity, *self.users_of(identity)}:
            self._laws.vanished(one)
            if one != identity:  # Only a listing tells of it.
                self._simulated.swarm.members.pop(one, None)
        return super().remove(identity)

    def users_of(self, identity):
        """Its machine's own attempt, and the task that has its place there."""
        machines = {one.machine or one.facts.lease_id for one in self.world.leases_of(identity)}
        leases = self.world.leases
        return [one.identity for one in leases if (one.machine or one.facts.lease_id) in machines]

    def _enter(self, task, place, right):
        """As on a real machine, the second task is refused.  The laws ask how it came there."""
        there = [one.identity for one in self.world.leases if one.machine == place.lease_id]
        if task not in there:
            self._laws.enters(task, there)
            world = self._simulated
            name, rate = (
                world._name("place", task.node, task.attempt),
                2 * world.life.rates["fates"],
            )
            self._flaws[task] = world.faults.decide(name, "place", rate, tuple(FLAWS))
        if there and task not in there:
            raise ProviderError("another task has its files there", msg.Disposition.ATTEMPT_ENDING)
        right(task, place)

    def _create_machine(self, identity, spec):
        created = super()._create_machine(identity, spec)
        self._laws.created(identity, spec)
        if self._is_shared:
            created.lease.provider_metadata[IS_FREE] = "true"
        return created

    def _simulate_call(self, kind, identity, argument, effect):
        def watched():
            if kind is CallKind.DESTROY_LEASE and identity in self.world.live:
                if flaw := self._flaws.get(identity):
                    raise FLAWS[flaw](flaw)
                if self.world.leases_of(identity)[0].machine is None:
                    for task in set(self.users_of(identity)) - {identity}:
                        self._laws.goes_along(task, identity)
                self._laws.destroyed(identity)
            answer = effect()
            if kind is CallKind.FETCH_OUTPUTS:
                for one in self.users_of(identity):  # They have one folder.
                    self._laws.fetched(one)
            return answer

        return super()._simulate_call(kind, identity, argument, watched)


class JobsScript(FaultyScript):
    def __init__(self, world, provider):
        super().__init__(world, provider)
        self._sent = Counter()

    def _play(self, what, call, effect):
        match what:
            case "exits meanwhile":
                self._provider.exit(call.identity)
                return effect()
            case "fails for long":
                return super()._play("refused", call, effect)
            case "goes on" | "stalls":
                self._sent[call.identity] += what == "goes on"
                return msg.Fetching(self._sent[call.identity])
            case "given up":
                return msg.NotFetched("its host does not answer")
        return super()._play(what, call, effect)
