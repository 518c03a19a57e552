"""The monitor that polls for capacity, with a fake decider and then in a real cluster."""

import threading
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from cluster_reconciler import Cluster
from cluster_reconciler.actors.runtime.monitors import capacity
from cluster_reconciler.actors.system.clock import ManualClock
from cluster_reconciler.actors.system.timers import ManualTimers
from cluster_reconciler.actors.testing.words import shape
from cluster_reconciler.decider import expand_shape
from cluster_reconciler.decider.state import Backlog
from cluster_reconciler.executors import MemoryProvider
from cluster_reconciler.executors.kinds.plug_in_proxy import wrap_plug_in
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import Room
from tests.kits.background import SteppedRunner
from tests.kits.clocks import SteppedClock
from tests.kits.decider.queueing import Scheduler
from tests.kits.decider.several_providers import Several, entry, sweep
from tests.kits.waiting import NEVER_S, until


class Site(MemoryProvider):
    answer = Room.FULL

    def __init__(self, kind):
        super().__init__(kind)
        self.asked = []

    def room_for(self, identity, spec):
        self.asked.append((identity.node, spec.provider))
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer


class Rig:
    """Looks at the providers in `hanging` are kept in `hung`, and end when the test calls them."""

    def __init__(self, *providers, has_threads=False):
        self.background = SteppedRunner()
        self.clock = ManualClock(datetime(2030, 1, 1, tzinfo=UTC))
        self.timers = ManualTimers(self.clock)
        self.desired = expand_shape(shape(sweep(2, "batch", "desk", "lab")))
        self.backlogs, self.told, self.hung, self.hanging = {}, [], [], ()
        self.monitor = capacity.CapacityMonitor(
            lambda: self,
            providers,
            self.clock,
            self.timers,
            tell=self._take,
            background=self.background,
            run=None if has_threads else self._run,
        )

    def node(self, _name):
        return SimpleNamespace(attempt=1)

    def watch(self, *names):
        self.backlogs = {"g": Backlog(watched=dict.fromkeys(names, "g-1"))}
        self.monitor.update_polled_providers()
        self.timers.fire_due()

    def run(self, seconds):
        for _ in range(seconds):
            self.clock.set(self.clock.now() + timedelta(seconds=1))
            self.timers.fire_due()

    def _take(self, message):
        self.told.append((message.provider, message.room))
        backlog = self.backlogs["g"]
        self.backlogs = {
            "g": replace(backlog, seen=backlog.seen | {message.provider: message.room})
        }
        self.monitor.update_polled_providers()

    def _run(self, look):
        if look.args[0].provider in self.hanging:
            self.hung.append(look)
        else:
            look()


@pytest.fixture
def desk():
    return Site("desk")


def test_a_watched_entry_is_looked_at_at_once_and_only_changes_are_told(desk):
    rig = Rig(desk)

    rig.watch("desk")
    assert desk.asked == [("g-1", "desk")]
    rig.run(60)
    desk.answer = Room.FREE
    rig.run(15)

    assert len(desk.asked) == 6
    assert rig.told == [("desk", Room.FULL), ("desk", Room.FREE)]


def test_a_provider_that_rents_is_looked_at_once_a_minute(desk):
    desk.machine_prices = "known"
    rig = Rig(desk)

    rig.watch("desk")
    rig.run(179)

    assert len(desk.asked) == 3


def test_no_timer_is_left_once_nothing_is_watched(desk):
    rig = Rig(desk)
    rig.watch("desk")

    rig.watch()

    assert rig.timers.next_due() is None


@pytest.mark.parametrize("answer", [ProviderError("it is off"), KeyError("a bug"), True, None])
def test_an_error_or_a_wrong_answer_counts_as_full(desk, answer):
    desk.answer = answer
    rig = Rig(desk)

    rig.watch("desk")

    assert rig.told == [("desk", Room.FULL)]


def test_a_plug_in_without_the_method_has_unknown_room_but_only_while_it_answers():
    inner = MemoryProvider("desk")
    plug_in = SimpleNamespace(kind="desk", list_leases=inner.list_leases)
    inner.script.list().fail(OSError("it is off"))
    rig = Rig(wrap_plug_in(plug_in, "desk", ()))

    rig.watch("desk")
    rig.run(60)

    assert rig.told == [("desk", Room.FULL), ("desk", Room.UNKNOWN)]


def test_a_plug_in_shows_its_room_under_the_name_that_the_file_gives_it():
    inner = Site("own")
    inner.answer = Room.FREE
    rig = Rig(wrap_plug_in(inner, "desk", ()))

    rig.watch("desk")

    assert (inner.asked, rig.told) == ([("g-1", "own")], [("desk", Room.FREE)])


def test_a_hanging_provider_counts_as_full_until_it_answers_and_holds_up_no_other(desk):
    desk.answer = Room.FREE
    rig = Rig(desk, MemoryProvider("lab"))
    rig.hanging = ["desk"]

    rig.watch("desk", "lab")
    rig.run(200)
    assert rig.told == [("lab", Room.FREE), ("desk", Room.FULL)]
    [look] = rig.hung
    look()

    assert rig.told[2:] == [("desk", Room.FREE)]


def test_a_look_that_hangs_for_minutes_is_replaced_and_its_answer_is_ignored(desk):
    desk.answer = Room.FREE
    rig = Rig(desk)
    rig.hanging = ["desk"]
    rig.watch("desk")

    rig.run(300)
    first, second = rig.hung
    first()
    assert rig.told == [("desk", Room.FULL)]
    second()

    assert rig.told[1:] == [("desk", Room.FREE)]


def test_an_unexpected_error_has_a_warning_until_a_check_works(desk):
    desk.answer = KeyError("a bug")
    rig = Rig(desk)
    rig.watch("desk")
    assert "the check of provider desk for capacity failed: KeyError" in rig.background.warnings[0]

    desk.answer = Room.FULL
    rig.run(15)

    assert rig.background.warnings == []


def test_a_hung_check_has_a_warning_until_a_later_check_answers(desk):
    asked, released = threading.Event(), threading.Event()
    desk.room_for = lambda *_: asked.set() or released.wait(NEVER_S)
    rig = Rig(desk, has_threads=True)
    rig.watch("desk")
    until(asked.is_set)
    rig.background.pass_deadline()
    assert "the check of provider desk for capacity has been stuck" in rig.background.warnings[0]

    del desk.room_for
    rig.run(300)

    until(lambda: not rig.background.warnings)
    released.set()


def test_a_look_from_before_a_move_does_not_count_after_it(desk):
    desk.answer = Room.FREE
    rig = Rig(desk)
    rig.watch("desk")
    rig.hanging = ["desk"]
    rig.run(15)

    rig.watch("desk")  # The decider has dropped what was seen.
    before, _after = rig.hung
    before()

    assert rig.backlogs["g"].seen == {}


def test_a_stepped_world_looks_also_if_it_has_its_own_rounds():
    class OwnRounds(Several):
        def round(self):
            return bool(self.cluster.drive()) | self.pump()

    world = OwnRounds(sweep(1, entry("batch", 1), "desk"))
    world.run(100)
    assert world.backlog.seen == {"desk": Room.FULL}

    world.at["desk"].slots = 1
    world.run(15)

    assert world.on("desk") == ["g-0"]


def test_a_queued_task_moves_for_room_beside_a_hanging_provider_which_delays_no_close(monkeypatch):
    # given a job that gets its list by an edit, and is queued at its first entry
    clock, released = SteppedClock(), threading.Event()
    clock.drive_clusters(monkeypatch)
    batch = Scheduler(lambda: datetime.now(UTC), 0, "batch")
    desk, lab = Site("desk"), Site("lab")
    desk.room_for = lambda *_: released.wait(NEVER_S)
    alone = replace(sweep(1, "batch"), providers=())
    with ExitStack() as stack:
        stack.callback(released.set)
        cluster = Cluster.start(shape(alone), providers=[batch, desk, lab], debug_invariants=True)
        stack.callback(cluster.close, drain=False)
        until(lambda: batch.world.size)
        assert cluster.internals.assembly._capacity_monitor is None
        cluster.update_desired(shape(sweep(1, "batch", "desk", "lab"), generation=2))

        # when the others hang or are full, then it stays
        clock.advance_until(lambda: len(lab.asked) > 3, step=5)
        assert (batch.world.size, lab.world.size) == (1, 0)

        # when one has room, then it moves there
        lab.answer = Room.FREE
        clock.advance_until(lambda: lab.lives.running, step=5)
        assert (batch.world.size, desk.world.size) == (0, 0)
