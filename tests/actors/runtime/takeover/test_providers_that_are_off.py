"""A job lists providers, and one of them is off at a start, at a takeover or at the end."""

from contextlib import ExitStack
from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler import Cluster, ClusterShape, RetryPolicy, StartFailed
from cluster_reconciler.actors.runtime.takeover import first_contact, from_store
from cluster_reconciler.actors.store.file import RunStore
from cluster_reconciler.messages import BootSpec, Lifecycle, RunNodeGroupSpec
from cluster_reconciler.messages.group import ListedProvider
from tests.kits.decider import several_providers
from tests.kits.runtime.keeping import Keeping
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.slow

SOON = timedelta(milliseconds=20)
QUICK = RetryPolicy(initial_delay=SOON, max_delay=SOON, endpoint_probe_interval=SOON)
JOB = BootSpec(start_swactor_command="train", lifecycle=Lifecycle(restart="never"))


class Site(Keeping):
    machine_prices = "free"

    def close(self):
        """The next reconciler uses it too."""

    def switch_off(self):
        for calls in self.script.list, self.script.find, self.script.create:
            calls().fail(OSError("it is off"), times=None)

    def await_tasks(self, count):
        until(lambda: len(self.lives.running) == count)

    def finish_task(self):
        until(lambda: any(map(self.exit, self.world.live)))


class Run(ExitStack):
    def __init__(self, store):
        super().__init__()
        self.store = store
        self.lab = Site("lab")
        self.home = Site("home")
        self.callback(self.lab.script.clear)

    def shape(self, count):
        group = RunNodeGroupSpec(
            run_id=7, group_id="t", role="t", count=count, provider="lab", boot=JOB
        )
        entries = tuple(ListedProvider(name, group.shape, JOB, 1) for name in ("lab", "home"))
        return ClusterShape(7, groups=[replace(group, providers=entries)])

    def start(self, count=2, shape=None):
        shape = shape or self.shape(count)
        providers = [self.lab, self.home]
        cluster = Cluster.start(
            shape, providers=providers, retry=QUICK, store=self.store, debug_invariants=True
        )
        self.callback(cluster.close, drain=False)
        return cluster

    def start_and_leave_both_at_work(self, count=2):
        cluster = self.start(count)
        self.lab.await_tasks(1)
        self.home.await_tasks(1)
        cluster.close(drain=False)


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    with Run(tmp_path / "store.json") as run:
        yield run


@pytest.mark.parametrize("is_stored", [True, False])
@pytest.mark.parametrize("hangs", [True, False])
def test_a_job_runs_and_ends_cleanly_without_a_provider_that_is_off(
    run, monkeypatch, hangs, is_stored
):
    monkeypatch.setattr(first_contact, "START_S", 0.0)
    monkeypatch.setattr(first_contact, "ANSWER_S", 0.0)
    run.store = run.store if is_stored else None
    if hangs:
        run.lab.script.list().hang(times=None)
    run.lab.switch_off()

    cluster = run.start(count=1)
    run.home.finish_task()
    cluster.wait_finished(DEADLINE_S)
    cluster.close()

    assert not cluster.unchecked()
    assert {call.kind for call in run.lab.world.calls()} == {"list_leases"}


def test_a_provider_is_used_once_it_is_back(run):
    run.lab.switch_off()
    run.start()
    run.home.await_tasks(1)

    run.lab.script.clear()

    run.lab.await_tasks(1)


def test_a_list_that_an_edit_brings_loses_no_task_to_a_provider_that_is_off(run):
    [job] = run.shape(count=1).groups
    cluster = run.start(shape=ClusterShape(7, groups=[job.on("home")]))
    run.home.await_tasks(1)
    run.lab.switch_off()

    cluster.update_desired(run.shape(count=2))
    run.home.finish_task()
    run.home.finish_task()

    cluster.wait_finished(DEADLINE_S)
    assert run.home.world.creations() == 2


def test_the_start_fails_if_all_providers_of_a_job_are_off(run):
    run.lab.switch_off()
    run.home.switch_off()

    with pytest.raises(StartFailed, match=r"(?s)provider lab.*provider home"):
        run.start()


def test_after_a_takeover_a_task_leaves_a_provider_that_has_never_answered(run):
    run.lab.switch_off()
    first = run.start()
    run.home.await_tasks(1)
    first.close(drain=False)

    cluster = run.start()
    run.home.finish_task()
    run.home.finish_task()

    cluster.wait_finished(DEADLINE_S)
    assert run.home.world.creations() == 2


def test_a_task_on_a_provider_that_is_off_at_a_takeover_stays_there_while_the_others_go_on(run):
    run.start_and_leave_both_at_work(count=3)
    run.lab.switch_off()

    cluster = run.start(count=3)
    run.home.finish_task()
    run.home.finish_task()
    until(lambda: [left.provider for left in cluster.possibly_left()] == ["lab"])
    run.lab.script.clear()
    run.lab.finish_task()

    cluster.wait_finished(DEADLINE_S)
    assert (run.lab.world.creations(), run.home.world.creations()) == (1, 2)


def test_without_its_state_file_a_run_needs_each_used_provider_and_keeps_the_tasks_of_all(run):
    run.start_and_leave_both_at_work()
    run.store.unlink()
    run.lab.switch_off()

    with pytest.raises(StartFailed, match="tasks of this run may be there"):
        run.start()
    run.lab.script.clear()

    assert run.start().found.kept == ("t-0", "t-1")


def test_a_takeover_keeps_the_time_since_which_tasks_have_waited(run):
    run.start_and_leave_both_at_work(count=3)
    store = RunStore(run.store)
    stored = store.read()
    earlier = stored.waits_since["t"] - timedelta(hours=1)
    store.write(replace(stored, waits_since={"t": earlier}))

    run.start_and_leave_both_at_work(count=3)

    assert abs(store.read().waits_since["t"] - earlier) < timedelta(minutes=1)


def test_an_order_that_was_never_sent_leaves_no_bill():
    world = several_providers.Several(several_providers.sweep(1, "spot"))
    world.run(1)
    stored = world.stored()
    assert stored.attempts[0].bill is not None

    contact = first_contact.ProviderReachabilityGate(world.providers, stored.shape.run_id, used=())
    corrected = from_store._without_unsent_requests(stored, contact)

    assert (corrected.attempts, [task.bill for task in corrected.resting]) == ((), [None])
