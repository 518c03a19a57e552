"""A destroy overtakes a hung call, if the provider allows that.  Time is simulated."""

from datetime import timedelta
from functools import partial

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.kinds.plug_in_proxy import wrap_plug_in
from cluster_reconciler.executors.operations import executor
from cluster_reconciler.executors.operations.overtaking import run_overtakable
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.outputs import Fetches
from cluster_reconciler.executors.providers.memory import CallKind, MemoryProvider
from cluster_reconciler.messages import BootSpec, Budget, Lifecycle, RetryPolicy
from cluster_reconciler.messages.money import KEEPS_DISK
from tests.kits.clouds.machines_kit import Cloud, attempt, providing, spec
from tests.kits.executors_kit import CANCEL, CREATE, DESTROY, LOOK_UP, START, Rig, effect

HOUR, FOR_EVER = 3600, 1000 * 3600
RETRY = RetryPolicy(jitter=0)
TIMEOUT = RETRY.operation_timeout.total_seconds()
KEPT = BootSpec(lifecycle=Lifecycle())
WITH_OUTPUTS = BootSpec(lifecycle=Lifecycle(outputs=("log",), outputs_to="/results"))


class OneCallAtATime(MemoryProvider):
    destroys_at_any_time = False


@pytest.fixture
def make_world():
    worlds = []

    def make(wanted, provider=MemoryProvider, retry=RETRY, **options):
        made = lambda now: [provider(now=now, **options)]
        worlds.append(SteppingWorld(wanted, providers=made, retry=retry))
        return worlds[-1]

    yield make
    for world in worlds:
        world.close()


def nodes(count, boot=None, generation=1):
    return shape(replace(group("w", count), boot=boot or BootSpec()), generation=generation)


def hang(world, call, seconds=FOR_EVER, times=1):
    if call == "cancel":
        world.provider.script.start().never_join(times=None)
    world.slow(getattr(world.provider.script, call)(), seconds, times=times)


def remove_nodes(world, boot=None):
    world.settle()
    world.cluster.update_desired(nodes(0, boot, generation=2))
    world.settle()


def count_calls(world, kind):
    return len(world.provider.world.calls(kind))


HANGS = [
    ("cancel", None),
    ("start", None),
    ("start", KEPT),
    ("lookup", None),
    ("accept", None),
    ("stop", KEPT),
    ("destroy", None),
]


@pytest.mark.parametrize(("call", "boot"), HANGS)
def test_a_removed_node_loses_its_machine_soon_after_its_hung_call_times_out(
    make_world, call, boot
):
    world = make_world(nodes(1, boot))
    hang(world, call)
    remove_nodes(world, boot)

    seconds = world.run_until(lambda: not world.cluster.state.nodes, within=HOUR)

    assert TIMEOUT <= seconds <= TIMEOUT + 5
    assert not world.live


@pytest.mark.parametrize(("call", "boot"), HANGS)
def test_a_provider_without_the_flag_gets_no_call_beside_a_hung_one(make_world, call, boot):
    world = make_world(nodes(1, boot), OneCallAtATime)
    hang(world, call, 2 * HOUR)
    remove_nodes(world, boot)
    calls = len(world.provider.world.calls())

    world.run(2 * HOUR - 1)

    assert world.live and len(world.provider.world.calls()) == calls
    world.run_until(lambda: not world.live, within=2 * TIMEOUT)


def test_a_hung_cancel_gets_a_cancel_timeout_that_is_longer_than_the_operation_timeout(make_world):
    world = make_world(nodes(1), retry=replace(RETRY, cancel_timeout=timedelta(minutes=10)))
    hang(world, "cancel")
    remove_nodes(world)

    assert world.run_until(lambda: not world.live, within=HOUR) == 600


def test_a_hung_fetch_gets_its_whole_fetch_timeout(make_world):
    world = make_world(nodes(1, WITH_OUTPUTS))
    hang(world, "fetch")
    remove_nodes(world, WITH_OUTPUTS)

    seconds = world.run_until(lambda: not world.live, within=2 * HOUR)

    assert HOUR <= seconds <= HOUR + TIMEOUT + 60


@pytest.mark.parametrize("call", ["accept", "stop"])
def test_a_job_keeps_its_outputs_although_an_earlier_call_hangs(make_world, call):
    lifecycle = Lifecycle(restart="never", outputs=("model",), outputs_to="/results")
    world = make_world(nodes(1, BootSpec(start_swactor_command="work", lifecycle=lifecycle)))
    hang(world, call)
    world.run(20)

    world.end_command("w-0")

    world.run_until(lambda: not world.live, within=HOUR / 2)
    assert len(world.provider.lives.fetched) == 1
    assert world.cluster.status().nodes[0].result == "succeeded"


def test_a_slow_fetch_that_ends_within_fetch_timeout_is_neither_overtaken_nor_repeated(make_world):
    world = make_world(nodes(1, WITH_OUTPUTS))
    hang(world, "fetch", HOUR - 100)
    remove_nodes(world, WITH_OUTPUTS)

    world.run_until(lambda: not world.live, within=HOUR)

    assert len(world.provider.lives.fetched) == 1


@pytest.mark.parametrize("call", ["start", "lookup"])
def test_a_wanted_node_whose_startup_hangs_gets_a_new_machine(make_world, call):
    world = make_world(nodes(1))
    hang(world, call)

    world.run_until(lambda: world.ready, within=HOUR)

    assert world.live == {world.identity("w-0", 2)}


@pytest.mark.parametrize(("call", "boot"), [*HANGS, ("fetch", WITH_OUTPUTS)])
def test_a_hung_call_keeps_no_machine_billing_beyond_the_total_budget(make_world, call, boot):
    wanted = replace(nodes(1, boot), budget=Budget(total=2))
    retry = replace(RETRY, join_timeout=timedelta(days=1), endpoint_timeout=timedelta(days=1))
    world = make_world(wanted, retry=retry, price_per_hour=1.0)
    hang(world, call)
    world.run_until(lambda: world.live, within=10)

    seconds = world.run_until(lambda: not world.live, within=5 * HOUR)

    assert HOUR < seconds <= 2 * HOUR


def test_a_destroy_is_not_repeated_after_an_overtaken_destroy_has_returned(make_world):
    world = make_world(nodes(1))
    hang(world, "destroy", TIMEOUT + 2)
    world.provider.script.destroy().refuse(times=None)
    remove_nodes(world)

    world.run_until(lambda: not world.cluster.state.nodes, within=HOUR)

    assert count_calls(world, CallKind.DESTROY_LEASE) == 2


def test_an_overtaken_call_that_fails_late_is_followed_by_no_other_call(make_world):
    world = make_world(nodes(1, KEPT))
    world.may_pause()
    world.provider.script.stop().play(lambda _call, _effect: world.pause(HOUR) or 1 / 0)
    world.provider.script.destroy().refuse(times=None)
    remove_nodes(world, KEPT)

    world.run(2 * HOUR)

    kinds = [call.kind for call in world.provider.world.calls()]
    assert {*kinds[kinds.index(CallKind.STOP_COMMAND) + 1 :]} == {CallKind.DESTROY_LEASE}


def test_a_fetch_that_goes_on_after_the_destroy_starts_no_download(make_world, tmp_path):
    boot = BootSpec(lifecycle=Lifecycle(outputs=("log",), outputs_to=str(tmp_path)))
    world, downloads = make_world(nodes(1, boot)), []

    def hang_and_download(call, _effect):
        world.pause(2 * HOUR)
        return Fetches().poll(call.identity, call.argument, lambda _: downloads.append(call) or ())

    world.may_pause()
    world.provider.script.fetch().play(hang_and_download)
    remove_nodes(world, boot)

    world.run(3 * HOUR)

    assert count_calls(world, CallKind.FETCH_OUTPUTS) == 1 and not world.live
    assert downloads == [] and [*tmp_path.iterdir()] == []


def test_an_overtaken_call_neither_connects_to_a_machine_nor_destroys_it(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    cloud = Cloud()
    with providing(cloud) as provider:
        lease = provider.create_lease(attempt(0), spec()).lease
        calls = (provider.lookup_endpoint, lease), (provider.destroy_lease, lease.handle)

        for method, argument in calls:
            with pytest.raises(ProviderError, match="abandoned"):
                run_overtakable(partial(method, attempt(0), argument), lambda: True)

    assert cloud.calls["address"] == cloud.calls["destroy"] == 0


def test_an_attempt_whose_destroys_all_hang_leaves_a_bounded_number_of_threads(make_world):
    world = make_world(nodes(1))
    hang(world, "destroy", times=None)
    remove_nodes(world)

    world.run(5 * HOUR)

    assert count_calls(world, CallKind.DESTROY_LEASE) == executor.ABANDONED_PER_ATTEMPT + 1


def test_a_provider_gets_no_create_while_too_many_of_its_calls_hang(make_world, monkeypatch):
    monkeypatch.setattr(executor, "ABANDONED_PER_PROVIDER", 2)
    world = make_world(nodes(1))
    hang(world, "start", 5 * HOUR, times=2)

    world.run(4 * HOUR)

    assert count_calls(world, CallKind.CREATE_LEASE) == 2 and not world.live
    assert "2 calls to it have not returned" in world.node("w-0").retry.last_error
    world.run_until(lambda: world.ready, within=2 * HOUR)


def test_a_task_on_a_borrowed_machine_is_not_overtaken(make_world):
    boot = BootSpec(start_swactor_command="work", lifecycle=Lifecycle(restart="never", reuse=True))
    world = make_world(nodes(1, boot))
    world.settle()
    world.end_command("w.pool-0")
    world.run_until(lambda: "w-0" in world.ready, within=60)
    hang(world, "stop")
    task = world.identity("w-0")
    remove_nodes(world, boot)

    world.run(2 * HOUR)

    kinds = [call.kind for call in world.provider.world.calls() if call.identity == task]
    assert kinds[-1] is CallKind.STOP_COMMAND


def test_a_machine_that_keeps_an_unread_result_stays_while_its_stop_hangs(make_world):
    class KeepsDisks(MemoryProvider):
        def create_lease(self, identity, spec):
            created = super().create_lease(identity, spec)
            created.lease.provider_metadata[KEEPS_DISK] = "0.01"
            return created

    boot = BootSpec(start_swactor_command="work", lifecycle=Lifecycle(restart="never"))
    world = make_world(nodes(1, boot), KeepsDisks)
    hang(world, "stop", 5 * HOUR)
    remove_nodes(world, boot)

    world.run(5 * HOUR - 1)

    assert count_calls(world, CallKind.DESTROY_LEASE) == 0
    world.run_until(lambda: not world.live, within=TIMEOUT)


def test_a_call_that_times_out_in_a_suspension_gets_another_timeout_before_it_is_overtaken():
    rig = Rig()
    rig.submit(effect(1, CREATE), effect(2, START))
    rig.executors.is_timeout_punctual = lambda _identity: False
    seen = []

    def time_out_twice():
        for sequence, command in (3, CANCEL), (4, DESTROY):
            rig.executors.expire(effect(sequence, command).operation)
            rig.submit(effect(sequence + 1, command))
            seen.append((rig.sequences, rig.world.size))

    rig.during(rig.script.lookup(), time_out_twice)
    rig.submit(effect(3, LOOK_UP))

    assert seen == [([1, 2], 1), ([1, 2, 5], 0)]


def test_a_wrapper_does_not_get_the_flag_of_the_provider_that_it_forwards_to():
    class Wrapper:
        def __getattr__(self, name):
            return getattr(MemoryProvider(), name)

    assert not Capabilities.of(Wrapper()).destroys_at_any_time


def test_a_provider_from_a_shape_file_keeps_its_flag():
    wrapped = [wrap_plug_in(kind(), "mine", []) for kind in (MemoryProvider, OneCallAtATime)]

    assert [Capabilities.of(one).destroys_at_any_time for one in wrapped] == [True, False]
