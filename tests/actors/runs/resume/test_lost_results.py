"""A sweep whose reconciler was killed, and whose files are behind, damaged or missing."""

import os
import shutil
import signal
from contextlib import suppress

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.results.logs.journal import EventReader
from cluster_reconciler.actors.results.records.reader import read_records
from cluster_reconciler.actors.results.records.spend import recorded_spend
from cluster_reconciler.actors.results.records.writer import read_start_record, save_start_record
from cluster_reconciler.actors.runs.control.client.selection import find_run
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.store.file import RunStore
from tests.kits.variants import proofs
from tests.kits.waiting import until

pytestmark = pytest.mark.process


def killed_sweep(user):
    """Two jobs have succeeded and the third runs.  Also returns the files from before that."""
    here = user.folder
    (here / "cluster.toml").write_text(f"""name = "job"
[groups.t]
count = 3
parallel = 1
restart = "never"
outputs = ["model"]
command = '''i=$CLUSTER_RECONCILER_INDEX; echo $i >> {here}/ran; echo $i > model
until [ -e {here}/go-$i ]; do sleep 0.02; done'''
""")
    user("up -d")
    folder = find_run(None)
    until(lambda: len(StoredSource(folder).last_status().nodes) == 3)
    early = {name: (folder.path / name).read_bytes() for name in ("store.json", "status.json")}
    (here / "go-0").touch()
    (here / "go-1").touch()

    def is_stored():
        gone = [one for one in EventReader(folder.path).read() if one.kind == "destroyed"]
        return len(gone) == len(RunStore(folder.store).read().resting) == 2

    until(lambda: is_stored() and (here / "ran").read_text().split() == ["0", "1", "2"])
    user.kill()
    return folder, early


@pytest.mark.parametrize(
    ("fault", "has_records"),
    [
        ("is older", True),
        ("is older", False),
        ("is missing", False),
        ("is damaged", True),
        *proofs(("is missing", True), ("is damaged", False)),
    ],
)
def test_succeeded_jobs_do_not_rerun_when_the_state_file_is_outdated_or_lost(
    user, fault, has_records
):
    folder, early = killed_sweep(user)
    if not has_records:  # Version 0.4.0 wrote neither.
        shutil.rmtree("outputs/.results")
        (folder.path / "store.json.start").unlink()
    folder.store.write_bytes(early["store.json"] if fault == "is older" else b"torn")
    if fault == "is missing":
        folder.store.unlink()

    said = user("up -d")
    (user.folder / "go-2").touch()

    assert f"store.json {fault}" in said and "the success of 2 more jobs" in said
    assert "3 of 3 jobs succeeded" in user("wait")
    assert (user.folder / "ran").read_text().split() == ["0", "1", "2"]
    assert all(node["outputs"] for node in user.json("status")["nodes"])


def test_down_with_a_damaged_state_file_keeps_the_recorded_spend(user):
    folder, _ = killed_sweep(user)
    save_start_record(folder.store, replace(read_start_record(folder.store), spent=3.0))
    folder.store.write_text("torn")

    user("down")

    assert recorded_spend(read_records([f"{user.folder}/outputs"]).starts) == 3


def test_status_command_shows_the_latest_job_results_when_a_dead_reconciler_left_a_stale_status_file(
    user,
):
    folder, early = killed_sweep(user)
    (folder.path / "status.json").write_bytes(early["status.json"])

    status = user.json("status", 1)

    found = [(node["state"], node["exit_code"], bool(node["outputs"])) for node in status["nodes"]]
    assert found == [("succeeded", 0, True)] * 2 + [("unknown", None, False)]
    assert status["run"]["succeeded"] == 2
    assert "store.json" not in user("up -d")


def test_a_succeeded_job_does_not_rerun_when_an_outdated_state_file_shows_it_running(user):
    here = user.folder
    (here / "cluster.toml").write_text(
        "[groups.t]\nrestart = 'on-failure'\noutputs = ['model']\n"
        f"command = 'echo x >> {here}/ran; touch model; until [ -e {here}/go ]; do sleep 0.02; done'"
    )
    user("up -d --keep")
    folder = find_run(None)
    until(lambda: any(e.life and e.life.runs for e in RunStore(folder.store).read().attempts))
    early = folder.store.read_bytes()
    (here / "go").touch()
    until(lambda: any(event.kind == "destroyed" for event in EventReader(folder.path).read()))
    user.kill()
    folder.store.write_bytes(early)

    user("up -d")

    assert "1 of 1 job succeeded" in user("wait")
    assert (here / "ran").read_text() == "x\n"


@pytest.mark.parametrize("machine", ["is gone", "still runs"])
def test_an_unfinished_job_keeps_its_fetched_checkpoint_when_the_state_file_is_lost(user, machine):
    here = user.folder
    (here / "cluster.toml").write_text(f"""retry.initial_delay = "10ms"
[groups.t]
restart = "on-failure"
restart_on = "new-machine"
checkpoints = ["save"]
require_outputs = "written"
command = '''test -e save || {{ echo afresh | tee save >> {here}/ran; exit 1; }}
echo resumed >> {here}/ran; until [ -e {here}/go ]; do sleep 0.1; done'''
""")
    (ran := here / "ran").touch()
    user("up -d")
    folder = find_run(None)
    until(lambda: "resumed" in ran.read_text())
    [records] = here.glob("outputs/.results/*.jsonl")
    until(lambda: '"fetch":' in records.read_text(), "the record names the fetched checkpoint")
    user.kill()
    if machine == "is gone":
        (here / "go").touch()
        for pid in user.processes():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        until(lambda: not user.processes())
        shutil.rmtree(next(here.glob("state*/*/run-*/")))
    folder.store.write_text("torn")

    user("up -d")
    (here / "go").touch()

    assert "1 of 1 job succeeded" in user("wait")
    assert ran.read_text().split() == ["afresh"] + ["resumed"] * (2 if machine == "is gone" else 1)
