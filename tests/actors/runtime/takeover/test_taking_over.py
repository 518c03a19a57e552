"""A cluster with a store is closed without a drain, and the next one takes its nodes over."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler import BootSpec, DrainIncomplete
from cluster_reconciler.actors import StartFailed
from cluster_reconciler.actors.runtime.takeover import from_store
from cluster_reconciler.actors.store.file import RunStore
from cluster_reconciler.actors.store.first_state import NodesWithLeftoverMachines
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.actors.trace.reader import read_trace
from cluster_reconciler.actors.trace.replay import Replay
from cluster_reconciler.executors.provider import LeaseState
from cluster_reconciler.executors.providers.memory import CallKind, MemoryProvider
from tests.kits.hangs import releasing
from tests.kits.runtime.cluster_kit import QUICK, identity, nodes, start
from tests.kits.runtime.keeping import Keeping
from tests.kits.waiting import DEADLINE_S, NEVER, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]
SHORT = timedelta(milliseconds=10)


class Run:
    """One process after another, over the same machines and file."""

    def __init__(self, folder):
        self.provider, self.file, self.cluster = Keeping(), folder / "run.json", None

    def start(self, wanted, **options):
        retry = replace(QUICK, endpoint_probe_interval=SHORT, stable_after=timedelta(0))
        options = {"retry": retry, "store": self.file, "debug_invariants": True} | options
        self.cluster = start(self.provider, shape=wanted, **options)
        return self.cluster

    def attempts(self):
        return [node.attempt for node in self.cluster.wait_converged(DEADLINE_S).nodes]

    def leave(self):
        self.cluster.close(drain=False)
        assert self.cluster.internals.assembly.actor.broken is None

    def left_with(self, wanted, **options):
        self.start(wanted, **options).wait_converged(DEADLINE_S)
        self.leave()

    def node(self, number=0):
        return self.cluster.status().nodes[number]


@pytest.fixture
def run(tmp_path):
    made = Run(tmp_path)
    yield made
    made.leave()


def running(command, name="g", count=1, env=None, **keys):
    boot = BootSpec(start_swactor_command=command, env=env or {})
    return replace(group(name, count), boot=boot, **keys)


def test_a_restarted_reconciler_keeps_only_the_machines_that_still_match_the_cluster_definition(
    run, tmp_path
):
    run.left_with(shape(group("a", 2), group("b"), group("c")))
    run.provider.remove(identity("a-1", 2))

    cluster = run.start(shape(group("a", 2), running("new", "b")), trace=tmp_path / "trace")

    assert sorted(run.attempts()) == [1, 5, 6]
    assert cluster.found == NodesWithLeftoverMachines(
        ("a-0",), ("b-0",), ("c-0",), ("a-1",), reasons={"b-0": "outdated", "c-0": "unwanted"}
    )
    assert str(cluster.found).endswith("earlier start: 1 kept, 1 to replace, 1 removed, 1 gone")
    assert cluster.status().unattended == Keeping.unattended
    assert run.provider.world.size == 3
    run.leave()
    header, *lines = read_trace(tmp_path / "trace")
    replay = Replay(header)
    assert len(list(replay.run(lines))) == replay.compared > 10
    assert replay.status.converged


def test_a_new_reconciler_continues_the_restart_counts_and_attempt_numbering_of_its_predecessor(
    run,
):
    run.provider.script.start("g-0").fail_later(times=2)
    run.left_with(nodes(1))

    with run.start(nodes(1)):
        assert (run.attempts(), run.node().restarts) == ([3], 2)

    assert not run.start(nodes(1)).found
    assert (run.attempts(), run.node().restarts) == ([4], 0)


def test_a_reconciler_refuses_to_start_from_a_state_file_written_by_a_newer_release(run):
    run.left_with(shape(group("a"), group("b")))
    run.file.write_bytes(b'{"version": 99}')

    with pytest.raises(StartFailed, match=r"newer release.*upgrade"):
        run.start(shape(group("a")))

    assert run.file.read_bytes() == b'{"version": 99}'
    assert len(run.provider.list_leases(7)) == 2


@pytest.mark.parametrize("content", [b"", b'{"version": 1}'])
def test_a_new_reconciler_keeps_the_machines_of_unchanged_nodes_even_if_the_state_file_is_damaged(
    run, content
):
    run.left_with(shape(group("a"), group("b")))
    run.file.write_bytes(content)

    cluster = run.start(shape(group("a"), running("new", "b")))

    assert run.attempts() == [1, 1003]
    [warning] = cluster.status().warnings
    assert "is damaged" in warning
    assert run.file.with_name("run.json.refused-1").read_bytes() == content
    assert run.provider.expected[identity("b-0", 2)] == (None, "memory-7-b-0-2")


@pytest.mark.parametrize(
    ("listed", "is_kept"),
    [({"digest": "3-abc"}, True), ({"digest": ""}, True), ({"state": LeaseState.DEAD}, False)],
)
def test_a_restarted_reconciler_replaces_dead_machines_but_not_those_labelled_in_an_unknown_format(
    run, listed, is_kept
):
    run.left_with(nodes(1), store=None)
    run.provider.marked = lambda lease: replace(lease, **listed)

    run.start(nodes(1))

    assert (run.attempts() == [1], run.provider.world.size) == (is_kept, 1)


def test_a_new_reconciler_destroys_a_nodes_duplicate_machines_without_delaying_the_node(run):
    for attempt in (1, 2, 3):
        run.provider.create_lease(identity("g-0", attempt), nodes(1).expand()["g-0"])
    hang = run.provider.script.destroy("g-0").hang(times=2, limit=NEVER)

    with releasing(hang):
        cluster = run.start(nodes(1))

        until(lambda: len(run.provider.world.calls(CallKind.DESTROY_LEASE)) == 2, "both")
        until(lambda: cluster.status().counts.ready, "the node")
        assert len(cluster.possibly_left()) == 3
    assert run.attempts() == [3]
    assert run.provider.world.live == {identity("g-0", 3)}


def test_a_new_reconciler_destroys_the_machines_left_by_an_interrupted_drain(run):
    run.start(nodes(1)).wait_converged(DEADLINE_S)
    run.provider.script.destroy().unfinished(times=None)
    with pytest.raises(DrainIncomplete):
        run.cluster.drain(0)
    assert RunStore(run.file).read().draining
    run.leave()

    run.start(nodes(1))

    assert (run.attempts(), run.provider.world.size) == ([2], 1)


def test_a_new_reconciler_replaces_machines_whose_provider_cannot_keep_nodes_running_unattended(
    run,
):
    run.provider = MemoryProvider()
    run.left_with(nodes(1))

    assert run.start(nodes(1)).found == NodesWithLeftoverMachines(
        replaced=("g-0",), reasons={"g-0": "no_takeover"}
    )
    assert (run.attempts(), run.provider.world.size) == ([2], 1)


def test_machines_of_an_unconfigured_provider_are_reported_as_leftover_until_the_provider_is_added_back(
    run,
):
    run.left_with(nodes(1))
    other, moved = Keeping("other"), shape(running("", provider="other"))

    status = run.start(moved, providers=[other]).wait_converged(DEADLINE_S)

    assert "provider memory is missing" in status.warnings[0]
    with pytest.raises(DrainIncomplete, match="memory-7-g-0-1"):
        run.cluster.close()
    run.provider.script.list().empty()
    run.left_with(moved, providers=[other, run.provider])
    assert run.provider.world.size == 0


@pytest.mark.parametrize("fault", ["hang", "refuse", "empty"])
def test_a_new_reconciler_keeps_running_nodes_even_if_the_provider_fails_to_list_their_machines(
    run, monkeypatch, fault
):
    monkeypatch.setattr(from_store, "SHORT_TIMEOUT", SHORT if fault == "hang" else NEVER)
    run.left_with(nodes(1))
    getattr(run.provider.script.list(), fault)()

    run.start(nodes(1))

    assert run.attempts() == [1]
    assert run.provider.expected[identity("g-0", 1)][1] == "memory-7-g-0-1"


def test_a_new_reconciler_keeps_a_running_node_whose_secret_is_temporarily_unreadable(
    run, monkeypatch
):
    wanted = shape(running("serve", env={"TOKEN": "env:A_TOKEN"}))
    monkeypatch.setenv("A_TOKEN", "a secret value")
    run.left_with(wanted)
    assert "a secret value" not in run.file.read_text()
    monkeypatch.delenv("A_TOKEN")
    run.provider.script.lookup("g-0").refuse(times=2)

    run.start(wanted, retry=replace(QUICK, join_timeout=SHORT, endpoint_timeout=SHORT))

    until(lambda: run.node().consecutive_failures > 3, "two starts")
    assert "A_TOKEN" in run.node().last_error
    monkeypatch.setenv("A_TOKEN", "a secret value")
    assert run.attempts() == [1]


def test_a_restarted_reconciler_replaces_a_node_that_it_cannot_reconnect_to_in_time(run):
    run.left_with(nodes(1))
    run.provider.unattended = 5 * SHORT
    run.provider.script.start("g-0", attempt=1).refuse(times=None)

    run.start(nodes(1))

    assert run.attempts() == [2]


def test_a_restarted_reconciler_reconnects_to_a_worker_even_if_a_node_that_it_depends_on_is_gone(
    run,
):
    wanted = shape(group("a"), running("work", "b", env={"A": "address:a-0"}))
    run.left_with(wanted)
    run.provider.remove(identity("a-0", 1))
    run.provider.script.create("a-0").refuse(times=None)

    run.start(wanted)

    until(lambda: run.node(1).ready, "b-0")
    assert run.node(1).attempt == 2


@pytest.mark.parametrize("has_begun", [False, True])
def test_a_rolling_update_respects_max_unavailable_across_a_reconciler_restart(run, has_begun):
    # given a change whose new nodes do not get ready
    old, new = (shape(running(command, count=4, max_unavailable=1)) for command in ("v1", "v2"))
    run.start(old).wait_converged(DEADLINE_S)
    if has_begun:
        run.provider.script.create().refuse(times=None)
        run.cluster.update_desired(replace(new, generation=2))
        until(lambda: run.node().last_error, "the first new node")
    run.leave()
    run.provider.script.create().refuse(times=None)

    run.start(new)

    until(lambda: run.node().last_error and run.cluster.status().counts.ready == 3, "a stop")
    assert {one.attempt for one in run.provider.world.live} == {2, 3, 4}
    run.provider.script.clear()
    assert run.attempts() == [5, 6, 7, 8]


def test_a_stopped_node_stays_stopped_after_a_reconciler_restart(run):
    run.start(nodes(2)).stop_nodes(["g-1"])
    run.attempts()
    run.leave()

    run.start(nodes(2))

    assert run.attempts() == [1, None]
