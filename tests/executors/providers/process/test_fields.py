"""Events and the status have exit code, stream and host, for local nodes and for a `Machines`."""

import shlex
import sys
from contextlib import ExitStack

import pytest

from cluster_reconciler import (
    BootSpec,
    Cluster,
    ClusterShape,
    DesiredNodeShape,
    EventKind,
    ProcessProvider,
    ReadyCheck,
    RunNodeGroupSpec,
)
from cluster_reconciler.executors.providers.common.reporter import end_from_state
from cluster_reconciler.executors.providers.process.session import LocalSession
from cluster_reconciler.executors.providers.remote.provider import MachinesProvider
from tests.kits.conformance.subjects import Here
from tests.kits.node_ends import assert_end, each_end, first_event
from tests.kits.ports import free_port
from tests.kits.trace.replay_kit import proved
from tests.kits.waiting import DEADLINE_S

KINDS = {
    "swarm": (ProcessProvider, "localhost"),
    "attached": (lambda: ProcessProvider(unattended=60), "localhost"),
    "machines": (lambda: MachinesProvider(Here({})), "127.0.0.1"),
}


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))

    def started(provider, command, store=None, **boot):
        group = RunNodeGroupSpec(
            group_id="w",
            count=1,
            provider=provider.kind,
            shape=DesiredNodeShape(options={"join_after": "0.02"}),
            boot=BootSpec(start_swactor_command=command, **boot),
        )
        shape, trace = ClusterShape(groups=(group,)), None if store else tmp_path / "trace"
        cluster = Cluster.start(shape, providers=[provider], trace=trace, store=store)
        return stack.enter_context(cluster)

    with ExitStack() as stack:
        yield started


@pytest.fixture
def on_cue(tmp_path):
    """A command, and a function that lets it exit once with 7."""
    cue = tmp_path / "cue"
    return f"until rm {cue} 2>/dev/null; do sleep 0.02; done; exit 7", cue.touch


@pytest.mark.process
@each_end
def test_an_ended_local_node_reports_its_exit_code_and_host(start, command, boot, code, words):
    cluster = start(ProcessProvider(), command, **boot)

    assert_end(cluster, code, words, "localhost")


@pytest.mark.process
@pytest.mark.parametrize("kind", KINDS)
def test_a_nodes_last_exit_code_is_still_reported_after_its_restart(start, on_cue, tmp_path, kind):
    (make, host), (command, end) = KINDS[kind], on_cue
    cluster = start(make(), command)
    assert first_event(cluster, EventKind.READY).host == host

    end()
    first_event(cluster, EventKind.RESTARTED)

    assert_end(cluster, 7, "exited with code 7", host)
    cluster.close()
    proved(tmp_path / "trace")


@pytest.mark.process
@pytest.mark.parametrize(
    ("answer", "code"),
    [(None, 7), (lambda _: 1 / 0, None), (str, None)],
    ids=["known", "raises", "text"],
)
def test_a_nodes_exit_code_is_queried_from_the_provider_if_it_disconnects_before_its_exit_is_reported(
    start, on_cue, monkeypatch, answer, code
):
    provider, (command, end) = ProcessProvider(), on_cue
    provider.exit_code_of = answer or provider.exit_code_of
    cluster = start(provider, command)
    cluster.wait_converged(DEADLINE_S)
    monkeypatch.setattr(LocalSession, "fail", lambda *_: None)

    end()

    assert_end(cluster, code, "exited with code 7", "localhost")


@pytest.mark.parametrize("reason", [None, "its check failed: `ready.command` exited with code 1"])
def test_a_command_stopped_by_its_supervising_process_has_no_reported_exit_code(reason):
    assert end_from_state({"stage": "ended", "reason": reason, "code": 1}).exit_code is None


@pytest.mark.process
def test_an_output_event_has_its_stream_and_line_number(start):
    cluster = start(ProcessProvider(), "echo 'stdout[9] x' >&2; sleep 99")

    event = first_event(cluster, EventKind.OUTPUT)

    assert (event.stream, event.line_number, event.line) == ("stderr", 1, "stdout[9] x")
    assert event.text == "stderr[1] stdout[9] x"


@pytest.mark.process
def test_status_still_shows_a_nodes_host_address_and_port_after_a_reconciler_restart(
    start, tmp_path
):
    port = free_port()
    server = f"{shlex.quote(sys.executable)} -m http.server -b 127.0.0.1 {port}"

    def resume():
        provider = ProcessProvider(unattended=60, address="127.0.0.2")
        cluster = start(provider, server, tmp_path / "store", ready=ReadyCheck(port=port))
        cluster.wait_converged(DEADLINE_S)
        return cluster

    resume().close(drain=False)

    [node] = resume().status(details=False).nodes

    assert (node.host, node.address, node.ports) == ("localhost", "127.0.0.2", (str(port),))
    assert (node.restarts, node.exit_code) == (0, None)
