"""A cloud whose machines have timers, stop with their disks and go offline.

It follows `executors/providers/remote/machines/` and `executors/node/keeper/timer.py`.
"""

from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler import messages as msg
from cluster_reconciler.executors.provider import LeaseState, MachineOff, ProviderError
from cluster_reconciler.executors.providers.memory_world import CallKind
from cluster_reconciler.executors.providers.remote.machines.timers import RESULT_S
from cluster_reconciler.messages.money import KEEPS_DISK
from tests.proofs.simulation.jobs.provider import JobsProvider, WatchedLives
from tests.proofs.simulation.stored import UNATTENDED

ORPHAN_S = UNATTENDED.total_seconds()
LEFT_ALONE = "it was left alone"
"""The reason of an end that the timer has caused."""
STOP_S = 10.0
LOST_AFTER_S = ORPHAN_S + STOP_S
"""No silent machine is given up before its keeper has stopped the command."""
START_S = (0.5, 0.5, 3.0, 3.0, 3.0, 45.0, 45.0, 200.0)
"""How long a stopped machine takes to start.  Its GPUs may be in use."""
POLLS = 3
"""After so many answers that a fetch goes on, the start is refused, which costs fewer messages."""


class Machine(Struct, eq=False):
    identity: msg.AttemptIdentity
    keeps_disk: bool
    has_mark: bool = False
    """A job's command has begun, so the timer stops the machine and does not destroy it."""
    is_stopped: bool = False
    is_offline: bool = False
    is_given_up: bool = False
    """It has been offline for too long."""
    is_starting: bool = False
    has_timed_out: bool = False
    calls: int = 0
    """Stops and fetches since it has stopped."""
    timer: object = None
    """Only the latest one counts."""

    @property
    def answers(self):
        return not (self.is_stopped or self.is_offline or self.is_given_up)


class NightLives(WatchedLives):
    def start(self, session, context):
        before, world = self._latest.get(context.identity), self._simulated
        runs = super().start(session, context)
        if (life := self._latest.get(context.identity)) is not before:
            world.provider.machines[life.identity].has_mark |= not session.life.is_setup
            world.disks.began(life)
        return runs

    def report_end_again(self, identity):
        if self._simulated.provider.is_heard(identity):
            super().report_end_again(identity)

    def _record_end(self, identity, cause, reason, code):
        has_ended = super()._record_end(identity, cause, reason, code)
        if has_ended:
            self._simulated.disks.ended(self._latest[identity])
            self._simulated.provider.set_timer(identity)
        return has_ended


class NightProvider(JobsProvider):
    def __init__(self, draw, now, world):
        super().__init__(draw, now, world)
        self._simulated, self.machines, self._first_stops = world, {}, {}
        self.lives = NightLives(now, self.world, world)

    def is_heard(self, identity):
        """Whether the reconciler has a link to the machine."""
        is_there = identity in self.world.live and self.machines[identity].answers
        return is_there and not self._simulated.is_away

    # -- what machines do -------------------------------------------------------------------------

    def set_timer(self, identity):
        """Call it when a link breaks or comes back, and when a life ends."""
        machine, life = self.machines[identity], self.lives._latest.get(identity)
        machine.timer = timer = object()
        if self.is_heard(identity) or machine.is_stopped:
            return
        runs = life is not None and life.end is None
        if runs and self._simulated.life.finishes and life.session.boot.lifecycle.is_job:
            return
        stops = machine.keeps_disk and machine.has_mark
        seconds = ORPHAN_S if runs else RESULT_S if stops else LOST_AFTER_S

        def run_out():
            if machine.timer is not timer or identity not in self.world.live:
                return
            if runs:
                self.lives.end(identity, msg.EndCause.ORPHANED, LEFT_ALONE)
            elif stops:
                self._laws.seen["machine: stops itself"] += 1
                self.stop_machine(identity)
            else:
                machine.has_timed_out = True
                self._laws.timed_out(identity)
                self.take_away(identity)

        self._simulated.after(seconds, run_out)

    def take_away(self, identity):
        if self.remove(identity):
            self.look_at(identity)

    def stop_machine(self, identity):
        if identity in self.world.live and not (machine := self.machines[identity]).is_stopped:
            machine.is_stopped, machine.is_starting, machine.calls = True, False, 0
            self.lives.end(identity, msg.EndCause.LOST, "its machine has stopped")
            self.look_at(identity)

    def go_offline(self, identity, seconds):
        if identity not in self.world.live or not (machine := self.machines[identity]).answers:
            return

        def come_back():
            machine.is_offline = False
            self.look_at(identity)

        def give_up():
            if identity in self.world.live:
                machine.is_given_up = True
                self._laws.given_up(identity)
                self.look_at(identity)

        machine.is_offline = True
        self.set_timer(identity)
        self._simulated.after(seconds, come_back)
        if seconds > LOST_AFTER_S and not machine.keeps_disk:
            self._simulated.after(LOST_AFTER_S, give_up)

    def look_at(self, identity):
        """The provider attaches again and repeats an end, or reports what the listing says."""
        machine, world = self.machines[identity], self._simulated
        if world.is_away or (identity in self.world.live and machine.answers):
            self.set_timer(identity)
            self.lives.report_end_again(identity)
            world.disks.copy_soon(identity)
        elif identity not in self.world.live or machine.is_stopped or machine.is_given_up:
            world.news(identity, msg.NodeLost("its machine has ended"))
        else:
            self.set_timer(identity)

    def _start_again(self, machine):
        def come_up():
            machine.is_stopped = False
            self._laws.seen["machine: is started again"] += 1
            self.set_timer(machine.identity)

        if not machine.is_starting:
            machine.is_starting, world = True, self._simulated
            name = world._next_name("start", machine.identity.node, machine.identity.attempt)
            world.after(world.chance.pick(name, START_S), come_up)

    # -- calls ------------------------------------------------------------------------------------

    def _create_machine(self, identity, spec):
        is_new = identity not in self.world.live
        created, lifecycle = super()._create_machine(identity, spec), spec.boot.lifecycle
        keeps_disk = self._simulated.life.finishes and lifecycle is not None and lifecycle.is_job
        if keeps_disk:
            created.lease.provider_metadata[KEEPS_DISK] = "0.01"
        if is_new:
            self.machines[identity] = Machine(identity, keeps_disk)
            self._simulated.disks.wipe(identity)
            self.set_timer(identity)
        return created

    def _is_reachable(self, lease):
        machine = self.machines.get(lease.identity)
        return super()._is_reachable(lease) and (machine is None or machine.answers)

    def state_of(self, identity):
        return LeaseState.DEAD if self.machines[identity].is_stopped else LeaseState.LIVE

    def _run_with_faults(self, call, effect):
        if call.kind is CallKind.STOP_COMMAND:
            self._first_stops.setdefault(call.identity, self._now())
        return super()._run_with_faults(call, partial(self._answer, call, effect))

    def _answer(self, call, effect):
        if call.kind is CallKind.LIST_LEASES:
            if self._simulated.is_away:
                raise ProviderError("the reconciler is away")
            return tuple(replace(one, state=self.state_of(one.identity)) for one in effect())
        if call.identity not in self.world.live:
            return effect()
        if not (machine := self.machines[call.identity]).answers:
            return self._without_link(call.kind, machine, effect)
        answer = effect()
        if call.kind is CallKind.FETCH_OUTPUTS:
            return self._simulated.disks.fetch(call.identity, call.argument, answer)
        return answer

    def _without_link(self, kind, machine, effect):
        has_ended = machine.is_given_up or machine.is_stopped
        if kind is CallKind.LOOKUP_ENDPOINT and not has_ended:
            return msg.EndpointLookup(is_queued=True)
        if kind in (CallKind.LOOKUP_ENDPOINT, CallKind.START_BOOTSTRAP):
            how = msg.Disposition.ATTEMPT_ENDING if has_ended else msg.Disposition.AMBIGUOUS
            raise ProviderError("its machine does not answer", how)
        if kind not in (CallKind.STOP_COMMAND, CallKind.FETCH_OUTPUTS):
            return effect()
        if is_stop := kind is CallKind.STOP_COMMAND:
            self._laws.stop_unanswered(machine.identity)
        if machine.is_given_up:
            return None if is_stop else msg.NotFetched("its host does not answer")
        if machine.is_offline:
            raise ProviderError("its host does not answer")
        machine.calls += 1
        if machine.calls > is_stop:  # That costs money, so a first stop only says how it is.
            self._start_again(machine)
        if is_stop:
            if machine.keeps_disk:
                self._laws.found_off[machine.identity] = self._first_stops[machine.identity]
            raise MachineOff("its machine is stopped")
        if machine.calls > POLLS:
            raise ProviderError("its machine has no free GPU", retry_after=30.0)
        return msg.Fetching(0, 0)
