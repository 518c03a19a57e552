"""A lost machine is excused only with proof that its command was not requested.

A planted fault removes that proof, and the command then begins twice.
"""

import sys

import pytest
from msgspec.structs import replace

from tests.kits.clouds.batch_kit import Batch
from tests.kits.clouds.expiry_kit import Site
from tests.kits.waiting import until
from tests.proofs.outage_sweep import NEVER, NO_RETRIES, PLACES, Sweep, sweep_on
from tests.proofs.tapped_reconciler import planted

FAULT = "unrecorded-starts"
_LINE = """
import os, subprocess, sys, threading
request, is_delivered, broken, *words = sys.argv[1:]
agent = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
def answer():
    while data := agent.stdout.read(65536):
        os.path.exists(broken) or os.write(1, data)
    os._exit(0)
threading.Thread(target=answer).start()
for line in sys.stdin.buffer:
    if line.startswith(b'{"t": "%s"' % request.encode()):
        open(broken, "w").close()
        is_delivered and agent.stdin.write(line)
    os.path.exists(broken) or agent.stdin.write(line)
os._exit(0)
"""


class BreakingBatch(Batch):
    """The line to its first machine goes silent at `request`, and then the file `broken` exists."""

    def __init__(self, request, is_delivered, broken):
        super().__init__(shared_disk=None)
        self._line = sys.executable, "-Ic", _LINE, request, "yes" * is_delivered, str(broken)

    def list(self, tags):
        def with_line(machine):
            if machine.id != "m0" or machine.address is None:
                return machine
            env, mark, *words = machine.address.words
            address = replace(machine.address, words=(env, mark, *self._line, *words))
            return replace(machine, address=address)

        return [*map(with_line, super().list(tags))]


@pytest.fixture(autouse=True)
def own_state(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def lose_machine_at(folder, request, *, is_delivered):
    """Return the result of a job without retries, and how often its command has begun."""
    site, broken = Site(folder), folder / "broken"
    site.batch = BreakingBatch(request, is_delivered, broken)
    (folder / "code").mkdir()
    (folder / "code/job.sh").write_text('echo x >>"$STARTS"; echo done >state')
    try:
        with site.running("sh job.sh", inputs={"job.sh": folder / "code/job.sh"}) as cluster:
            until(broken.exists, f"the request `{request}` is sent")
            site.await_starts(int(request == "start" and is_delivered))
            site.batch.kill("m0", "its host has failed")
            result = until(lambda: cluster.status().nodes[0].result, cluster.status)
    finally:
        site.batch.end()
    return result, len(site.starts())


@pytest.mark.process
@pytest.mark.parametrize(
    ("lost_request", "is_delivered", "expected"),
    [
        pytest.param("upload", False, ("succeeded", 1), id="during the upload"),
        pytest.param("start", False, ("failed", 0), id="the start request is lost"),
        pytest.param("start", True, ("failed", 1), id="only its answer is lost"),
    ],
)
def test_a_job_without_retries_gets_another_machine_only_if_its_start_was_not_requested(
    tmp_path, lost_request, is_delivered, expected
):
    assert lose_machine_at(tmp_path, lost_request, is_delivered=is_delivered) == expected


@pytest.mark.process
def test_without_the_record_of_start_requests_a_command_whose_answer_is_lost_begins_twice(tmp_path):
    with planted(FAULT):
        assert lose_machine_at(tmp_path, "start", is_delivered=True) == ("succeeded", 2)


@pytest.mark.proof
@pytest.mark.timeout(900)
@pytest.mark.parametrize("keys", [NO_RETRIES, NEVER], ids=["retries-0", "never"])
@pytest.mark.parametrize("kind", PLACES)
def test_through_outages_and_kills_no_command_begins_twice_and_no_excused_task_fails(
    tmp_path, kind, keys
):
    assert not sweep_on(kind, tmp_path, keys=keys)


@pytest.mark.proof
def test_the_sweep_finds_that_start_requests_are_not_recorded(tmp_path):
    faults = sweep_on("ssh", tmp_path, troubles=[Sweep.lose_answer_to_start], fault=FAULT)

    assert "began twice" in faults
