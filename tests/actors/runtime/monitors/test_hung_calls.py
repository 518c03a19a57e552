"""The warnings about provider calls that hang or get no thread."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors import EventKind
from cluster_reconciler.actors.runtime.monitors.hung_calls import HungCallMonitor
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors.operations import executor
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.executors.support.background import NO_LIMIT
from cluster_reconciler.executors.support.watchdog import TICK_S
from cluster_reconciler.messages import (
    BootSpec,
    BootstrapObserved,
    BootstrapStage,
    Lifecycle,
    RetryPolicy,
)
from tests.kits.background import SteppedRunner, refusing_threads
from tests.kits.runtime.cluster_kit import QUICK, nodes, start, started
from tests.kits.trace.replay_kit import proved
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.usefixtures("quiet_log")

TIMEOUT, HOUR = 10, 3600
RETRY = RetryPolicy(jitter=0, operation_timeout=timedelta(seconds=TIMEOUT))


class OneCallAtATime(MemoryProvider):
    destroys_at_any_time = False


class Watched(SteppingWorld):
    """A simulated cluster with the monitor, whose watchdog ticks as the simulated time passes."""

    def __init__(self, count=1, provider=OneCallAtATime, boot=None, **options):
        self.group = replace(group("w", count), boot=boot or BootSpec())
        made = lambda now: [provider(now=now, **options)]
        super().__init__(shape(self.group), providers=made, retry=RETRY)
        self.runner, self.script = SteppedRunner(NO_LIMIT), self.provider.script
        self.monitor = HungCallMonitor(self.cluster.view, self.executors, self.runner)
        self.executors.carry_out = self.carry_out

    def carry_out(self, provisioner, command):
        with self.monitor.watch(provisioner, command):
            return provisioner.carry_out(command)

    def remove_nodes(self):
        self.run(1)
        self.cluster.update_desired(shape(replace(self.group, count=0), generation=2))

    def warnings_after(self, seconds):
        """Let the time pass, and return the warnings once the monitor has checked the calls."""
        self.run(seconds)
        self.runner.advance(seconds + TICK_S)
        assert self.monitor._loop.flush(DEADLINE_S)
        return self.runner.warnings


@pytest.fixture
def watched():
    worlds = []
    yield lambda *given, **options: worlds.append(Watched(*given, **options)) or worlds[-1]
    for world in worlds:
        world.close()
        world.monitor.close()


def test_a_hung_stop_warns_of_the_machine_and_its_cost_until_the_call_returns(watched):
    world = watched(boot=BootSpec(lifecycle=Lifecycle()), price_per_hour=1.5)
    world.slow(world.script.stop(), HOUR)
    world.remove_nodes()
    machine = world.node("w-0").record.lease.lease_id

    assert world.warnings_after(TIMEOUT - 1) == []
    [warning] = world.warnings_after(HOUR - TIMEOUT)
    assert warning == (
        f"provider memory has not answered a call in time: w-0 on machine {machine} (stop its "
        "command); a machine may stay until its call returns, which costs $1.50 an hour; if this "
        "lasts, restart the reconciler, or destroy the machine at the provider yourself"
    )
    assert world.warnings_after(2) == [] and len(world.runner.published) == 1


def test_the_warning_about_a_call_that_is_overtaken_ends_with_the_machine(watched):
    world = watched(provider=MemoryProvider, boot=BootSpec(lifecycle=Lifecycle()))
    world.slow(world.script.stop(), HOUR)
    world.remove_nodes()

    [warning] = world.warnings_after(TIMEOUT + 1)

    assert "w-0 on machine" in warning and warning.endswith("is destroyed anyway")
    assert world.warnings_after(60) == [] and not world.live


def test_a_hung_call_warns_although_an_overtaken_call_still_hangs(watched):
    world = watched(provider=MemoryProvider)
    world.slow(world.script.destroy(), HOUR)
    world.remove_nodes()
    world.warnings_after(TIMEOUT + 1)
    assert world.warnings_after(60) == [] and world.monitor._loop.join(DEADLINE_S)

    world.slow(world.script.create(), HOUR)
    world.cluster.update_desired(shape(world.group, generation=3))
    world.run(TIMEOUT + 1)
    world.runner.advance(TIMEOUT + 1)

    until(lambda: any("make its machine" in text for text in world.runner.warnings))


def test_a_provider_that_gets_no_more_creates_has_a_warning_until_a_call_returns(
    watched, monkeypatch
):
    monkeypatch.setattr(executor, "ABANDONED_PER_PROVIDER", 1)
    world = watched(provider=MemoryProvider)
    world.slow(world.script.destroy(), HOUR)
    world.remove_nodes()

    [warning] = world.warnings_after(HOUR - 10)

    assert "provider memory is asked for no more machines" in warning and not world.live
    assert world.warnings_after(20) == []


def test_a_destroy_that_is_polled_says_only_once_that_it_overtakes_a_call(watched):
    world = watched(provider=MemoryProvider, boot=BootSpec(lifecycle=Lifecycle()))
    world.slow(world.script.stop(), HOUR)
    world.script.destroy().play(lambda _call, _effect: False, times=5)
    world.remove_nodes()

    world.run_until(lambda: not world.live, within=HOUR)

    assert sum("is now asked to destroy" in text for text in world.runner.published) == 1


@pytest.mark.parametrize("provider", [MemoryProvider, OneCallAtATime])
def test_a_hung_create_warns_for_as_long_as_it_lasts_even_if_its_node_is_removed(watched, provider):
    world = watched(provider=provider)
    world.slow(world.script.create(), HOUR)
    world.remove_nodes()

    [warning] = world.warnings_after(HOUR - 2)

    assert "w-0 (make its machine); a machine may have been made" in warning
    assert world.warnings_after(2) == []


def test_many_hung_calls_share_one_warning(watched):
    world = watched(8, price_per_hour=1)
    world.slow(world.script.start(), HOUR, times=None)
    world.run(1)

    [warning] = world.warnings_after(TIMEOUT + 1)

    assert "8 calls" in warning and "and 5 more" in warning and "$8.00 an hour in total" in warning


@pytest.mark.parametrize(
    ("call", "boot"),
    [
        (
            "fetch",
            BootSpec(lifecycle=Lifecycle(outputs=("a",), outputs_to="/o", fetch_timeout=600)),
        ),
        ("stop", BootSpec(stop_time=timedelta(seconds=600), lifecycle=Lifecycle())),
    ],
)
def test_a_call_gets_no_warning_within_its_groups_own_time_limit(watched, call, boot):
    world = watched(boot=boot)
    world.slow(getattr(world.script, call)(), HOUR)
    world.remove_nodes()

    assert world.warnings_after(599) == []
    assert len(world.warnings_after(60)) == 1


def test_a_start_gets_no_warning_while_its_files_are_being_copied(watched):
    world = watched()
    world.may_pause()

    def copy_and_hang(_call, _effect):
        for _ in range(20):
            copying = BootstrapObserved(1, BootstrapStage.COPYING)
            world.cluster.observe("w-0", 1, copying)
            world.pause(TIMEOUT / 2)
        world.pause(HOUR)

    world.script.start().play(copy_and_hang)

    assert world.warnings_after(10 * TIMEOUT) == []
    assert len(world.warnings_after(TIMEOUT)) == 1


def test_a_call_that_times_out_in_a_suspension_gets_no_warning_and_is_not_overtaken(watched):
    world = watched(provider=MemoryProvider, boot=BootSpec(lifecycle=Lifecycle()))
    world.slow(world.script.stop(), HOUR + 5)
    world.remove_nodes()
    world.settle()

    world.cluster.clock.advance(timedelta(seconds=HOUR))

    assert world.warnings_after(4) == [] and world.live
    assert world.warnings_after(2) == [] and not world.live
    assert world.runner.published == []


def test_the_warning_follows_a_shortened_operation_timeout(watched):
    world = watched()
    world.slow(world.script.destroy(), HOUR)
    world.cluster.update_retry(replace(RETRY, operation_timeout=timedelta(seconds=2)))
    world.remove_nodes()

    assert len(world.warnings_after(3)) == 1


def test_a_real_cluster_destroys_the_machine_of_a_hung_cancel_and_says_so(tmp_path):
    provider, events = MemoryProvider(auto_join=False), []
    hang = provider.script.cancel().hang()
    short = timedelta(seconds=0.2)
    retry = replace(QUICK, operation_timeout=short, cancel_timeout=short)
    options = {"retry": retry, "trace": tmp_path / "trace", "debug_invariants": True}
    with start(provider, on_event=events.append, **options) as cluster:
        until(lambda: any(node.session_id for node in cluster.status().nodes))

        cluster.update_desired(nodes(0, generation=2))

        cluster.wait_converged(timeout=DEADLINE_S)
        assert provider.world.size == 0
        named = "g-0 on machine memory-7-g-0-1 (stop its command); the provider is now asked"
        until(lambda: any(e.kind is EventKind.WARNING and named in e.text for e in events))
        until(lambda: not cluster.status().warnings)
        hang.release()
    assert proved(tmp_path / "trace").effects_compared >= 4


def test_a_provider_call_that_gets_no_thread_warns_until_one_starts():
    with started(count=0) as cluster:
        with refusing_threads():
            cluster.update_desired(nodes(1, generation=2))
            [warning] = until(lambda: cluster.status(details=False).warnings)

        assert warning.startswith("a provider call cannot start, because the system refuses")
        cluster.wait_converged(timeout=DEADLINE_S)
        assert not cluster.status().warnings
