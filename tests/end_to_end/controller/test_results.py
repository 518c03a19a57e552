"""Results come home and none is lost, also among other files, commands and laptops."""

import getpass
import json
import os
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from cluster_reconciler.actors.results.logs.journal import OutputReader
from cluster_reconciler.actors.results.records.reader import read_records
from cluster_reconciler.executors.node.machine import descendants
from tests.kits.clouds.ec2_kit import project_at_ec2
from tests.kits.clouds.fake_ec2 import REGION, SECRET
from tests.kits.ssh.controller import laptop_in
from tests.kits.waiting import until

pytestmark = pytest.mark.server

JOB = """
name = "train"
controller = "h0"

[groups.job]
provider = "process"
copy = "."
command = "until [ -e {go} ]; do sleep 0.1; done; cp input result"
restart = "never"
outputs = ["result"]
"""


@pytest.fixture
def go(laptop, tmp_path):
    """The job ends when this file exists."""
    laptop.write("cluster.toml", JOB.format(go=tmp_path / "go"))
    laptop.write("input", "one")
    return tmp_path / "go"


def edit(laptop, old, new):
    laptop.write("cluster.toml", (laptop.project / "cluster.toml").read_text().replace(old, new))


def await_end(laptop):
    until(lambda: not any(laptop.there.glob("runs/*")))


def test_result_records_and_logs_of_every_run_are_downloaded_from_the_controller(laptop, go):
    go.touch()
    edit(laptop, "cp input", "cat input; [ ! -e notes ] && cp input")
    edit(laptop, 'copy = "."', 'copy = "."\ncopy_exclude = ["notes"]')
    laptop.write("notes", "The job fails if it gets this file.")
    laptop("up")
    laptop.write("input", "second")

    laptop("up")

    records = read_records([f"{laptop.project}/outputs"])
    assert records.faults == [] and all(start.record.ended_at for start in records.starts)
    assert {start.file for start in records.starts} == {f"{laptop.project}/cluster.toml"}
    jobs = [job for start in records.starts for job in start.jobs.values()]
    for job, text in zip(jobs, ("one", "second"), strict=True):
        assert Path(records.outputs_folder_of(job), "result").read_text() == text
        assert [line.text for line in OutputReader(*records.logs_of(job)).read(job.node)] == [text]
    # The controller has the shape file under another path, but it still stands for the run.
    laptop("status", f"{laptop.project}/cluster.toml", "job-0")


def test_uploading_the_project_for_another_run_does_not_overwrite_unfetched_outputs_on_the_controller(
    laptop, go
):
    # given an old result here, a new one that only the host has, and files that name the old one
    go.touch()
    edit(laptop, "outputs =", 'outputs_to = "runs"\noutputs =')
    laptop("up")
    laptop.write("input", "second")
    go.unlink()
    laptop("up", "-d")
    go.touch()
    await_end(laptop)
    other = JOB.format(go=go).replace("train", "other")
    laptop.write("code.toml", other)
    laptop.write("data.toml", other + 'inputs = { model = "runs/job-0" }')

    laptop("doctor", "code.toml")
    assert "`fetch` downloads the controller's version" in laptop("up", "data.toml", code=2).stderr
    laptop("doctor")
    laptop("wait")

    assert (laptop.project / "runs/job-0/result").read_text() == "second"
    laptop("up", "data.toml")


def test_an_input_inside_the_outputs_folder_is_not_overwritten_by_a_fetch(laptop, go):
    laptop.write("outputs/base-1/weights", "old")
    edit(laptop, "restart", 'inputs = { base = "outputs/base-1" }\nrestart')
    laptop("up", "-d")
    laptop.write("outputs/base-1/weights", "newer")
    go.touch()

    laptop("wait")

    assert laptop.outputs("weights") == {"base-1": "newer"}
    assert laptop.outputs("result") == {"job-0": "one"}


def test_the_controller_gets_the_targets_of_links_in_an_input(laptop, go):
    laptop.write("../blobs/1", "weights")
    (snapshot := laptop.project / "snapshot").mkdir()
    for name in "ab":
        (snapshot / name).symlink_to("../../blobs/1")
    edit(laptop, "cp input result", "cat m/a m/b >result")
    edit(laptop, "restart", 'inputs = { m = "snapshot" }\nrestart')
    go.touch()

    assert "uploaded too: 1 file, 7 bytes" in laptop("up", "-d").stderr
    laptop("wait")

    assert laptop.outputs("result") == {"job-0": "weightsweights"}


def test_up_says_that_a_controller_keeps_the_uploaded_target_of_a_link_despite_setup(laptop, go):
    laptop.write("../build/vocab", "laptop")
    laptop.write("../set/other", "")
    (laptop.project.parent / "set/vocab").symlink_to("../build/vocab")
    edit(laptop, "restart", 'inputs = { m = "../set" }\nsetup = "true"\nrestart')
    go.touch()

    said = laptop("up", "-d").stderr
    laptop("wait")

    assert "the node still reads the uploaded file" in said
    assert "`ln -sf ../build/vocab m/vocab &&`" in said


def test_a_second_laptop_with_the_same_project_path_cannot_replace_the_run_or_its_results(
    laptop, go
):
    second = {"XDG_STATE_HOME": f"{laptop.state}-second"}
    laptop("up", "-d")

    edit(laptop, "train", "other")
    assert "another machine" in laptop("up", "-d", code=2, **second).stderr
    assert "is train, not other" in laptop("down", code=2, **second).stderr
    assert "train" in (laptop.mirror / "cluster.toml").read_text()
    edit(laptop, "other", "train")
    go.touch()
    laptop("wait", **second)
    (laptop.project / "outputs").rename(laptop.project / "../of-the-second")
    laptop("wait")

    assert laptop.outputs("result") == {"job-0": "one"}


def test_wait_command_fails_if_it_cannot_fetch_outputs_after_the_laptops_state_is_lost(laptop, go):
    lost = {"XDG_STATE_HOME": f"{laptop.state}-lost"}
    go.touch()
    laptop("up", "-d")
    laptop.write("../clone/cluster.toml", JOB.format(go=go))

    said = laptop("wait", "train", cwd=laptop.project / "../clone", code=1, **lost).stderr
    assert "`fetch` in that folder" in said
    edit(laptop, "restart", "restrat")
    assert "are kept on h0" in laptop("wait", code=1, **lost).stderr
    edit(laptop, "restrat", "restart")
    shutil.rmtree(laptop.there / "ended-runs")
    laptop("fetch", **lost)
    assert laptop.outputs("result") == {"job-0": "one"}


def test_a_run_can_be_taken_over_by_name_after_the_laptops_state_is_lost(laptop, go):
    lost = {"XDG_STATE_HOME": f"{laptop.state}-lost"}
    laptop("up", "-d")
    laptop.host.power_off()
    laptop.host.power_on()
    go.touch()
    edit(laptop, "never", "on-failure")

    assert "`up -d --run NAME`" in laptop("up", "-d", code=2, **lost).stderr
    laptop("up", "-d", "--run", "train", **lost)
    laptop("down", **lost)


def test_two_concurrent_up_commands_that_spell_the_controller_host_differently_start_only_one_run(
    laptop, go
):
    laptop.write("other.toml", JOB.format(go=go).replace("h0", f"{getpass.getuser()}@h0"))

    starts = [laptop.start("up", "-d", file) for file in ("cluster.toml", "other.toml")]

    assert sorted(one.wait() for one in starts) == [0, 2]
    assert len([*laptop.there.glob("runs/*")]) == 1
    assert len([*laptop.state.glob("*/controllers/*.json")]) == 1


@pytest.mark.parametrize("case", ["plain", "no outputs", "after a week"])
def test_up_command_fetches_the_results_left_by_a_finished_run_instead_of_repeating_its_jobs(
    laptop, go, case
):
    starts = go.with_name("starts")
    edit(laptop, "until", f"echo >> {starts}; until")
    if case == "no outputs":
        edit(laptop, 'outputs = ["result"]', "outputs = []")
    laptop("up", "-d")
    go.touch()
    await_end(laptop)
    if case == "after a week":
        (laptop.there / "ended-runs").rename(laptop.there / "forgotten")
    laptop("apply", "-y", code=2)

    said = laptop("up", "-d", code=2).stderr

    assert "nothing was started" in said and "repeat `up` to run all jobs again" in said
    assert laptop.outputs("result") == ({} if case == "no outputs" else {"job-0": "one"})
    assert starts.read_text() == "\n"
    laptop("up")
    assert starts.read_text() == "\n\n"


def test_a_finished_run_is_not_repeated_after_its_project_folder_was_moved(laptop, go):
    laptop("up", "-d")
    laptop.project = laptop.project.rename(laptop.project.with_name("moved"))
    laptop("apply", "-y", "-r", "train", "cluster.toml")
    go.touch()
    await_end(laptop)

    assert "nothing was started" in laptop("up", code=2).stderr

    assert laptop.outputs("result") == {"job-0": "one"}


def test_up_command_starts_a_new_run_right_away_if_every_job_of_the_last_run_on_the_controller_failed(
    laptop, go
):
    edit(laptop, "cp input", "cp typo")
    laptop("up", "-d")
    go.touch()
    await_end(laptop)
    edit(laptop, "cp typo", "cp input")

    laptop("up")

    assert laptop.outputs("result") == {"job-0": "one"}


def test_up_command_fetches_the_results_of_a_run_whose_shutdown_was_interrupted_by_a_reboot(
    laptop, go
):
    # given a reboot after the job's end, while its notification holds up the run's
    told = go.with_name("told")
    edit(laptop, "[groups", f'notify = "mkdir {told} && sleep 600"\n[groups')
    laptop("up", "-d")
    go.touch()
    until(told.exists)
    laptop.host.power_off()
    laptop.host.power_on()
    assert any(laptop.there.glob("runs/*"))

    assert "nothing runs now" in laptop("up", "-d").stderr

    assert laptop.outputs("result") == {"job-0": "one"}


def test_a_second_upload_of_a_project_waits_while_the_apply_command_asks_for_confirmation(
    laptop, go
):
    # given an `apply` at its question, which adds a node that is not ready yet
    laptop("up", "-d")
    laptop.write("input", "shown")
    late = f'provider = "process"\ncommand = "sleep 600"\nready.command = "test -e {go}"'
    edit(laptop, "[groups", f"[groups.late]\n{late}\n[groups")
    asking = laptop.on_terminal("apply")
    asking.type_after("[y/N] ")

    # when another version is sent, and another project
    laptop.write("input", "never shown")
    doctor = laptop.start("doctor")
    until(lambda: "another command uses" in doctor.errors, lambda: doctor.errors)
    laptop.write("../other/cluster.toml", JOB.format(go=go).replace("train", "other"))
    laptop("doctor", cwd=laptop.project / "../other")
    assert (laptop.mirror / "input").read_text() == "shown"
    asking.type_after("", "y\n")

    # then it arrives while `apply` still waits for the node
    assert doctor.wait() == 0 and asking.process.poll() is None
    go.touch()
    laptop("wait")
    assert laptop.outputs("result") == {"job-0": "shown"}


def test_a_file_in_git_info_exclude_is_left_out_of_the_copy_without_a_warning(laptop, go):
    subprocess.run(["git", "init", "-q"], cwd=laptop.project, check=True)
    laptop.write(".git/info/exclude", "cluster.toml\n")
    (laptop.project / "empty").mkdir()
    edit(laptop, "cp input result", "echo * > result")
    go.touch()

    assert "git" not in laptop("up").said.replace(str(laptop.project), "")
    assert laptop.outputs("result") == {"job-0": "empty input"}


@pytest.mark.proof
def test_an_interrupted_upload_or_download_does_not_block_the_next_transfer(laptop, go):
    go.touch()
    laptop("doctor")
    (laptop.project / "input").write_bytes(data := os.urandom(1_000_000) * 300)
    up = laptop.start("up")
    until(lambda: any(laptop.there.glob("controller/trees/*/cache/*/*")))
    for pid in up.process.pid, *descendants(up.process.pid):
        os.kill(pid, signal.SIGSTOP)
    laptop("up", "-d")
    up.kill()

    waiting = laptop.start("wait")
    until(lambda: any(one.is_file() for one in laptop.project.glob("outputs/.fetching-*/*/*")))
    laptop.host.hang_up()
    assert waiting.wait() == 1 and laptop.outputs("result") == {}
    laptop("wait")

    assert (laptop.project / "outputs/job-0/result").read_bytes() == data
    assert list(laptop.project.glob("outputs/.fetching-*")) == []


def test_wait_command_starts_a_new_reconciler_and_fetches_the_outputs_after_the_controller_reboots(
    laptop, go
):
    # given a job on another host, which is left to finish
    worker = laptop.lab.host()
    (laptop.host.home / ".ssh").symlink_to(laptop.lab.folder)
    edit(laptop, '"process"', '"ssh"\ncheckpoints = ["ckpt"]\nenv.T = "env:TOKEN"')
    edit(laptop, "until", "mkdir ckpt; echo 7 > ckpt/step; until")
    ssh = f'unattended = "finish"\n[providers.ssh]\nhosts = ["{worker.name}"]\n[groups'
    edit(laptop, "[groups", ssh)
    laptop.env["TOKEN"] = "s3cret"
    try:
        laptop("up", "-d")
        until(lambda: json.loads(laptop("status", "--json").stdout)["nodes"][0].get("checkpoint"))
        assert "on the controller h0; `fetch` downloads" in laptop("status").stderr
        laptop("fetch")
        steps = laptop.project.glob("outputs/checkpoints/job-0/*/ckpt/step")
        assert [one.read_text() for one in steps] == ["7\n"]

        laptop.host.power_off()
        go.touch()
        laptop.host.power_on()

        assert "a new one takes over" in laptop("wait").stderr
        assert laptop.outputs("result") == {"job-0": "one"}
        assert not (laptop.project / "outputs/checkpoints").exists()
    finally:
        (laptop.host.home / ".ssh").unlink()


def test_an_ec2_jobs_undeclared_files_reach_the_laptop_when_a_declared_output_is_missing(
    shared_lab, tmp_path
):
    with project_at_ec2(tmp_path / "cloud") as project:
        known = (f"{k}={v}" for k, v in project.cloud.variables.items() if "ACCESS" not in k)
        line = f'exec env {" ".join(known)} sh -c "$SSH_ORIGINAL_COMMAND"'
        with laptop_in(tmp_path, shared_lab, shared_lab.host(f"ForceCommand {line}")) as laptop:
            text = JOB.format(go="/").replace("h0", laptop.host.name).replace("process", "ec2")
            table = f"[providers.ec2]\nregion = '{REGION}'\n{project.settings}"
            laptop.write("cluster.toml", text + table)
            laptop.write("input", "rented")
            edit(laptop, "cp input", "cp input model; cp input")
            edit(laptop, '["result"]', '["result", "modle"]\nrequire_outputs = false')
            laptop.write("outputs/rescued", "in the way")

            laptop("up", "-y", code=1)
            (laptop.project / "outputs/rescued").unlink()
            laptop("wait")

            assert (laptop.project / "outputs/rescued/job-0/model").read_text() == "rented"
            assert laptop.outputs("result") == {"job-0": "rented"}
            files = (one for one in laptop.host.home.rglob("*") if "releases" not in one.parts)
            assert [f for f in files if f.is_file() and SECRET.encode() in f.read_bytes()] == []


def test_a_job_on_the_controller_is_cancelled_and_runs_again_only_when_that_is_undone(laptop, go):
    laptop("up", "-d")

    laptop("cancel", "job")
    laptop("wait", code=5)
    go.touch()
    laptop("up", "--resume", code=5)

    assert not (laptop.project / "outputs/job-0/result").exists()
    laptop("start", "job")
    [job] = read_records([f"{laptop.project}/outputs"]).starts[-1].latest_job_records().values()
    assert job.outcome == "stopped"
    laptop("up", "--resume")
    assert (laptop.project / "outputs/job-0/result").read_text() == "one"


def test_a_result_on_the_controller_stays_current_when_secrets_and_ignored_files_are_left_out(
    laptop, go, tmp_path
):
    # given a job that got two files with secrets, and one of an editor
    go.touch()
    laptop.env["XDG_CONFIG_HOME"] = str(tmp_path)
    subprocess.run(["git", "init", "-q", laptop.project], check=True)
    laptop.write(".gitignore", "outputs\n")
    laptop.write(".env", "LR=0.1\nHF_TOKEN=made-up-value")
    laptop.write(".env.local", "WANDB_API_KEY=made-up-value")
    laptop.write(".idea/workspace.xml", "")
    laptop("up")

    # when each is left out in another way
    edit(laptop, 'copy = "."', 'copy = "."\nenv_file = ".env"')
    laptop.write(".gitignore", "outputs\n.env.local\n")
    laptop.write("../git/ignore", ".idea")

    # then only a real edit repeats the job
    laptop("up", "--stale")
    assert not (laptop.project / "outputs/earlier").exists()
    assert not (laptop.mirror / ".idea/workspace.xml").exists()
    laptop.write("input", "two")
    laptop("up", "--stale")
    assert (laptop.project / "outputs/earlier").exists()
