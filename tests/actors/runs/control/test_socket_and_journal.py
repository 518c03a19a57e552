"""The socket and the journal, without a cluster."""

import os
import socket
from contextlib import ExitStack, closing
from datetime import UTC, datetime

import pytest

from cluster_reconciler import ClusterEvent, RequestRefused, Run
from cluster_reconciler.actors.interfaces.cli import log
from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.results.logs import journal
from cluster_reconciler.actors.results.logs.journal import Journal, OutputReader
from cluster_reconciler.actors.runs.control.api import protocol
from cluster_reconciler.actors.runs.control.api.reports import RunEvent
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.runs.control.server import CLIENTS_MAX, Server
from tests.kits.background import SteppedRunner
from tests.kits.waiting import until


@pytest.fixture
def served(tmp_path):
    """A folder with a server, and a function that connects to it."""
    folder = RunFolder(tmp_path / "runs" / "1-a")
    assert folder.acquire()
    with (
        ExitStack() as opened,
        closing(Server(folder.path, lambda _: StoredSource(folder).last_status(), SteppedRunner())),
    ):

        def dial():
            peer = opened.enter_context(socket.socket(socket.AF_UNIX))
            with protocol.socket_path(folder.path) as path:
                peer.connect(path)
            protocol.receive(peer, 20)
            return peer

        yield folder, dial
    folder.release()


def test_idle_or_malformed_clients_do_not_block_the_control_socket(served):
    folder, dial = served
    for _ in range(2 * CLIENTS_MAX):
        dial().sendall(b"{")
    for line in (b"\xff\n", b'{"type":"new"}\n', b'{"type":"scale","counts":3}\n'):
        (peer := dial()).sendall(line)
        assert b"does not understand" in protocol.receive(peer, 20)
    assert Run(folder).status().run.pid == os.getpid()


def test_the_control_socket_rejects_another_user(served, monkeypatch):
    folder, dial = served
    assert folder.path.stat().st_mode & 0o777 == 0o700
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(ConnectionError):
        dial()


def test_a_reconciler_with_another_protocol_version_is_reported_as_such(served, monkeypatch):
    monkeypatch.setattr(protocol, "send", lambda peer, *_: peer.sendall(b'{"version":99}\n'))
    with pytest.raises(RequestRefused, match="another version"):
        Run(served[0]).status()


def printed(kept, numbers, node="w-0", attempt=1, stream="stdout"):
    for number in numbers:
        fields = {"stream": stream, "line_number": number, "line": str(number)}
        at = datetime.fromtimestamp(number, UTC)
        kept.add_output(ClusterEvent(at, "output", node, attempt, "", **fields))
    kept.flush()


def test_node_output_that_is_sent_again_after_a_reconciler_restart_is_not_stored_twice(
    tmp_path, monkeypatch
):
    # given a line of stderr that is overwritten, and a last line that a kill has cut
    monkeypatch.setattr(journal, "OUTPUT_PART", 50)
    first, reader = Journal(tmp_path), OutputReader(tmp_path)
    printed(first, [1], stream="stderr")
    printed(first, range(1, 100))
    with max(tmp_path.glob("output/w-0/*")).open("a") as file:
        file.write('["20')
    errors = [line.text for line in reader.read("w-0") if line.stream == "stderr"]
    assert errors == ["[lines that were not kept: 1]"]

    second = Journal(tmp_path)
    printed(second, [1], stream="stderr")
    printed(second, [*range(1, 101), 104])
    texts = [line.text for line in reader.read("w-0")]
    assert texts == ["100", "[lines that were not kept: 3]", "104"]


def test_stored_output_records_whether_each_line_was_printed_before_or_after_a_restart(
    tmp_path,
):
    # given a restart between two lines, whose event is still on its way
    at = datetime.fromtimestamp(1.5, UTC)
    restart = RunEvent(at, "restarted", "w-0", 1, "restarting", same_machine=True)
    kept = Journal(tmp_path, catch_up=lambda: kept.add(restart))

    printed(kept, [1, 2])

    assert [line.life for line in OutputReader(tmp_path).read("w-0")] == [0, 1]


def test_the_files_that_store_a_runs_events_and_node_output_are_limited_in_number_and_size(
    tmp_path, monkeypatch
):
    for name, value in {"OUTPUT_PART": 20, "EVENTS_PART": 500, "REMOVED_MAX": 1}.items():
        monkeypatch.setattr(journal, name, value)
    kept = Journal(tmp_path)
    for attempt in range(50):
        node = f"../w-{attempt % 5}"
        kept.add(RunEvent(datetime.now(UTC), "restarted", node, attempt, "restarting"))
        printed(kept, range(1, 50), node, attempt)
    kept.delete_removed_node_logs({"../w-0"})
    sizes = [path.stat().st_size for path in tmp_path.rglob("*") if path.is_file()]
    assert len(sizes) == 2 + 2 * journal.ATTEMPTS_MAX * 2
    lines = (x for path in tmp_path.glob("events/*") for x in path.read_bytes().splitlines())
    assert max(sizes) <= 500 + max(map(len, lines))


def test_the_node_output_writer_reports_a_full_disk_until_a_write_succeeds(tmp_path):
    kept, file = Journal(tmp_path), tmp_path / "output" / "w-0" / "1.0"
    printed(kept, [1])
    file.unlink()
    file.symlink_to("/dev/full")
    printed(kept, [2])
    assert "No space left" in kept.fault
    file.unlink()
    printed(kept, [3])
    assert (kept.fault, OutputReader(tmp_path).read("w-0")[-1].text) == (None, "3")


def test_the_reconcilers_own_log_passes_on_only_the_warnings_of_providers(tmp_path):
    noted = []
    name = "cluster_reconciler.executors.providers.process.leases"
    provider = log.logger.patch(lambda record: record.update(name=name))
    log.add_rotating_log(tmp_path / "log", Options(verbose=0), noted.append)
    try:
        provider.info("a detail")
        provider.warning("files are kept")
        log.logger.warning("of another part")
    finally:
        log.reset_log_to_stderr()

    assert noted == ["files are kept"]
    assert len(_all_text(tmp_path).splitlines()) == 3


def test_the_reconcilers_own_log_is_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(log, "LOG_BYTES_MAX", 1000)
    log.add_rotating_log(tmp_path / "log", Options(verbose=0), lambda _warning: None)
    try:
        for number in range(60):
            log.logger.warning("line {}.", number)
            until(lambda: f"line {number}." in _all_text(tmp_path))
    finally:
        log.reset_log_to_stderr()

    assert len(_all_text(tmp_path)) < 2300 and "line 0." not in _all_text(tmp_path)


def _all_text(folder):
    try:
        return "".join(path.read_text() for path in folder.iterdir())
    except FileNotFoundError:  # It was renamed just now.
        return _all_text(folder)
