"""Runs the real driver, executors and store among the providers that jobs list."""

from datetime import timedelta
from functools import partial

from msgspec.structs import replace

from cluster_reconciler import messages as msg
from cluster_reconciler.actors.runtime.monitors.spend import paid_provider_names
from cluster_reconciler.actors.runtime.takeover.first_contact import ProviderReachabilityGate
from cluster_reconciler.actors.runtime.takeover.from_store import _without_unsent_requests
from cluster_reconciler.actors.store import first_state
from tests.proofs.simulation.acts import ACTS
from tests.proofs.simulation.jobs.oracle import JobsOracle
from tests.proofs.simulation.jobs.world import JobsWorld
from tests.proofs.simulation.lists.laws import ListLaws
from tests.proofs.simulation.lists.provider import CALL_FAULTS, provider_at
from tests.proofs.simulation.lists.schedule import POLL, Flaw, Role
from tests.proofs.simulation.oracle import Oracle

TAKES_S = (3.0, 12.0, 25.0, 50.0, 50.0, 110.0)


def _resize(world, name, room):
    world.named[name].resize(room)


def _switch_off(world, name, seconds):
    provider = world.named[name]
    provider.off_until = max(provider.off_until, world.now + timedelta(seconds=seconds))
    if provider.site.role is Role.PAID:
        backoff = world.life.retry.max_delay.total_seconds()
        world.laws.money.out_of_reach([provider], seconds + backoff)


def _new_code(world, snapshot):
    shape = world.cluster.desired
    code = {group.group_id: snapshot for group in shape.groups}
    ACTS["reshape"](world, replace(shape, code=code), 1)


class ListWorld(JobsWorld):
    call_faults = CALL_FAULTS
    provider_type = staticmethod(provider_at)
    laws_type = ListLaws
    acts = ACTS | {"room": _resize, "switch off": _switch_off, "new code": _new_code}

    def __init__(self, life, keep=None, **options):
        self.life = life  # The laws are made first, and read it.
        super().__init__(life, keep, **options)
        self.named = {provider.kind: provider for provider in self.providers}
        self.laws.money.quote(life.shape, (), life.first_attempt)

    @property
    def driver(self):
        return self.cluster._driver

    def settle(self):
        super().settle()
        self.laws.at_rest()
        assert not self.laws.broken, self.laws.broken[0]

    # -- faults -----------------------------------------------------------------------------------

    def can_pause(self):
        return self.life.slow_calls

    def call_fault(self, call, provider):
        if provider.site.flaw or not CALL_FAULTS[call.kind]:
            return None
        return super().call_fault(call, provider)

    def session_fate(self, call, provider):
        return None

    def omits_outputs(self, group, provider):
        return provider.site.flaw is Flaw.OMITS_OUTPUTS and group.boot.lifecycle.require_outputs

    def can_succeed(self, name, group, provider):
        is_too_large = name in self.life.large and provider.site.is_small
        is_broken = provider.site.flaw is Flaw.JOBS_FAIL or self.omits_outputs(group, provider)
        return not (is_too_large or is_broken or group.group_id in self.life.typos)

    def end_of(self, life):
        stay = self.laws.stays[life.identity]
        site = stay.provider.site
        if site.flaw is Flaw.JOBS_FAIL:
            return 1.0, msg.EndCause.EXIT, 1
        if life.session.life.is_setup:
            return 2.0, msg.EndCause.EXIT, 0
        if not self.can_succeed(life.identity.node, stay.group, stay.provider):
            return 3.0, msg.EndCause.EXIT, int(not self.omits_outputs(stay.group, stay.provider))
        seconds = self.chance.pick(f"{life.identity.node}/takes", TAKES_S)
        if life.session.boot.lifecycle.checkpoints:
            self.after(seconds / 4, partial(self._save, stay, life))
        name = self._next_name("life", life.identity.node, life.identity.attempt)
        fates = ("fails", *("is preempted",) * 3) if site.role is not Role.FREE else ("fails",)
        fate = self.faults.decide(name, "life", self.life.rates["fates"], fates)
        if fate == "is preempted":
            self.after(seconds * self.chance.pick(name, (0.1, 0.5)), partial(self._preempt, stay))
        return seconds, msg.EndCause.EXIT, int(fate == "fails")

    def _save(self, stay, life):
        if stay.command is not life:
            return
        stay.checkpoint += 1
        node = self.driver.state.nodes.get(life.identity.node)
        if not self._is_down and node.record.ready and node.life.runs:
            self.news(life.identity, msg.Saved(node.life.number, self.laws.copied(stay)))

    def _preempt(self, stay):
        if stay.command is not None:
            self.laws.preempted(stay)
            stay.provider.remove(stay.identity)
            self.news(stay.identity, msg.NodeLost("it was preempted"))

    # -- kills ------------------------------------------------------------------------------------

    def _follow(self, first):
        self.driver.policies.budget.paid.update(paid_provider_names(self.providers))
        super()._follow(first)

    def _write(self):
        self._files = [self._record.file_content()]
        self._written = self._record.version

    def _listing(self, provider, how):
        return super()._listing(provider, "fails" if provider.is_off else how)

    def kill(self, oracle, move):
        """Kill the reconciler some steps into the next event, with as old a file as is allowed."""
        steps, down, edited = move.values
        self.settle()
        if self._written != self._record.version:
            self._write()
        self.cluster.sleep(min(self.due_at - self.now, POLL))
        self._run_due_callbacks()
        self._step_on(move.name, False, steps)
        if self.driver.draining:  # The budget has ended the run.
            return
        shape = replace(edited or self.cluster.desired, code={})
        shape = replace(shape, generation=self.cluster.desired.generation + 1)
        self.laws.killed(down, is_edited=edited is not None)
        stored, listings = self._take_down(move.name, "as late as allowed", "true", down)
        used = [provider.kind for provider in self.providers if provider.is_used]
        stored = _without_unsent_requests(
            stored, ProviderReachabilityGate(self.providers, shape.run_id, used)
        )
        first = first_state.build_takeover_state(stored, listings, shape)
        self.check_trace()
        self._start_process(first.shape, first)
        self.begin_trace(first.inherited)
        self.laws.taken_over(stored)
        oracle.restarted()


class ListOracle(JobsOracle):
    def _handled(self, message):
        if isinstance(message, msg.UpdateDesired):
            self._world.laws.edited(message.shape)
        self._world.laws.note_results()
        self._world.laws.money.note_estimate()
        self._raise_breach()
        Oracle._handled(self, message)
