"""`results`, `logs` and `origin` of ended runs answer from the records in `outputs/`."""

import os
import shutil
import subprocess
from datetime import UTC, datetime
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler import all_results, connect
from cluster_reconciler.actors.results.records.format import (
    GroupRecord,
    StartRecord,
    decode_record,
    encode_record,
)
from cluster_reconciler.actors.runs.control.api import stale_jobs
from cluster_reconciler.actors.runs.control.run_dir import judging
from cluster_reconciler.actors.runs.control.run_dir.experiments import commands_without_common_args
from cluster_reconciler.actors.runs.control.run_dir.folder import runs_dir
from tests.kits.web.web_kit import dashboard

SHAPE = """name = "sweep"
[groups.t]
matrix = { seed = [1, 2] }
copy = "code"
command = "sh train --layers 1 --fast"
restart = "never"
summary = "m.json"
outputs_to = "results/of/t"
"""
TRAIN = """echo "seed $seed"; echo "{\\"loss\\": $2$seed}" > m.json"""


@pytest.fixture
def _sweep(user):
    Path("code").mkdir()
    Path("code/train").write_text(TRAIN)
    Path("cluster.toml").write_text(SHAPE)
    user("up")


def forget_ended_runs():
    shutil.rmtree(runs_dir().with_name("ended-runs"))


def column(table, name):
    return [row[name] for row in table.rows]


@pytest.mark.process
@pytest.mark.usefixtures("_sweep")
def test_a_copied_project_shows_the_same_results_and_logs_as_the_original(user, tmp_path_factory):
    table, logs = user("results --csv"), user("logs t-1")
    outcome = user("wait")
    origin = user.json("origin results/of/t/t-1")
    copy = tmp_path_factory.mktemp("copy")

    subprocess.run(["cp", "-r", "code", "results", "cluster.toml", copy], check=True)
    forget_ended_runs()
    table = table.replace(f",{user.folder}/results/", f",{copy}/results/")
    os.chdir(copy)

    assert user("results --csv") == user("results sweep --csv") == table
    assert user("logs t-1") == logs and "seed 2" in logs
    moved = {"file": f"{copy}/cluster.toml", "source": f"{copy}/code"}
    assert user.json("origin results/of/t/t-1") == origin | moved
    assert "attempt" not in user("origin results/of/t/t-1")
    assert "`results --all`" in user("ps --all")
    assert user("wait") == outcome and "loss" in outcome and "`results` shows" in outcome
    assert "results/of/t/t-1" in user("status")
    assert "nothing was changed" in user("down")
    with dashboard() as site:
        run = site.get("runs")["chosen"]
        assert [row["loss"] for row in site.get(f"runs/{run}/results")["rows"]] == [11, 12]
        assert site.get(f"runs/{run}/logs", node="t-1")["lines"][0]["text"] == "seed 2"

    user("up --failed")
    assert (user("results --csv"), user("logs t-1")) == (table, logs)
    assert len(all_results().rows) == 2


@pytest.mark.process
@pytest.mark.usefixtures("_sweep")
@pytest.mark.parametrize("is_archived", [True, False])
def test_an_ended_runs_results_are_compared_with_the_project_as_it_is_now(user, is_archived):
    if not is_archived:
        forget_ended_runs()

    Path("code/train").write_text("edited")
    assert column(connect().results(), "note") == ["stale: train has changed"] * 2
    assert all("2 stale (train has changed)" in user(verb) for verb in ("status", "wait"))

    Path("code/train").write_text(TRAIN)
    Path("cluster.toml").write_text(SHAPE.replace("--fast", "--slow"))
    assert column(connect().results(), "note") == ["stale: the command or env has changed"] * 2

    Path("cluster.toml").write_text(SHAPE + "typo = 1")
    assert "not checked for changes: command" in user("results")

    Path("cluster.toml").write_text(SHAPE)
    shutil.rmtree("results/of/t/t-0")
    table = connect().results()
    assert column(table, "loss") == [11, 12]
    assert column(table, "note") == ["its outputs are gone", None]
    assert "mixed mean of 1 stale and 1 current" in user("results --mean-over seed")

    # A summary that the user has corrected counts for as long as it exists.
    Path("results/of/t/t-1/m.json").write_text('{"loss": 7}')
    assert column(connect().results(), "loss") == [11, 7]
    os.remove("results/of/t/t-1/m.json")
    assert column(connect().results(), "loss") == [11, 12]


@pytest.mark.process
@pytest.mark.usefixtures("_sweep")
def test_the_table_of_all_runs_shows_each_result_once_with_the_settings_that_differ(user):
    # given a second experiment, which was then continued with a further row
    Path("cluster.toml").write_text(deeper := SHAPE.replace("layers 1", "layers 4"))
    user("up")
    Path("cluster.toml").write_text(deeper.replace("[1, 2]", "[1, 2, 3]"))
    user("up --failed")

    table = all_results(sort="loss")

    assert table.columns[:7] == ("run", "date", "commit", "node", "seed", "command", "state")
    assert column(table, "loss") == [11, 12, 41, 42, 43]
    assert column(table, "command") == ["--layers 1"] * 2 + ["--layers 4"] * 3
    old, _ = dict.fromkeys(column(table, "run"))
    assert table.stale == (f"{old}/t-0", f"{old}/t-1")
    assert column(all_results(mean_over="seed", columns="loss"), "loss") == [11.5, 42]
    mixed = user("results --all --mean-over run,seed,command")
    assert "mixed mean of 2 stale and 3 current" in mixed
    assert column(all_results(old, "t-1"), "loss") == [12]
    assert column(connect(old).results(), "loss") == [11, 12]
    assert "seed 1" in user("logs t-0")
    assert "the runs are: sweep" in user("results --all swep", 2)


@pytest.mark.process
@pytest.mark.usefixtures("_sweep")
def test_results_are_shown_with_a_warning_when_a_file_of_result_records_are_damaged(user):
    forget_ended_runs()
    [file] = Path("results/of/t/.results").glob("*.jsonl")
    file.write_text(file.read_text().replace('"groups"', '"edited"'))

    for table in connect().results(), all_results():
        assert sorted(column(table, "loss")) == [11, 12]
        assert f"{file.name} is truncated or edited" in table.warnings[0]
    assert "not checked for changes" in user("results")
    assert "is truncated or edited" in user("status")


@pytest.mark.process
def test_stale_results_are_detected_even_after_the_reconciler_was_killed(user):
    Path("code").mkdir()
    Path("code/train").write_text(TRAIN)
    Path("cluster.toml").write_text(SHAPE)
    user("up -d --keep")
    user("wait")
    user.kill()

    Path("code/train").write_text("edited")

    assert connect().results().stale == ("t-0", "t-1")


@pytest.mark.process
@pytest.mark.usefixtures("_sweep")
def test_a_reused_run_name_selects_the_latest_run_even_without_a_shape_file(user):
    os.remove("cluster.toml")
    user("run --name sweep -- false", 5)

    assert "job-0" in user("wait -r sweep", 5)
    forget_ended_runs()
    assert "job-0" in user("wait -r sweep", 5)


@pytest.mark.parametrize(
    "short",
    [
        {"go --lr 1 --n 1": "--lr 1", "go --lr -2 --n 1": "--lr -2"},
        {"go --fast --lr=1": "--fast", "go --lr=1": ""},
        {"go a b": "go a b", "go b a": "go b a"},
    ],
)
def test_results_table_shortens_job_commands_to_the_arguments_that_differ(short):
    assert commands_without_common_args(short) == short


@pytest.mark.parametrize("project", [".", "t-0"])
def test_reading_results_never_loads_a_shape_file_from_the_outputs_folder(
    user, monkeypatch, project
):
    # given records without any job, which name a shape file among the outputs
    Path("outputs/.results").mkdir(parents=True)
    user.write(f"outputs/{project}/other.toml")
    start = StartRecord(
        id="a",
        run="other",
        run_id=1,
        is_named=True,
        project=project,
        file="other.toml",
        began_at=datetime.now(UTC),
        groups=(GroupRecord(name="t", tasks={"t-0": {}}),),
    )
    Path("outputs/.results/a.jsonl").write_bytes(encode_record(start))
    monkeypatch.setattr(judging, "load", lambda file: pytest.fail(f"{file} was loaded"))

    assert column(connect("other").results(), "node") == ["t-0"]


@pytest.mark.process
@pytest.mark.usefixtures("_sweep")
def test_a_resumed_run_shows_the_logs_of_jobs_that_succeeded_before_the_resume(user):
    Path("cluster.toml").write_text(SHAPE.replace("[1, 2]", "[1, 2, 3]"))

    user("up -d --keep --resume")
    user("wait")

    assert "seed 1" in user("logs t-0")
    assert "seed 3" in user("logs t-2")


@pytest.mark.process
def test_a_result_superseded_by_a_rerun_is_listed_but_excluded_from_averages(user):
    Path("code").mkdir()
    Path("code/train").write_text(TRAIN)
    Path("cluster.toml").write_text(SHAPE)
    user("up -d --keep")
    user("wait")

    Path("cluster.toml").write_text(SHAPE.replace("layers 1", "layers 4"))
    user("apply --yes")
    user("wait")

    assert column(all_results(sort="loss"), "state") == ["superseded"] * 2 + ["succeeded"] * 2
    assert column(all_results(mean_over=["seed", "command"]), "loss") == [41.5]
    noted = column(all_results(sort="loss").with_moves_as_notes(), "note")
    assert ["moved to" in (note or "") for note in noted] == [True, True, False, False]


@pytest.mark.process
@pytest.mark.usefixtures("_sweep")
def test_the_results_of_two_runs_with_one_outputs_to_each_name_their_own_folders(
    user, tmp_path_factory
):
    def losses(table):
        return [row["folder"] and Path(row["folder"], "m.json").read_text() for row in table.rows]

    first = losses(connect("sweep").results())
    Path("b.toml").write_text(SHAPE.replace('"sweep"', '"b"').replace("layers 1", "layers 4"))

    said = " ".join(user("up b.toml").split())

    assert "results/of/t/t-1 with run sweep" in said and "its own outputs_to" in said
    second = losses(connect("b").results())
    assert losses(connect("sweep").results()) == first != second
    assert losses(all_results()) == first + second
    assert "moved to results/of/t/earlier/t-0-" in user("results sweep")
    assert "moved" not in user("results b")

    # A plain copy has no labels, and there one of the first run's folders is deleted.
    copy = tmp_path_factory.mktemp("copy")
    subprocess.run(["cp", "-r", "code", "results", "cluster.toml", "b.toml", copy], check=True)
    forget_ended_runs()
    os.chdir(copy)
    shutil.rmtree(next(Path("results/of/t/earlier").glob("t-0-*")))
    assert losses(connect("sweep").results()) == [None, first[1]]
    assert "outputs_to" not in user("up b.toml")
    Path("c.toml").write_text(SHAPE.replace('"sweep"', '"c"'))
    assert "outputs_to" in user("up c.toml --resume")


@pytest.mark.process
def test_a_result_of_uncommitted_code_shows_its_commit_with_a_plus_and_its_patch(user):
    git = "git -c user.name=n -c user.email=n@example.org"
    commit = f"git init -q && git add . && {git} commit -qm first && git rev-parse HEAD"
    Path("code").mkdir()
    Path("code/train").write_text("false")
    head = subprocess.check_output(["sh", "-c", commit], cwd="code", text=True)
    Path("code/train").write_text(TRAIN)
    Path("cluster.toml").write_text(SHAPE)

    user("up")

    assert column(all_results(), "commit") == [f"{head[:8]}+"] * 2
    patch = user.json("origin results/of/t/t-0")["patch"]
    assert f"+{TRAIN}" in Path(patch).read_text()
    assert f"patch      {patch}" in user("origin results/of/t/t-0")


@pytest.mark.process
def test_an_earlier_jobs_summary_file_stays_ignored_after_the_outputs_are_copied(user):
    Path("work").mkdir()
    Path("work/m.json").write_text('{"loss": 1}')
    os.utime("work/m.json", (1e9, 1e9))
    keys = 'command = "true"\nrestart = "never"\nworkdir = "work"\nsummary = "m.json"'
    Path("cluster.toml").write_text(f"[groups.t]\n{keys}\nrequire_outputs = false")
    user("up")

    subprocess.run(["sh", "-c", "cp -r outputs new; rm -r outputs; mv new outputs"], check=True)
    forget_ended_runs()

    table = connect().results()
    assert (table.numbers, column(table, "note")) == (
        (),
        ["m.json is older than the job's last start; wrote nothing to m.json"],
    )


@pytest.mark.process
def test_a_secret_in_a_summary_is_masked_while_the_run_is_up_and_afterwards(user, monkeypatch):
    monkeypatch.setenv("KEY", "s3cret")
    Path("code").mkdir()
    Path("code/train").write_text("""echo '{"loss": 1, "url": "a/'$KEY'", "'$KEY'": 2}' >m.json""")
    Path("cluster.toml").write_text(SHAPE + 'env.KEY = "env:KEY"')
    user("up -d --keep")
    user("wait")

    live = user("results")
    with dashboard() as site:
        page = str(site.get(f"runs/{site.get('runs')['chosen']}/results"))
    user("down")
    summary = Path("results/of/t/t-0/m.json")
    summary.write_text(summary.read_text().replace("1", "7"))

    for table in live, page, user("results"):
        assert "a/***" in table and "s3cret" not in table
    assert column(connect().results(), "loss") == [7, 1]

    # and in a copy, which has only the records
    forget_ended_runs()
    subprocess.run("mv results original && cp -R original results", shell=True, check=True)
    assert column(connect().results(), "url") == ["a/***"] * 2


@pytest.mark.process
def test_summary_texts_of_a_job_with_secrets_are_hidden_while_its_record_cannot_be_written(
    user, monkeypatch
):
    # given a job for each way to get a secret, a job without any, and a file in the records' place
    monkeypatch.setenv("KEY", "s3cret")
    Path("vars").write_text("TOKEN=made-up-0123456789")
    Path("code").mkdir()
    Path("code/train").write_text("""echo '{"loss": 1, "url": "a/'$TOKEN'"}' >m.json""")
    job = "copy = 'code'\ncommand = 'sh train'\nrestart = 'never'\nsummary = 'm.json'"
    ways = "env.TOKEN = 'env:KEY'", "env.TOKEN = 'made-up-0123456789'", "env_file = 'vars'", ""
    groups = (f"[groups.g{number}]\n{job}\n{way}\n" for number, way in enumerate(ways))
    Path("cluster.toml").write_text("".join(groups))
    Path("outputs").mkdir()
    Path("outputs/.results").touch()
    user("up -d --keep")
    user("wait")

    table = connect().results()

    assert column(table, "url") == ["***", "***", "***", "a/"]
    assert column(table, "loss") == [1] * 4
    assert "may hold a secret" in table.rows[0]["note"]


@pytest.mark.process
@pytest.mark.usefixtures("_sweep")
@pytest.mark.parametrize("word", ["numbers", "metrics"])
def test_a_value_from_mid_run_keeps_its_note_whichever_release_has_recorded_it(user, word):
    # given records of jobs whose fetched outputs lacked the summary
    note = f"the summary was copied while the job ran, and may lack its last {word}"
    forget_ended_runs()
    shutil.rmtree(runs_dir().with_name("results"), ignore_errors=True)
    [file] = Path("results/of/t/.results").glob("*.jsonl")
    records = map(decode_record, file.read_bytes().splitlines())
    noted = (r if isinstance(r, StartRecord) else replace(r, summary_fault=note) for r in records)
    file.write_bytes(b"".join(map(encode_record, noted)))
    for summary in Path("results/of/t").glob("t-*/m.json"):
        summary.unlink()

    # when
    table = connect().results()

    # then
    assert column(table, "loss") == [11, 12]
    assert all(note in text for text in column(table, "note"))


@pytest.mark.process
@pytest.mark.usefixtures("_sweep")
def test_a_controller_says_what_it_cannot_check_and_claims_no_edit(user, monkeypatch, request):
    # given a run on a controller, and no edit
    monkeypatch.setattr(stale_jobs, "is_controller", lambda: True)
    stale_jobs._stale_reasons_and_caveats.cache_clear()
    request.addfinalizer(stale_jobs._stale_reasons_and_caveats.cache_clear)

    # when
    said = user("status")

    # then
    assert "2 done (not checked for changes: the files on your computer): t-0, t-1" in said
