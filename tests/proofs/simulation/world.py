"""The world of one life: the real driver and executors, and around them what goes wrong."""

from collections import Counter, defaultdict
from datetime import timedelta
from functools import partial

from cluster_reconciler.actors.system.clock import END_OF_TIME
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.memory_world import CallKind
from cluster_reconciler.messages import (
    AttemptIdentity,
    EffectError,
    ExecutorResult,
    NodeLost,
    NodeMissing,
    NodeObserved,
    kind_of,
)
from tests.kits.internals import drop_wake_timer
from tests.proofs.common import lease_check
from tests.proofs.simulation import faults
from tests.proofs.simulation.addresses import Addresses
from tests.proofs.simulation.changes import Changes
from tests.proofs.simulation.machines import Swarm, live_out
from tests.proofs.simulation.offers import RUN, made_nothing, spoilt
from tests.proofs.simulation.provider import SimulatedProvider

LAST_MOMENT = END_OF_TIME - timedelta(seconds=1)
"""No life goes beyond. At the end of time every wait is over at once, so the driver would spin."""
LATE = (1.0, 45.0, 300.0)
"""Seconds by which a message is late."""
LATE_EFFECT_SHARE = 0.09
"""The part of the settle time after which a late effect comes. With the largest read lag it is still
visible before the settle time is over, as a provider promises."""


class SimulatedWorld(SteppingWorld):
    call_faults, provider_type = faults.CALL_FAULTS, SimulatedProvider
    acts = None
    """The function of each kind of move; None: those of `acts`."""

    def __init__(self, life, keep=None, *, plans_alone=False):
        """`keep`: only faults of these names. `plans_alone`: only plans are checked."""
        self.life, self._plans_alone = life, plans_alone
        self.chance = faults.Chance(life.seed)
        self.faults = faults.Faults(self.chance, keep)
        self.policies = [life.retry]
        """Every policy that was in force."""
        self.dispatched = []
        """Node and kind of every effect that the driver has submitted."""
        self.contexts = defaultdict(list)
        """Of every session that each node started, the latest last."""
        self.dooms = []
        """Which of the busy executors die next."""
        self.told_lost = set()
        """Attempts of which somebody who can know has said that they have ended. A listing cannot."""
        self.wake_lost = False
        """A timer was lost, and no cycle has set another one since."""
        self.drained = False
        self.provider_of = {}
        self._attempts = defaultdict(dict)
        self._numbers = Counter()
        self._commands = {}
        self.addresses = Addresses(self)
        self.changes = Changes(self)
        self._options = {
            (draw.kind, kind): tuple(what for what in every if self._can_be(what, draw))
            for draw in life.providers
            for kind, every in self.call_faults.items()
        }
        super().__init__(
            life.shape,
            retry=life.retry,
            start=life.start,
            providers=lambda now: [self.provider_type(draw, now, self) for draw in life.providers],
            safety_tick=life.safety_tick,
            order="lifo" if self.chance.hit("lifo", 300) else "fifo",
            first_attempt=life.first_attempt,
        )
        if plans_alone:
            self.cluster._driver._guard = None
        self.swarm = Swarm(self, life.grace)
        self.checks = []
        """The runtime's own check of each provider's listings."""
        self._misread = None
        """What is wrong with the present listing, whatever else may be."""
        self.denied_until = {}
        """Until when each provider knows no machine that it is asked for."""
        for provider in self.providers:
            provider.joined = self.swarm.joined
            self._list_now_and_then(provider)
        if life.slow_calls:
            self.may_pause()

    def _can_be(self, what, draw):
        if what.startswith("slow"):
            return self.life.slow_calls
        return what != "never works" and (what != "effect late" or draw.settle_time > 0)

    def _list_now_and_then(self, provider):
        def ask():
            check.check_once()
            if self.now < END_OF_TIME:
                self.after(self.life.lease_check, ask)

        def is_alive(identity):
            return self.life.in_swarm and identity in self.swarm.members

        check = lease_check(self, provider, self.life.lease_check, is_alive, self._unlisted)
        self.checks.append(check)
        self.after(self.life.lease_check, ask)

    def list_wrongly(self, number, what):
        self._misread = what
        self.checks[number].check_once()
        self._misread = None

    # -- time -------------------------------------------------------------------------------------

    def run(self, seconds):
        super().run(self.at_most(seconds))

    def sleep(self, seconds):
        super().sleep(self.at_most(seconds))

    def at_most(self, seconds):
        """So long, or until the last moment."""
        wait = seconds if isinstance(seconds, timedelta) else timedelta(seconds=seconds)
        return max(timedelta(0), min(wait, LAST_MOMENT - self.now))

    def check(self):
        if not self._plans_alone:
            super().check()

    def can_pause(self):
        return super().can_pause() and self.faults.may(self.life.rates["calls"])

    def pump(self):
        if self.dooms and self.kill_executor(self.dooms[0]):
            self.dooms.pop(0)
        return super().pump()

    def take_turns(self, count):
        """So many times one message of the driver, and one of an executor."""
        for _ in range(count):
            if self.cluster.depth:
                self.cluster.step()
            self.pump()

    def round(self):
        if self.cluster.depth == 0 and self._spawner.queued == 0:
            return False
        if not self.life.takes_turns:
            return super().round()
        pumped, turn, went_on = False, 0, True
        while went_on or self.cluster.depth:
            turn += 1
            if self.cluster.depth:
                steps = self.chance.below(f"turn/{self.now}/{turn}", 4)
                for _ in range(min(steps, self.cluster.depth)):
                    self.cluster.step()
            went_on = self.pump()
            pumped = pumped or went_on
        return pumped

    def lose_wake(self):
        self.wake_lost = drop_wake_timer(self.cluster) or self.wake_lost

    # -- calls ------------------------------------------------------------------------------------

    def _name(self, kind, node, attempt, *more):
        """Attempts are counted by node, since their ids depend on all other nodes."""
        attempts = self._attempts[node]
        number = attempts.setdefault(attempt, len(attempts) + 1)
        return ":".join(map(str, (kind, node, number, *more)))

    def _next_name(self, kind, node, attempt):
        name = self._name(kind, node, attempt)
        self._numbers[name] += 1
        return f"{name}:{self._numbers[name]}"

    def call_fault(self, call, provider):
        """What goes wrong with this call, if anything."""
        identity, decide, rates = call.identity, self.faults.decide, self.life.rates
        options = self._options[provider.kind, call.kind]
        if identity is not None:
            self.provider_of[identity] = provider
        if not self.faults.on:
            return None
        if call.kind is CallKind.LOOKUP_ENDPOINT and self._denies(provider):
            return "gone"
        if identity is None and self._misread is not None:
            self.faults.counts[f"{call.kind}: {self._misread}"] += 1
            return self._misread
        if identity is None:
            self._numbers[provider.kind] += 1
            name = f"list_leases:{provider.kind}:{self._numbers[provider.kind]}"
            return decide(name, call.kind, rates["listings"], options)
        name = self._next_name(call.kind, identity.node, identity.attempt)
        if call.kind is CallKind.CANCEL_BOOTSTRAP:
            stuck = name.rpartition(":")[0]
            if stuck in self.faults.fired:
                return "never works"
            if decide(stuck, call.kind, rates["calls"] // 3, ("never works",)):
                return "never works"
        return decide(name, call.kind, rates["calls"], options)

    def _denies(self, provider):
        until = self.denied_until.get(provider.kind)
        return until is not None and self.now < until

    def session_fate(self, call, provider):
        """What becomes of the session that this call starts; None: it joins."""
        name = self._next_name("session", call.identity.node, call.identity.attempt)
        fate = self.faults.decide(name, "session", self.life.rates["fates"], faults.FATES)
        if fate is not None:
            live_out(self, provider, call.identity, fate)
        return fate

    def endpoint_is_late(self, identity):
        """Whether the create of this lease does not tell its endpoint."""
        return self.chance.hit(self._name("endpoint late", identity.node, identity.attempt), 300)

    def host(self, node, attempt):
        """Half of the restarts of a node change its address."""
        return f"{node}.rack{self.chance.below(self._name('host', node, attempt), 2)}"

    def drawn(self, call, what, end):
        node, attempt = call.identity.node, call.identity.attempt
        return self.chance.below(self._name(f"{what}:{call.kind}", node, attempt, call.number), end)

    def late_effect(self, provider, effect):
        """The effect comes after the call has ended."""

        def come():
            try:
                effect()
            except ProviderError:
                self._numbers["late effect refused"] += 1

        self.after(provider.settle_time.total_seconds() * LATE_EFFECT_SHARE, come)

    def held_by_another(self, provider, identity):
        """A machine of this provider that another node knows as its own; None: there is none."""
        nodes = self.cluster.state.nodes
        for node_id in sorted(nodes.keys() - {identity.node}):
            lease = nodes[node_id].record.lease
            if lease is not None and (found := provider.world.lease(lease.lease_id)) is not None:
                return found
        return None

    def machine(self, lease_id):
        """Whose machine has this id; None: there is none."""
        leases = (provider.world.lease(lease_id) for provider in self.providers)
        return next((lease.identity for lease in leases if lease is not None), None)

    # -- messages ---------------------------------------------------------------------------------

    def submit(self, effect):
        self.dispatched.append((effect.node, kind_of(effect.command)))
        self._commands[effect.operation] = effect.command
        name = self._name("submit", effect.node, *_numbers(effect.operation))
        rate = self.life.rates["submissions"]
        what = self.faults.decide(name, "submission", rate, faults.SUBMISSIONS)
        if what == "refused":
            raise RuntimeError("the queue is full")
        if what == "answered at once":
            return ExecutorResult(effect.node, effect.operation, error=EffectError("not taken"))
        return super().submit(effect)

    def deliver(self, message):
        if isinstance(message, NodeObserved):
            self.observed(message)
            return
        message = self.addresses.with_host(message)
        name = self._name("result", message.node, *_numbers(message.operation))
        command = self._commands.get(message.operation)
        node = self.cluster.state.nodes.get(message.node)
        # An earlier operation may have made something, of which this one's failure says nothing.
        unknown = node is not None and node.retry.ambiguous_operation is not None
        options = faults.REPLIES
        if not unknown and made_nothing(message, command):
            options += faults.ABSENT
        what = self.faults.decide(name, "result", self.life.rates["replies"], options)
        self._deliver(name, what, message, partial(spoilt, message, command, what))

    def news(self, identity, observation):
        """The swarm says this of an attempt."""
        self.observed(NodeObserved(identity.node, identity.attempt, observation))

    def _unlisted(self, identity, reason):
        """The check of the listings says that the machine is missing."""
        self._pass_on(NodeObserved(identity.node, identity.attempt, NodeMissing(reason)))

    def observed(self, message):
        """News of a node, from its session or from the swarm."""
        if isinstance(message.observation, NodeLost):
            self.told_lost.add(AttemptIdentity(RUN, message.node, message.attempt))
        self._pass_on(message)

    def _pass_on(self, message):
        kind = type(message.observation).__name__
        name = self._next_name(kind, message.node, message.attempt)
        what = self.faults.decide(name, "news", self.life.rates["news"], faults.NEWS)
        self._deliver(name, what, message)

    def _deliver(self, name, what, message, spoil=None):
        tell = partial(self.cluster.tell, message)
        match what:
            case "lost":
                return
            case "late" | "doubled late":
                self.after(self.chance.pick(f"{name}/late", LATE), tell)
                if what == "late":
                    return
            case "doubled":
                tell()
            case str():
                tell = partial(self.cluster.tell, spoil())
        tell()


def _numbers(operation):
    return operation.attempt, operation.sequence
