"""Which jobs of a made-up listing are ours.  No cluster runs."""

import json
import time

import pytest

from cluster_reconciler import ProviderError
from cluster_reconciler.executors.providers.common.ownership import OWNER
from cluster_reconciler.executors.providers.remote.transport.programs import (
    ProgramResult,
    ProgramRunner,
)
from cluster_reconciler.executors.providers.slurm.clients import SlurmCommands
from cluster_reconciler.executors.providers.slurm.machines import SlurmMachines
from cluster_reconciler.messages import DesiredNodeShape
from tests.kits.waiting import DEADLINE_S

TAGS, NOW = {OWNER: "me"}, 1_800_000_000


class Controller:
    """It has one job, number 7."""

    def __init__(self):
        self.job, self.cancelled, self.answers = {}, [], True

    def run(self, words, **_):
        if "sbatch" in words:
            given = dict(
                word[2:].split("=", 1) for word in words if word[:2] == "--" and "=" in word
            )
            self.job = {"state": "RUNNING", "at": NOW, "name": given["job-name"], "comment": given["comment"]}  # fmt: skip
            return (
                ProgramResult(0, "7\n", "")
                if self.answers
                else ProgramResult(1, "", "Socket timed out")
            )
        if "sh" in words:  # Its host's name resolves.
            return ProgramResult(0, "", "")
        if "scancel" in words:
            self.cancelled.append(words[-1])
        line = "7|{state}|n1|1:00|1:00|1|2|N/A|0|0|p|{at}|u|q|a|node=1|None|{name}|{comment}|\n"
        return ProgramResult(0, line.format(**self.job), "")


@pytest.fixture
def controller(tmp_path, monkeypatch):
    made = Controller()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(ProgramRunner, "run", made.run)
    monkeypatch.setattr(time, "time", lambda: NOW)
    return made


def process():
    clients = SlurmCommands(None, "python3", None)
    return SlurmMachines(clients, python="python3", poll_s=0, timeout=DEADLINE_S, run_name="my run")


def submitted():
    (machines := process()).create("cr-w", TAGS, DesiredNodeShape())
    return machines


@pytest.mark.parametrize("is_taken_over", [False, True])
@pytest.mark.parametrize(
    "change",
    [
        {"comment": "(null)"},
        {"comment": json.dumps({"project": 42}), "at": NOW + 900},
        {"name": "a|b"},
        {"name": "two\nlines", "comment": "mine"},
    ],
)
def test_a_slurm_job_with_an_edited_name_or_comment_is_still_listed_and_cancelled(
    controller, change, is_taken_over
):
    machines = submitted()
    address = process().address("7")
    assert controller.job["name"] == "my-run.cr-w"

    controller.job |= change
    machines = process() if is_taken_over else machines

    assert [(one.id, one.tags, one.address) for one in machines.list(TAGS)] == [
        ("7", TAGS, address)
    ]
    assert (machines.destroy("7"), controller.cancelled) == (False, ["7"])


@pytest.mark.parametrize("is_taken_over", [False, True])
def test_an_unrelated_slurm_job_that_reuses_the_job_id_is_not_cancelled(controller, is_taken_over):
    machines = submitted()

    controller.job |= {"name": "bash", "comment": "(null)", "at": NOW + 10}
    machines = process() if is_taken_over else machines

    assert machines.list(TAGS) == []
    assert (machines.destroy("7"), controller.cancelled) == (True, [])


def test_a_renamed_slurm_job_is_still_recognized_when_slurms_clock_is_ten_minutes_behind(
    controller,
):
    machines = submitted()
    controller.job["at"] -= 600
    machines.list(TAGS)

    controller.job |= {"name": "best", "comment": "mine"}

    assert [one.id for one in process().list(TAGS)] == ["7"]


def test_a_slurm_job_whose_sbatch_timed_out_is_found_even_if_its_comment_field_was_overwritten(
    controller,
):
    controller.answers = False
    with pytest.raises(ProviderError):
        submitted()

    controller.job["comment"] = "project=42"

    assert [one.id for one in process().list(TAGS)] == ["7"]


def test_the_reason_a_slurm_job_ended_is_still_listed_after_its_local_record_is_removed(
    controller, tmp_path
):
    submitted()
    controller.job |= {"state": "TIMEOUT", "comment": "mine"}
    machines = process()

    causes = [one.cause for _ in range(2) for one in machines.list(TAGS)]

    assert causes == ["it has reached its wall time of 1:00 (TIMEOUT)"] * 2
    assert [*tmp_path.rglob("*.json")] == []
