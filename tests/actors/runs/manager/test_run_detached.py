"""`run -d` leaves a job in the background, and says how to get at it."""

import re
from pathlib import Path

import pytest

from tests.kits.waiting import until

pytestmark = pytest.mark.process

JOB = (
    "--outputs out -- sh -c 'echo on; until [ -e go ]; do sleep 0.05; done; echo $A >out; exit $A'"
)


def test_starting_a_detached_job_prints_the_commands_to_follow_and_stop_it(user):
    said = user(f"run -d -e A=3 {JOB}")
    wait, logs, down = re.findall("`(.*?)`", said)
    name = wait.removeprefix("wait -r ")
    assert (logs, down) == (f"logs -f -r {name}", f"down -r {name}")
    assert [(r["name"], r["finishes_jobs"]) for r in user.json("ps")["runs"]] == [(name, True)]

    assert "choose another --name" in user(f"run -d --name {name} -- true", 2)
    assert "is up already" in user(f"run -d --name {name} -e A=3 {JOB}")
    Path("go").touch()

    assert f"the same `run` with `--name {name} --resume`" in user(wait, 5)
    assert user(logs) == "job-0 | on\n"
    assert Path("outputs/job-0/out").read_text() == "3\n"


def test_a_detached_job_survives_its_reconciler_and_runs_only_once(user):
    user(f"run -d --name night -e A=0 {JOB}")
    until(lambda: "on" in user("logs night"))

    user.kill(name="night")
    Path("go").touch()
    until(Path("out").exists)

    assert "1 of 1 job succeeded" in user("wait night")
    assert user("logs night --all") == "job-0 | on\n"
    assert Path("outputs/job-0/out").read_text() == "0\n"
