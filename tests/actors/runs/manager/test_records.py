"""A run leaves a lasting record of each job, however it ends."""

import shutil
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.results.logs.journal import OutputReader
from cluster_reconciler.actors.results.records.format import encode_record, new_start_id
from cluster_reconciler.actors.results.records.homes import record_folder_in_state_dir
from cluster_reconciler.actors.results.records.reader import read_records
from cluster_reconciler.actors.results.records.summary import TEXT_MAX, read_summary
from cluster_reconciler.actors.runs.control.run_dir import archive, archiving
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_runs
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder, runs_dir
from cluster_reconciler.actors.runs.control.run_dir.intake import import_archived_runs
from cluster_reconciler.executors.redaction.secret_references import mask
from tests.kits.control.jobs import noted_exits, spawn, write_jobs
from tests.kits.waiting import until

pytestmark = pytest.mark.process

SCORES = """echo hello; echo '{{"loss": 0.5}}' > s.json"""
OUT = 'restart = "never"\noutputs = ["out"]'
KEYS = 'restart = "never"\nsummary = "s.json"\n'
WITH_HANGING_DISK = """
import runpy, threading
from cluster_reconciler.actors.results.records.writer import RecordFile
from cluster_reconciler.actors.results.records import recorder
RecordFile.write = lambda file: threading.Event().wait()
recorder.END_S = 0
runpy.run_module("cluster_reconciler", run_name="__main__")
"""


def jobs_in(home="outputs"):
    return [job for start in read_records([home]).starts for job in start.jobs.values()]


def remove_records():
    """Leave the ended run as version 0.4.0 would have left it."""
    shutil.rmtree("outputs/.results")
    (ended_runs()[0].path / "store.json.start").unlink()


def outcomes():
    return [job.outcome for job in jobs_in()]


def test_result_records_copied_with_the_outputs_have_metrics_and_logs_but_no_secrets(
    user, monkeypatch
):
    monkeypatch.setenv("KEY", "s3cret-" + "x" * TEXT_MAX)
    command = """echo $KEY; printf '{{"loss": 0.5, "key": "%s"}}' $KEY > s.json"""
    write_jobs(user, command, KEYS + 'env.KEY = "env:KEY"')
    user("up")

    subprocess.run(["cp", "-r", "outputs", "copy"], check=True)

    records, [job] = read_records(["copy"]), jobs_in("copy")
    assert (job.outcome, job.exit_code, job.numbers["loss"]) == ("succeeded", 0, 0.5)
    assert records.outputs_folder_of(job) == f"{user.folder}/copy/task-0"
    assert OutputReader(*records.logs_of(job)).read("task-0")
    files = [path for path in Path("copy/.results").rglob("*") if path.is_file()]
    assert not any(b"s3cret" in path.read_bytes() for path in files)


def test_escaped_and_numeric_secrets_are_masked_in_logs_and_results(user, monkeypatch):
    monkeypatch.setenv("KEY", 's3cret"x')
    monkeypatch.setenv("PIN", "86753091")
    Path("given.json").write_text(r'{"key": "s3cret\"x", "pin": 86753091, "loss": 0.86753091}')
    keys = KEYS + 'env = {KEY = "env:KEY", PIN = "env:PIN"}'
    write_jobs(user, f"tee s.json < {user.folder}/given.json", keys)

    user("up")

    assert jobs_in()[0].numbers == {"key": "***", "pin": "***", "loss": 0.86753091}
    assert user("results").count("***") == 2
    assert '"key": "***"' in user("logs")


@pytest.mark.parametrize("number", [1000, -1000.0, 0.001, 0.000125])
def test_an_ordinary_metric_that_equals_a_secret_is_not_masked(tmp_path, number):
    (tmp_path / "s.json").write_text(f'{{"n": {number}}}')
    secrets = "1000", "0.001", "0.000125"

    summary = read_summary(str(tmp_path), "s.json", mask=lambda text: mask(text, secrets))

    assert summary.numbers == {"n": number}


def test_a_copy_taken_during_a_run_says_that_its_results_and_logs_are_missing(user):
    write_jobs(user, SCORES, KEYS)
    user("up")
    [file] = Path("outputs/.results").glob("*.jsonl")
    [start], [job] = read_records(["outputs"]).starts, jobs_in()

    early = replace(start.record, ended_at=None), replace(job, outcome="started")
    file.write_bytes(b"".join(map(encode_record, early)))
    shutil.rmtree("outputs/.results/logs")
    shutil.rmtree(ended_runs()[0].path)

    assert "no result is recorded here for 1 of 1 job" in user("wait", code=5)
    assert "no log is kept" in user("logs task-0")


def test_logs_succeeds_for_a_silent_job_of_which_only_the_record_is_left(user):
    write_jobs(user, "touch out", OUT)
    user("up")
    shutil.rmtree(ended_runs()[0].path)

    assert "nothing was printed" in user("logs")


def test_a_start_that_is_dated_in_the_future_hides_no_later_results(user):
    # given the records of a computer whose clock was years ahead
    write_jobs(user, SCORES, KEYS)
    user("up")
    [start], [job] = read_records(["outputs"]).starts, jobs_in()
    began, ended = (start.record.began_at + timedelta(days=days) for days in (999, 1000))
    future = replace(start.record, id=new_start_id(began, "a"), began_at=began, ended_at=ended)
    job = replace(job, start=future.id, fetched_at=ended)
    Path(f"outputs/.results/{start.record.id}.jsonl").unlink()
    Path(f"outputs/.results/{future.id}.jsonl").write_bytes(
        encode_record(future) + encode_record(job)
    )
    shutil.rmtree(ended_runs()[0].path)

    # when the job runs again with another command
    write_jobs(user, SCORES.replace("0.5", "0.125"), KEYS)
    user("up --stale")

    # then the new result counts, with or without the state directory
    user("plan --stale --exit-code")
    assert "0.125" in user("results")
    shutil.rmtree(ended_runs()[0].path)
    assert "0.125" in user("results")


def test_a_rerun_with_identical_outputs_is_recorded_separately_with_the_same_result_id(user):
    write_jobs(user, SCORES, KEYS)

    user("up")
    user("up")

    first, second = jobs_in()
    assert first.id != second.id and first.result_id == second.result_id != ""


def test_a_retried_job_without_outputs_has_one_record_in_the_state_directory(user):
    write_jobs(user, "exit 3", 'restart = "on-failure"\nretries = 1')

    user("up", code=5)

    [job] = jobs_in(record_folder_in_state_dir(str(user.folder)))
    assert (job.outcome, job.exit_code) == ("failed", 3) and not Path("outputs").exists()


def test_every_node_of_a_gang_scheduled_job_appears_in_the_result_records(user):
    write_jobs(user, SCORES, KEYS + "together = true", count=2)

    user("up")

    assert outcomes() == ["succeeded"] * 2


@pytest.mark.parametrize(("verb", "outcome"), [("up", "succeeded"), ("down", "stopped")])
def test_a_job_keeps_a_single_history_record_across_a_reconciler_crash(user, verb, outcome):
    write_jobs(user, "echo > out; until [ -e {here}/go ]; do sleep 0.05; done", OUT)
    user("up -d")
    user.kill()
    [started] = jobs_in()

    if outcome == "succeeded":
        Path("go").touch()
    user(verb)

    until(ended_runs)
    [job] = jobs_in()
    assert (started.outcome, job.outcome, job.outputs) == ("started", outcome, "task-0")
    entries = ("out",) if job.outcome == "succeeded" else None
    settings = replace(started.made_from.settings, outputs=entries)
    assert (job.id, job.made_from) == (started.id, replace(started.made_from, settings=settings))


def test_a_success_that_is_collected_only_after_an_edit_of_its_command_keeps_its_record(user):
    write_jobs(user, "until [ -e {here}/go ]; do sleep 0.05; done; " + SCORES, KEYS)
    user("up -d")
    user.kill()
    Path("go").touch()
    until(noted_exits)

    write_jobs(user, SCORES.replace("0.5", "0.25"), KEYS)
    user("up")

    assert [job.numbers for job in jobs_in()] == [{"loss": 0.5}, {"loss": 0.25}]
    assert outcomes() == ["succeeded"] * 2


def test_restarting_a_succeeded_job_adds_a_history_record_that_supersedes_the_old_one(user):
    write_jobs(user, "echo > out; test ! -e {here}/slow || exec sleep 300", OUT)
    user("up -d --keep")
    user("wait")
    Path("slow").touch()

    user("restart task")
    user.commands(1)
    user("down")

    old, new = jobs_in()
    assert (old.outcome, new.outcome, new.replaces) == ("succeeded", "stopped", old.id)


def test_result_records_that_cannot_be_written_during_a_run_are_recovered_afterwards(user):
    write_jobs(user, SCORES, KEYS)
    Path("outputs").mkdir()
    Path("outputs/.results").write_text("in the way")
    assert "the records of results cannot be written" in user("up")
    assert "cannot be recorded" in import_archived_runs()[0]

    Path("outputs/.results").unlink()

    assert import_archived_runs() == [] and outcomes() == ["succeeded"]


def test_the_missing_result_records_of_an_ended_run_are_rebuilt_without_duplicates(user):
    Path("data").write_text("1")
    write_jobs(user, SCORES, KEYS + 'inputs.data = "data"')
    user("up")
    [recorded] = jobs_in()
    remove_records()

    assert import_archived_runs() == import_archived_runs() == []

    [job] = jobs_in()
    assert (job.numbers, job.result_id) == (recorded.numbers, recorded.result_id)
    assert job.made_from.command == recorded.made_from.command
    assert job.made_from.inputs == {"data": None}
    assert OutputReader(*read_records(["outputs"]).logs_of(job)).read("task-0")


def test_rebuilt_result_records_never_claim_that_a_job_used_results_created_later(user):
    # given a job after two steps, of which one has run again since
    steps = f"""
        [groups.once]\ncommand = "echo > out"\n{OUT}
        [groups.last]\ncommand = "echo > out"\nafter = ["task", "once"]\n{OUT}"""
    write_jobs(user, "echo 1 > out", OUT + steps)
    user("up -d --keep")
    user("wait")
    write_jobs(user, "echo 2 > out", OUT + steps)
    user("apply --yes")
    user("wait")
    user("down")
    until(ended_runs)
    remove_records()

    import_archived_runs()

    [after] = [job.made_from.after for job in jobs_in() if job.group == "last"]
    assert after["task"].results is None and after["once"].results


def test_a_hanging_write_of_result_records_neither_blocks_exit_nor_loses_any(user):
    write_jobs(user, SCORES, KEYS + "matrix.n = [1]")
    Path("cluster.toml").write_text(
        text := Path("cluster.toml").read_text().replace("count = 1", "")
    )
    user("up")
    [first] = jobs_in()
    Path("cluster.toml").write_text(text.replace("[1]", "[1, 2]"))

    with spawn("up", "--resume", program=(sys.executable, "-c", WITH_HANGING_DISK)) as up:
        said = up.communicate()[0]

    assert (up.returncode, jobs_in()) == (0, [first]), said
    assert import_archived_runs() == []
    kept, new = read_records(["outputs"]).starts[-1].jobs.values()
    assert (kept, new.outcome) == (first, "succeeded")


@pytest.mark.parametrize("versions", ["12", "121"])
def test_a_job_that_restarts_beside_a_checkpoint_of_other_code_is_stale(user, versions):
    command = "cat version >> saved; echo $(cat saved) > {here}/seen; "
    command += "until [ -e {here}/go ]; do sleep 0.05; done"
    write_jobs(user, command, 'restart = "never"\ncopy = "code"\ncheckpoints = ["saved"]')
    Path("code").mkdir()
    Path("seen").touch()

    for count, version in enumerate(versions, 1):
        Path("code/version").write_text(version)
        user("up -d" if count == 1 else "apply --yes")
        until(lambda count=count: Path("seen").read_text().strip() == versions[:count])
    Path("go").touch()

    assert "1 stale (continued from a checkpoint, since which version has" in user("wait")
    assert "from a checkpoint that differs in: code\n" in user("origin outputs/task-0")


@pytest.mark.parametrize(
    ("top", "way"), [("", "call the shape file old.toml"), ("name = 'a'", 'set name = "a"')]
)
def test_resuming_a_renamed_run_says_how_to_use_its_results(user, top, way):
    group = f"\n[groups.t]\ncommand = 'touch out'\n{OUT}"
    Path("old.toml").write_text(top + group)
    user("up old.toml")
    Path("new.toml").write_text(group)
    assert way not in user("plan --resume new.toml")

    Path("old.toml").unlink()

    assert way in user("up --failed new.toml", code=2)
    assert way in user("up --resume new.toml")


def test_a_job_keeps_its_working_path_when_its_local_provider_is_renamed(user):
    for name in "ab":
        keys = f'{OUT}\nprovider = "{name}"\n[providers.{name}]\nkind = "process"'
        write_jobs(user, "pwd -P | tee out >> {here}/paths", keys)
        user("up")

    first, second = Path("paths").read_text().splitlines()
    assert first == second


def end_another_run():
    (folder := RunFolder(runs_dir() / "other")).path.mkdir(parents=True)
    archiving.archive_run_folder(folder)


@pytest.mark.parametrize(("limit", "value"), [("RUNS_MAX", 1), ("RETENTION", timedelta(0))])
def test_an_ended_run_is_pruned_only_once_its_results_have_records(user, monkeypatch, limit, value):
    write_jobs(user, SCORES, KEYS)
    user("up")
    [old] = ended_runs()
    remove_records()
    monkeypatch.setattr(archive if limit == "RETENTION" else archiving, limit, value)
    Path("outputs/.results").write_text("in the way")
    end_another_run()
    assert old.path.exists()

    Path("outputs/.results").unlink()
    end_another_run()

    assert outcomes() == ["succeeded"] and not old.path.exists()


def test_pruning_an_ended_run_does_not_bring_back_a_deleted_outputs_folder(user, monkeypatch):
    write_jobs(user, SCORES, KEYS)
    user("up")
    remove_records()
    shutil.rmtree("outputs")
    monkeypatch.setattr(archiving, "RUNS_MAX", 1)

    end_another_run()

    assert len(ended_runs()) == 1 and not Path("outputs").exists()


def test_results_shows_the_latest_start_even_if_only_its_job_lines_are_intact(user):
    for loss in "0.5", "0.25":
        write_jobs(user, SCORES.replace("0.5", loss), KEYS)
        user("up")
    shutil.rmtree(ended_runs()[0].path.parent)

    file = Path(f"outputs/.results/{jobs_in()[-1].start}.jsonl")
    file.write_text(file.read_text().replace('"groups"', '"damage"'))

    assert "0.25" in user("results")


def test_an_input_that_contains_the_outputs_folder_is_not_changed_by_fetches(user):
    Path("project").mkdir()
    write_jobs(user, SCORES, KEYS + 'inputs.all = "project"\noutputs_to = "project/outputs"')

    user("up")

    user("plan --stale --exit-code")
    Path("project/data").touch()
    user("plan --stale --exit-code", code=3)


def write_job_in_project(command, outputs="outputs"):
    Path("cluster.toml").write_text(
        "name = 'job'\n[groups.t]\nrestart = 'never'\nworkdir = '.'\n"
        f"outputs = ['{outputs}']\ncommand = '{command}'\n"
    )


def test_a_run_in_a_workdir_that_fetches_nothing_keeps_its_records_in_the_state_directory(user):
    write_job_in_project("test -e fixed && mkdir outputs && touch model", "model")

    user("up", code=5)

    assert not Path("outputs").exists()
    assert [job.outcome for job in jobs_in(record_folder_in_state_dir(str(user.folder)))] == [
        "failed"
    ]
    Path("fixed").touch()
    user("up --failed")


def test_a_job_can_make_the_outputs_folder_and_its_record_is_there_before_the_run_ends(user):
    write_job_in_project("echo hello; mkdir outputs && touch outputs/model")
    Path("data").write_text("1")
    with Path("cluster.toml").open("a") as file:
        file.write("inputs.linked = 'data'")

    user("up -d --keep")
    user("wait")
    until(lambda: outcomes() == ["succeeded"])
    user.kill()

    shutil.copytree("outputs", "copy")
    assert [job.outcome for job in jobs_in("copy")] == ["succeeded"]
    assert any(Path("copy/.results/listings").iterdir())
    assert not any(Path("copy/.results").rglob("*.json")), "a script would take it for a result"
    user("down")
    assert read_records(["outputs"]).logs_of(jobs_in()[0])


@pytest.mark.parametrize("outputs_to", ["outputs", "other"])
def test_a_takeover_knows_what_a_running_job_in_a_workdir_was_made_from(user, outputs_to):
    write_job_in_project("until [ -e go ]; do sleep 0.05; done; touch model", "model")
    Path(".env").write_text("LR=1")
    text = Path("cluster.toml").read_text() + "env_file = '.env'\n"
    Path("cluster.toml").write_text(text)
    user("up -d")
    user.kill()
    assert not Path("outputs").exists()

    Path("cluster.toml").write_text(f"{text}outputs_to = '{outputs_to}'")
    Path("go").touch()
    user("up")

    [job] = read_records(["outputs", outputs_to]).starts[0].jobs.values()
    assert job.outcome == "succeeded" and job.made_from.env_file


@pytest.mark.parametrize("outputs", ["outputs", "."])
def test_a_fetch_from_a_workdir_leaves_out_the_records_of_earlier_runs(user, monkeypatch, outputs):
    Path("project/outputs/.results").mkdir(parents=True)
    monkeypatch.chdir("project")
    write_job_in_project("touch outputs/model", outputs)

    user("up")

    assert [path.name for path in Path("outputs/t-0/outputs").iterdir()] == ["model"]


@pytest.mark.parametrize("is_of_older_release", [False, True])
def test_a_record_written_after_the_end_of_its_run_has_no_secret(
    user, monkeypatch, is_of_older_release
):
    # given a run that has left no records, and whose secret is no longer known
    monkeypatch.setenv("KEY", "s3cret-value")
    command = """printf '{{"loss": 0.5, "key": "%s", "net": "resnet"}}' $KEY > s.json"""
    write_jobs(user, command, KEYS + 'env.KEY = "env:KEY"')
    if is_of_older_release:
        user("up")
        remove_records()
    else:
        with spawn("up", program=(sys.executable, "-c", WITH_HANGING_DISK)) as up:
            up.communicate()
    monkeypatch.delenv("KEY")

    assert import_archived_runs() == []

    [job] = jobs_in()
    assert job.numbers["loss"] == 0.5 and "s3cret" not in str(job)
    assert ("resnet" if is_of_older_release else "are hidden") in user("results")


def test_a_job_whose_secrets_can_no_longer_be_read_is_recorded_without_them(user):
    Path("key").write_text("s3cret-value")
    command = """rm {here}/key; printf '{{"loss": 0.5, "key": "%s"}}' $KEY > s.json"""
    write_jobs(user, command, KEYS + 'env.KEY = "file:key"')

    user("up")

    [job] = jobs_in()
    assert job.numbers["loss"] == 0.5 and "s3cret" not in str(job) + user("results")


def test_results_names_the_records_of_a_newer_release_if_it_can_read_no_others(user):
    Path("outputs/.results").mkdir(parents=True)
    Path("outputs/.results/20260101T000000Z-1.jsonl").write_text('{"version":99}\n')
    write_jobs(user, SCORES, KEYS)

    for verb in "results", "status", "wait", "logs":
        said = user(verb, 2)
        assert "20260101T000000Z-1.jsonl was written by a newer release" in said


def test_the_summary_texts_of_an_older_releases_job_are_still_shown_after_a_resume(user):
    # given a success of version 0.4.0 with an env_file, and a failure
    Path("vars").write_text("RATE=1")
    command = """echo '{{"best": "ep1.pt"}}' > s.json; """
    command += "test $CLUSTER_RECONCILER_INDEX = 0 -o -e {here}/go"
    write_jobs(user, command, 'restart = "never"\nsummary = "s.json"\nenv_file = "vars"', count=2)
    user("up", 5)
    remove_records()
    Path("go").touch()

    user("up -d --keep --failed")
    user("wait")
    live = user("results")
    user("down")

    assert live.count("ep1.pt") == user("results").count("ep1.pt") == 2
