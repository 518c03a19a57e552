"""The world of a night: a reconciler that is frozen or ended for hours, and what it finds then."""

from functools import partial

from msgspec.structs import replace

from cluster_reconciler import messages as msg
from cluster_reconciler.executors.providers.memory_world import CallKind
from cluster_reconciler.messages.ids import attempt_identity
from tests.proofs.simulation.acts import to_a_node
from tests.proofs.simulation.jobs.oracle import JobsOracle
from tests.proofs.simulation.jobs.provider import CALL_FAULTS
from tests.proofs.simulation.jobs.world import JobsWorld
from tests.proofs.simulation.nights.disks import Disks
from tests.proofs.simulation.nights.laws import NightLaws
from tests.proofs.simulation.nights.leaving import checked_answer
from tests.proofs.simulation.nights.provider import NightProvider
from tests.proofs.simulation.offers import RUN
from tests.proofs.simulation.schedule import Move

TAKES_S = (3.0, 12.0, 70.0, 70.0, 250.0, 250.0, 4000.0)
CUTS = ("is preempted", "is preempted", "is outbid", "is killed")


def _freeze(world, seconds, steps):
    world.take_turns(steps)
    world.pass_away(lambda: world._advance_clock(seconds, world.cluster.sleep))
    for identity in sorted(world.provider.machines):
        if identity in world.was_live | world.live:
            world.provider.look_at(identity)
    world._run_due_work()


def _end(world, seconds, steps, listing):
    values = (False, steps, "as late as allowed", listing, seconds, None)
    world.kill(world.oracle, Move(f"ended at {world.now}", 0.0, "ended", values))


class NightWorld(JobsWorld):
    provider_type, laws_type = NightProvider, NightLaws
    call_faults = CALL_FAULTS | {
        CallKind.FETCH_OUTPUTS: tuple(
            what for what in CALL_FAULTS[CallKind.FETCH_OUTPUTS] if what != "given up"
        )
    }
    """Here a provider gives up only a host that really is offline."""
    acts = JobsWorld.acts | {
        "frozen": _freeze,
        "ended": _end,
        "preempt": to_a_node(lambda _world, provider, one: provider.take_away(one)),
        "outbid": to_a_node(lambda _world, provider, one: provider.stop_machine(one)),
        "offline": to_a_node(lambda _world, provider, one, time: provider.go_offline(one, time)),
    }

    def __init__(self, life, keep=None, **options):
        self.is_away, self.was_live = False, set()
        self.disks, self.oracle = Disks(self), None
        super().__init__(life, keep, **options)

    def end_of(self, life):
        """Jobs take long enough to be interrupted, as long as faults go on."""
        end, identity = super().end_of(life), life.identity
        if end is None or life.session.life.is_setup or not self.faults.on:
            return end
        name = f"{self._name('takes', identity.node, identity.attempt)}/{life.number}"
        if self._has_wall_time(life, name):
            self.after(self.chance.pick(name, (12.0, 40.0)), partial(self._reach_wall_time, life))
            return None
        rate = 400 if life.session.boot.lifecycle.checkpoints else 0
        if (what := self.faults.decide(f"cut:{name}", "training", rate, CUTS)) is None:
            return self.chance.pick(name, TAKES_S), *end[1:]
        seconds = self.chance.pick(name, (4.0, 16.0, 16.0, 40.0))
        if what == "is killed":
            return seconds, msg.EndCause.EXIT, 137
        take = self.provider.take_away if what == "is preempted" else self.provider.stop_machine
        self.after(seconds, lambda: life.end or take(identity))
        return None

    def _has_wall_time(self, life, name):
        lifecycle = life.session.boot.lifecycle
        may_continue = lifecycle.is_job and lifecycle.restart != "never" and not lifecycle.together
        rate = 300 if may_continue and lifecycle.checkpoints else 0
        return self.faults.decide(f"wall:{name}", "training", rate, ("reaches a wall time",))

    def _reach_wall_time(self, life):
        """It follows `executors/providers/remote/machines/expiry.py`."""
        lives, has_saved = self.provider.lives, self.disks.has_saved(life)
        cause = msg.EndCause.STOPPED if has_saved else msg.EndCause.TIME_LIMIT
        if life.end is None and lives._record_end(
            life.identity, cause, "its wall time is near", None
        ):
            life.end = replace(life.end, is_last=True, expects_progress=has_saved)
            lives.report_end_again(life.identity)

    def _deliver(self, name, what, message, spoil=None):
        """A provider tells the driver of a loss itself, so the news cannot get lost."""
        is_loss = type(getattr(message, "observation", None)) is msg.NodeLost
        super()._deliver(name, "late" if is_loss and what == "lost" else what, message, spoil)

    # -- away -------------------------------------------------------------------------------------

    def pass_away(self, wait):
        """Nobody renews the timers, copies checkpoints or hears of an end meanwhile."""
        self.is_away, self.was_live = True, set(self.live)
        for identity in sorted(self.live):
            self.provider.set_timer(identity)
        with checked_answer(self):
            wait()
        self.is_away = False

    def _end_process(self, down):
        self.disks.copiers.clear()
        self.disks.answers.clear()
        self.laws.killed(self._files[-1] if self._files else None)
        self.pass_away(partial(super()._end_process, down))
        for identity in sorted(self.live):
            self.provider.set_timer(identity)
            self.disks.copy_soon(identity)

    def _listing(self, provider, how):
        listing = super()._listing(provider, how)
        leases = listing.leases and tuple(
            replace(one, state=provider.state_of(one.identity)) for one in listing.leases
        )
        return replace(listing, leases=leases, finishes_jobs=self.life.finishes)


class NightOracle(JobsOracle):
    def __init__(self, world, *, plans_alone=False):
        super().__init__(world, plans_alone=plans_alone)
        world.oracle = self

    def _handled(self, message):
        laws, driver = self._world.laws, self._world.cluster._driver
        if type(getattr(message, "observation", None)) is msg.OutputsAbandoned:
            laws.abandoned(attempt_identity(RUN, message.node, message.attempt))
        for name in driver.touched & driver.state.nodes.keys():
            if (node := driver.state.nodes[name]).life is not None:
                laws.shown(attempt_identity(RUN, name, node.attempt), node.life)
        super()._handled(message)
