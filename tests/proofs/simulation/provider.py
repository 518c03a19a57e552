"""A memory provider whose calls go wrong as the world's `faults` decide."""

from datetime import timedelta

from msgspec.structs import replace

from cluster_reconciler import messages as msg
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.executors.providers.memory_script import Fate, Script
from cluster_reconciler.executors.providers.memory_world import CallKind
from tests.proofs.simulation.machines import TALKS

PAUSES = (5.0, 31.0, 121.0, 400.0)
"""Seconds that a slow call takes."""
RETRY_AFTER = 90.0
GARBAGE = (
    1.7, "yes", ["a", "list"], {"lease": None}, msg.LeaseFacts("p0", "\ud800"), msg.LeaseCreated(17),
)  # fmt: skip
ERRORS = {
    "refused": lambda: ProviderError("try later"),
    "never works": lambda: ProviderError("try later"),
    "refused for a while": lambda: ProviderError("try much later", retry_after=RETRY_AFTER),
    "token refused": lambda: ProviderError(
        "the token belongs to a terminated instance", msg.Disposition.ATTEMPT_ENDING
    ),
    "connection failed": lambda: ConnectionError("no route to the provider"),
    "executor dies before": lambda: SystemExit("executor dies before"),
}
"""Raised before the call has an effect."""
LATE_ERRORS = {
    "token refused, made": ERRORS["token refused"],
    "executor dies after": lambda: SystemExit("executor dies after"),
    "reply lost": lambda: TimeoutError("reply lost"),
}
"""Raised after it."""
ANSWERS = {"not yet": msg.EndpointLookup(), "gone": msg.LeaseAbsent()}
ANSWERS |= {"unfinished": False, "empty": ()}
"""Answered without an effect."""


class SimulatedProvider(MemoryProvider):
    def __init__(self, draw, now, world):
        super().__init__(draw.kind, now=now, settle_time=draw.settle_time, history_max=1_000)
        self.script = FaultyScript(world, self)
        self._contexts = world.contexts
        self.read_lag = timedelta(seconds=draw.settle_time * draw.lag)
        self.endpoint_delay = timedelta(seconds=draw.endpoint_delay)
        self.idempotent, self.capacity = draw.idempotent, draw.capacity
        self.listed = ()
        """The latest answer to a listing, which a late one repeats."""

    def list_leases(self, run_id):
        self.listed = super().list_leases(run_id)
        return self.listed

    def start_bootstrap(self, session, context):
        self._contexts[context.identity.node].append(context)
        super().start_bootstrap(session, context)
        talk, self.script.talk = self.script.talk, None
        if talk is not None:
            talk(context)


def _of_another_run(lease):
    identity = replace(lease.identity, run_id=lease.identity.run_id + 1)
    return replace(lease, identity=identity)


class FaultyScript(Script):
    """Asks the world about each call."""

    def __init__(self, world, provider):
        super().__init__()
        self._world, self._provider = world, provider
        self.talk = None
        """What the session that is being started says before its start has answered."""

    def awaits(self, kind, identity):
        return kind is CallKind.LOOKUP_ENDPOINT and self._world.endpoint_is_late(identity)

    def fate_of(self, call):
        fate = self._world.session_fate(call, self._provider)
        self.talk = TALKS.get(fate)
        return (Fate.JOINS if fate is None else Fate.NEVER_JOINS), ""

    def fault_of(self, call):
        what = self._world.call_fault(call, self._provider)
        return None if what is None else lambda call, effect: self._play(what, call, effect)

    def _play(self, what, call, effect):
        world = self._world
        if what in ERRORS:
            error = ERRORS[what]()
            raise error
        if what in LATE_ERRORS:
            effect()
            error = LATE_ERRORS[what]()
            raise error
        if what in ANSWERS:
            if what == "gone":
                world.told_lost.add(call.identity)
            return ANSWERS[what]
        match what:
            case "effect late":
                world.late_effect(self._provider, effect)
                raise TimeoutError(what)
            case "slow" | "slow reply" | "slow, then lost":
                return self._slow(what, call, effect)
            case "garbage" | "garbage, done":
                if what == "garbage, done":
                    effect()
                return GARBAGE[world.drawn(call, "garbage", len(GARBAGE))]
            case "unfinished, done":
                effect()
                return False
            case "lie":
                if call.identity in world.live:
                    world.excused.add(call.identity)
                return True
            case "closes meanwhile" | "fails meanwhile":
                failure = "exit code 1" if what == "fails meanwhile" else None
                self._provider.end_session(call.identity, failure)
            case "another's machine" | "another's machine, made":
                return self._name_another(what, call, effect)
            case "half":
                return effect()[1::2]
            case "late":
                return self._provider.listed
            case "another run's":
                return tuple(_of_another_run(lease) for lease in effect())
            case _:
                assert what.startswith("lost meanwhile"), f"no such fault: {what}"
                world.swarm.lost(call.identity, "it was reclaimed")
                if what == "lost meanwhile, refused":
                    raise ProviderError("try later")
                if what == "lost meanwhile, gone":
                    return msg.LeaseAbsent()
        return effect()

    def _name_another(self, what, call, effect):
        """Answer with the machine that another node has, if there is one."""
        other = self._world.held_by_another(self._provider, call.identity)
        if other is None:
            return effect()
        if what == "another's machine, made":
            effect()
        # What this attempt has made, or makes late, only the listings show from now on.
        self._world.excused.add(call.identity)
        return msg.LeaseCreated(other.facts, other.endpoint)

    def _slow(self, what, call, effect):
        seconds = PAUSES[self._world.drawn(call, "pause", len(PAUSES))]
        if what == "slow":
            self._world.pause(seconds)
            return effect()
        answer = effect()
        self._world.pause(seconds)
        if what == "slow, then lost":
            raise TimeoutError(what)
        return answer
