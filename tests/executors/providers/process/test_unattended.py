"""Nodes that outlive their provider, and the next provider that takes them over."""

import json
import math
import os
import shutil
import signal
import threading
from unittest.mock import Mock, patch

import pytest

from cluster_reconciler.executors.provider import LeaseState, ProviderError
from cluster_reconciler.executors.providers.common.reporter import STOPPED_EARLIER
from cluster_reconciler.executors.providers.digest import digest_of
from cluster_reconciler.executors.providers.process import kept, reader, session
from cluster_reconciler.executors.providers.process.spawning import KeeperProcess
from cluster_reconciler.messages import LogicalNodeSpec
from tests.kits.process.process_kit import KIND, STUBBORN, Ground
from tests.kits.waiting import NEVER, until

pytestmark = pytest.mark.process


POLITE = (
    "trap 'echo term; until [ -e go ]; do sleep 0.02; done; echo saved; exit' TERM; echo up; "
    "until [ -e fail ]; do sleep 0.02; done; echo broken >&2; exit 3"
)


@pytest.fixture
def new(tmp_path, containment):
    """Closes the provider before, and makes the next.  The path is too long for a socket."""
    grounds = []

    def make(unattended=60):
        if grounds:
            grounds[-1].provider.close()
        grounds.append(Ground(tmp_path / ("long" * 30), containment, unattended))
        return grounds[-1]

    yield make
    for ground in grounds:
        ground.close()


def polite(ground):
    node = ground.start(POLITE, stop_time=NEVER)
    node.wait_joined()
    node.wait_said("up")
    return node


def listed_dead(ground):
    until(lambda: ground.provider.list_leases(7)[0].state is LeaseState.DEAD, "a dead lease")
    return ground.provider.list_leases(7)[0].detail


def change_start(node, change):
    start = json.loads((path := node.directory / kept.START_FILE).read_text())
    change(start)
    path.write_text(json.dumps(start))


def test_a_restarted_provider_resumes_monitoring_a_local_command_that_is_still_running(new):
    pids = polite(new()).pids()

    ground = new()
    (lease,) = ground.provider.list_leases(7)
    node = polite(ground)

    assert lease.state is LeaseState.LIVE
    assert lease.digest == digest_of(LogicalNodeSpec(7, "n-0", "n", "worker", KIND))
    assert f"pid {pids['command']}," in ground.provider.describe_node(node.identity)["command"]
    node.touch("fail")
    assert node.wait_lost().startswith("exited with code 3: broken")


@pytest.mark.parametrize("attached", [True, False])
def test_a_restarted_provider_gracefully_stops_a_node_that_was_left_running(new, attached):
    (node := polite(new())).touch("go")
    ground = new(0)
    if attached:
        node = polite(ground)

    assert ground.destroy(node)

    assert (node.processes(), node.losses, ground.listed()) == ([], [], [])
    assert (ground.kept()[0] / "stdout.log").read_text() == "up\nterm\nsaved\n"


def test_a_restarted_provider_kills_a_leftover_node_that_ignores_sigterm(new):
    node = new().start(STUBBORN + "sleep 1000")
    node.wait_said("stubborn")
    assert new().destroy(node)
    assert not node.processes()


def test_a_node_left_without_a_reconciler_stops_after_the_most_recently_configured_timeout(
    new,
):
    polite(new()).touch("go")
    node = polite(new(0.1))
    assert listed_dead(new()).startswith("no reconciler was attached for 0.1 s")
    assert "saved" in (node.directory / "stdout.log").read_text()


def test_a_provider_that_stops_its_nodes_on_close_also_stops_adopted_nodes(
    new,
):
    polite(new())
    node = polite(ground := new(0))
    ground.provider.close()
    assert not node.processes()


def test_a_restarted_provider_does_not_rerun_a_command_that_exited_while_the_provider_was_down(new):
    node, ground = polite(new()), new()
    node.touch("fail")
    listed = lambda: ground.provider.list_leases(7)[0]
    until(lambda: listed().detail.startswith("exited with code 3: broken; "), "its exit")
    assert listed().state is LeaseState.LIVE  # A takeover attaches to it, and counts the exit.
    assert "code 3" in ground.start(POLITE, stop_time=NEVER).wait_lost()
    assert (node.directory / "stdout.log").read_text() == "up\n"


@pytest.mark.parametrize(("protocol", "reason"), [(1, "another command"), (99, "later release")])
def test_a_restarted_provider_does_not_adopt_a_node_with_a_different_command_or_newer_protocol(
    new, protocol, reason
):
    (old := polite(new())).touch("go")
    change_start(old, lambda start: start.update(protocol=protocol))
    node = (ground := new()).start("echo other")
    assert reason in node.wait_lost()
    assert ground.destroy(node)
    assert (node.joined.is_set(), node.said) == (False, ["up", "term", "saved"])


def test_a_local_node_started_before_a_reboot_is_listed_as_dead(new):
    change_start(polite(new()), lambda start: start["process"].update(boot_id="earlier"))
    assert listed_dead(new()).startswith("its machine has restarted")


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_an_adopted_node_is_reported_lost_if_its_supervising_process_dies_or_hangs(
    new, monkeypatch, number
):
    polite(new()).touch("go")
    for module in (reader, session):
        monkeypatch.setattr(module, "BEAT_SECONDS", 0.05)
    with patch.multiple(reader, MISSED_BEATS_MAX=math.inf, MISSED_BEATS_MAX_IF_BUSY=math.inf):
        node = polite(ground := new())

        os.kill(node.pids()["keeper"], number)

    assert node.wait_lost().startswith("its keeper ")
    assert ground.destroy(node)
    assert not node.processes()


def test_a_nodes_graceful_stop_continues_across_a_provider_restart(new):
    old = polite(ground := new())
    (stop := threading.Thread(target=ground.destroy, args=(old,))).start()
    old.wait_said("term")

    node = (ground := new()).start(POLITE, stop_time=NEVER)
    stop.join()

    assert node.wait_lost() == STOPPED_EARLIER
    node.touch("go")
    assert ground.destroy(node)
    assert (node.joined.is_set(), node.said) == (False, ["up", "term", "saved"])


@pytest.mark.parametrize("sent", [0, -300, None], ids=["nothing", "half the spec", "all"])
def test_a_command_whose_start_was_interrupted_runs_exactly_once_after_a_provider_restart(
    new, monkeypatch, sent
):
    write = KeeperProcess.write
    with monkeypatch.context() as patch:
        patch.setattr(KeeperProcess, "write", lambda keeper, data: write(keeper, data[:sent]))
        new().start(POLITE, stop_time=NEVER)
    node = polite(new())
    assert (node.directory / "stdout.log").read_text() == "up\n"


def test_a_local_node_fails_to_start_if_the_disk_is_too_full_to_record_that_it_started(
    new, monkeypatch
):
    monkeypatch.setattr(kept, "write_file", Mock(side_effect=OSError(28, "No space left")))
    node = (ground := new()).create()
    with pytest.raises(ProviderError, match="No space left"):
        ground.bootstrap(node)
    node.wait_gone()


def test_a_node_left_without_a_reconciler_stops_if_its_folder_is_removed(new):
    (node := new().start()).wait_joined()
    shutil.rmtree(node.directory)
    new()
    node.wait_gone()


def test_taking_the_run_lock_kills_a_leftover_node_whose_identity_file_is_corrupt(new):
    node = polite(new())
    (node.directory / "identity.json").write_text("{")
    new().provider.lock_run(7).close()
    assert not node.processes()
