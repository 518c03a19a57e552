"""What the status says about a download that stands still, and about one that is only slow."""

import filecmp
import os
import signal
from contextlib import ExitStack, contextmanager, suppress

import pytest

from cluster_reconciler import EventKind
from cluster_reconciler.executors.node.machine import descendants, read_proc
from cluster_reconciler.executors.support.watchdog import TICK_S, WATCHDOG
from cluster_reconciler.messages import Lifecycle
from tests.kits.ssh.slow_line import SlowLine
from tests.kits.ssh.ssh_kit import assert_clean, workers
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.server

SIZE = 20_000_000
"""Much more than the buffers on the way hold, so that a frozen sshd stops the download."""


class Download:
    """A job on a real host, whose model trickles in until `speed_up`."""

    def __init__(self, lab, start, folder, stack):
        self.host, self.model = lab.host(), folder / "w-0" / "model"
        stack.enter_context(SlowLine(lab, self.host).trickling_after(SIZE // 20, from_host=True))
        self.speed_up = stack.close
        lifecycle = Lifecycle(restart="never", outputs=("model",), outputs_to=str(folder))
        command = f"head -c {SIZE} /dev/urandom | tee ~/original > model; echo ran >> ~/runs"
        self.cluster = start(workers(1, command, lifecycle=lifecycle))
        self.await_progress()

    def await_progress(self):
        seen = set()

        def has_progressed():
            [node] = self.cluster.status(details=False).nodes
            if node.wait_kind == "fetch":
                seen.add(node.waits_for)
            return len(seen) > 1

        until(has_progressed, self.cluster.status)

    def sessions(self):
        below = descendants(self.host.sshd.pid)
        return [pid for pid in below if b"@notty" in read_proc(pid, "cmdline")]

    def finish(self):
        """Check that the job's only run has left a whole result, and return the warning events."""
        [node] = self.cluster.wait_finished(DEADLINE_S).nodes
        assert (node.result, (self.host.home / "runs").read_text()) == ("succeeded", "ran\n")
        assert filecmp.cmp(self.model, self.host.home / "original", shallow=False)
        until(lambda: not self.cluster.status().warnings, self.cluster.status)
        self.cluster.close()
        events = self.cluster.events(past=True)
        return [event.text for event in events if event.kind is EventKind.WARNING]


@pytest.fixture
def download(lab, start, tmp_path):
    with ExitStack() as stack:
        yield Download(lab, start, tmp_path / "outputs", stack)


@contextmanager
def frozen(pids):
    def send(pid, number):
        with suppress(ProcessLookupError):
            os.kill(pid, number)

    assert pids
    with ExitStack() as stack:
        for pid in pids:
            stack.callback(send, pid, signal.SIGCONT)
            send(pid, signal.SIGSTOP)
        yield


def test_an_sshd_that_is_frozen_during_a_fetch_is_named_and_the_result_arrives_once_it_resumes(
    download,
):
    def status_with_bad_news():
        status = download.cluster.status(details=False)
        return status if status.warnings and status.nodes[0].last_error else None

    # when
    with frozen([download.host.sshd.pid, *download.sessions()]):
        download.speed_up()
        status = until(status_with_bad_news, download.cluster.status)

        # then
        [node] = status.nodes
        assert any(download.host.name in text for text in status.warnings)
        assert download.host.name in node.last_error
        assert (status.finished, node.phase, node.outputs) == (False, "finishing", None)
        assert not download.model.exists()

    # when it resumes, then
    assert download.finish()
    assert_clean([download.host])


def test_a_fetch_whose_ssh_session_is_frozen_warns_and_goes_on_in_a_new_session(download):
    with frozen(download.sessions()):
        download.speed_up()

        warnings = download.finish()

    assert any(download.host.name in text for text in warnings)
    assert_clean([download.host])


@pytest.mark.usefixtures("pings")
def test_a_download_that_makes_progress_gets_no_warning_however_long_it_takes(download):
    # when it outlasts the deadline of background work
    for _ in range(3):
        for _ in range(round(0.4 * download.cluster.internals.background.limit_s / TICK_S)):
            WATCHDOG.tick()
        download.await_progress()
    download.speed_up()

    # then
    assert download.finish() == []
