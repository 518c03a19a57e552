"""The table of results: from made-up statuses and files, and from real runs."""

import csv
import json
import math
import os
import shutil
import signal
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler import ClusterExecutor, Group, all_results, connect
from cluster_reconciler.actors.interfaces.cli.output import as_json
from cluster_reconciler.actors.interfaces.cli.results import result_lines
from cluster_reconciler.actors.interfaces.cli.running.result_table import (
    as_csv,
    as_plain_text,
    as_terminal_text,
)
from cluster_reconciler.actors.results.records.live import LiveCopyLabel, write_live_copy_label
from cluster_reconciler.actors.results.records.summary import NOT_FETCHED
from cluster_reconciler.actors.results.series import files
from cluster_reconciler.actors.runs.control.api.reports import (
    GroupView,
    NodeView,
    RunInfo,
    RunStatus,
)
from cluster_reconciler.actors.runs.control.client.tables import arrange_table, needed_columns
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.control.run_dir.judged import StatusWithStaleness
from cluster_reconciler.actors.runs.control.run_dir.summaries import JobMetricsReader, JobRow
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.executors import origins
from cluster_reconciler.messages.lifecycle import Pruned
from cluster_reconciler.messages.shape import first_node
from cluster_reconciler.messages.spec_changes import SpecChange, classify_spec_change
from tests.kits.control.customer import shop
from tests.kits.control.jobs import starts, write_jobs
from tests.kits.waiting import until

__all__ = ["shop"]

NOW = datetime.now(UTC)
GROUP = GroupView("t", "process", 1, 1, 0, is_job=True, summary="m.json")

NO_FILES = RunFolder(Path(os.devnull, "run"))


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def job(index, content=None, *, fetch="a", state="succeeded", **values):
    """A job whose fetch has brought this summary."""
    (folder := Path(f"outputs/t-{index}").absolute()).mkdir(parents=True)
    if content is not None:
        (folder / "m.json").write_bytes(content.encode() if isinstance(content, str) else content)
    known = {"run": "r", "run_id": 1, "node": folder.name, "attempt": 1}
    origins.write(str(folder), origins.Origin(ids=(fetch,), fetched_at=NOW, began_at=NOW, **known))
    view = NodeView(folder.name, "t", "process", state, is_job=True, values=values, duration=1.5)
    result = state if state in {"succeeded", "failed"} else None
    return replace(view, result=result, outputs=str(folder), origin=fetch)


def table_of(*jobs, group=GROUP, reader=None, wanted=()):
    status = RunStatus(RunInfo("r", "r", "", "running", 1), NOW, groups=(group,), nodes=jobs)
    return (reader or JobMetricsReader()).table(
        StatusWithStaleness(status), (), NO_FILES, wanted=wanted
    )


def column(table, name):
    return [row[name] for row in table.rows]


def test_results_table_has_a_column_for_each_matrix_variable_and_each_field_of_the_jobs_summary_files():
    first = job(0, '{"loss": 0.123456789, "val": {"ok": true}, "curve": [1, 2]}', lr="1e-3")
    second = replace(job(1, '{"loss": NaN}', state="failed", lr="1e-4"), cost=0.25)

    assert as_plain_text(table_of(first, second)).split("\n") == [
        "node  lr    state      duration  cost   loss         val.ok  curve        curve.last",
        "t-0   1e-3  succeeded  1.5s      -      0.123456789  true    [list of 2]  2",
        "t-1   1e-4  failed     1.5s      $0.25  NaN          -       -            -",
    ]


def test_results_command_renames_columns_whose_names_collide():
    numbers = '{"lr": 1, "summary.lr": 2, "cost": 3, "a.b": 4, "a": {"b": 5}, "wd": 0.001}'
    one = replace(job(0, numbers), values={"lr": "x", "node": "y", "wd": "1e-3"})

    assert table_of(one).rows[0] == {
        "node": "t-0", "lr": "x", "matrix.node": "y", "state": "succeeded", "duration": 1.5,
        "cost": None, "summary.summary.lr": 1, "summary.lr": 2, "summary.cost": 3, "a.b": 4,
        "a.b'": 5, "wd": "1e-3", "note": None, "folder": one.outputs,
    }  # fmt: skip


@pytest.mark.parametrize(
    ("content", "note"),
    [
        (None, "is missing"),
        ("\n", "is ignored: the summary file is empty"),
        ('{"loss": 0.', "is ignored: the summary file is not valid JSON: Expecting"),
        (b'{"\xff": 1}', "is ignored: the summary file is not valid JSON"),
        ("0.25", "is ignored: the summary file is not a JSON object"),
        ('{"a": 1}' + " " * 5 * 10**6, "is ignored: the summary file exceeds the limit of 5 MB"),
        ('{"a":' * 11 + "1" + "}" * 11, "is ignored: the summary file has more than 10 levels"),
        ('{"a":' + "[" * 200_000, "is ignored: the summary file has more than 10 levels"),
        (os.mkfifo, "is ignored: the summary file is not a regular file"),
        (os.mkdir, "is ignored: the summary path is not a regular file"),
        (
            lambda path: os.symlink("../t-1/m.json", path),
            "is ignored: the summary file is a link that leads out",
        ),
        (lambda path: os.symlink("m.json", path), "cannot be read"),
    ],
    ids=lambda value: str(value)[:20] * (not callable(value)),
)
def test_results_table_flags_a_job_with_an_unusable_summary_file_and_still_shows_the_other_jobs(
    content, note
):
    jobs = job(0, None if callable(content) else content), job(1, '{"loss": 1}')
    if callable(content):
        content("outputs/t-0/m.json")

    table = table_of(*jobs)

    assert table.rows[0]["note"].startswith(f"m.json {note}")
    assert column(table, "loss") == [None, 1]


def test_results_table_shows_at_most_200_columns_from_job_summary_files_and_mentions_the_limit():
    many = json.dumps({f"n{index}": index for index in range(300)})

    table = table_of(job(0, '{"loss": 1}'), job(1, many))

    assert len(table.numbers) == 200
    assert column(table, "note") == [None, "metrics beyond the first 200 are shown only on request"]


@pytest.mark.parametrize(
    ("descending", "losses", "rates"),
    [(False, [2, 3, 4, 1, 5, 0], [1, 0, 3, 2, 4, 5]), (True, [3, 2, 4, 1, 5, 0], [2, 3, 0, 1, 4, 5])],
)  # fmt: skip
def test_results_command_sorts_numbers_before_other_values_in_both_directions(
    descending, losses, rates
):
    found = "null", "NaN", "-2", "1e3", '"n/a"', "-" + "9" * 5000
    given = "1e-3", "2e-4", "10", "9", "auto", "auto"
    table = table_of(*(job(n, f'{{"loss": {found[n]}}}', lr=given[n]) for n in range(6)))

    for name, order in ("loss", losses), ("lr", rates):
        nodes = column(table.sorted_by(name, descending=descending), "node")
        assert nodes == [f"t-{index}" for index in order]


def test_a_column_beyond_the_limit_is_shown_when_it_is_named():
    many = json.dumps({f"n{index}": index for index in range(300)} | {"accuracy": 0.5})

    assert column(table_of(job(0, many), wanted=["acc*"]), "accuracy") == [0.5]


def test_min_and_max_columns_appear_on_request_and_never_overwrite_a_jobs_own_metric():
    rows = '{"loss": 1}\n{"loss": 2}\n'
    jobs = job(0, rows), job(1, '{"loss": 3}'), job(2, rows + '{"loss.max": 7}')

    table = table_of(*jobs, wanted=["loss.min", "*ss.max"])

    assert (column(table, "loss.min"), column(table, "loss.max")) == ([1, 3, 1], [2, 3, 7])
    assert table_of(jobs[0], wanted=["loss*"]).numbers == ("loss",)


def live_status(content, *others, group=GROUP, **changes):
    """Return a run with the `others`, and a running job whose summary has this content so far."""
    (folder := Path("outputs/.live/t-9.abc")).mkdir(parents=True)
    (folder / "m.json").write_text(content)
    write_live_copy_label(str(folder), LiveCopyLabel(1, 1, NOW, written_at=NOW))
    running = NodeView("t-9", "t", "process", "running", is_job=True, attempt=1, started_at=NOW)
    groups = (replace(group, outputs_to=os.path.abspath("outputs")),)
    run, nodes = (
        RunInfo("r", "r", "", "running", 1, run_id=1),
        (*others, replace(running, **changes)),
    )
    return StatusWithStaleness(RunStatus(run, NOW, groups=groups, nodes=nodes))


def test_a_running_jobs_json_object_fills_name_dot_last_and_leaves_the_final_column_empty():
    status = live_status('{"loss": 1}', job(0, '{"loss": 2}'))

    table = JobMetricsReader().table(status, (), NO_FILES, wanted=["loss.last"])

    assert (column(table, "loss"), column(table, "loss.last")) == ([2, None], [2, 1])


def test_a_running_job_has_its_curve_and_a_large_step_but_no_value_that_may_be_a_secret():
    status = live_status('[{"step": 20000000, "loss": 1, "token": "abc", "pin": 12345678}]')

    [curves] = JobMetricsReader().series(status, (), NO_FILES)

    assert JobMetricsReader().table(status, (), NO_FILES).numbers == ("step", "loss")
    assert {name: s.steps for name, s in curves.series.items()} == {"loss": (20_000_000,)}


def test_a_job_whose_machine_was_lost_shows_the_numbers_that_were_copied_while_it_ran():
    status = live_status('{"loss": 1}', state="failed", result="failed")

    [row] = JobMetricsReader().table(status, (), NO_FILES).rows

    assert (row["loss"], row["note"]) == (1, NOT_FETCHED)


def test_a_gang_member_needs_no_summary_if_a_running_member_has_one():
    status = live_status('[{"loss": 1}]', job(0), group=replace(GROUP, together=True))

    assert column(JobMetricsReader().table(status, (), NO_FILES), "note") == [None, None]


@pytest.mark.process
def test_after_an_edit_of_summary_an_ended_job_shows_the_newly_named_file(user):
    command = "command = '(echo loss; echo 1) > a.csv; (echo loss; echo 2) > b.csv'"
    group = f'[groups.t]\n{command}\nrestart = "never"\noutputs = ["a.csv", "b.csv"]\n'
    Path("cluster.toml").write_text(group + 'summary = "a.csv"')
    user("up -d --keep")
    user("wait")

    Path("cluster.toml").write_text(group + 'summary = "b.csv"')
    user("apply -y")

    [row] = connect().results().rows
    assert (row["loss"], row["note"]) == (2, None)


def test_a_mean_takes_numbers_written_as_text_and_says_when_a_job_has_no_value():
    first = job(0, '{"loss": "0.25", "acc": null}', seed="0")
    second = job(1, '{"loss": 0.75, "acc": 1}', seed="1")

    [row] = table_of(first, second).mean_over("seed").rows

    assert (row["loss"], row["acc"], row["note"]) == (0.5, 1, "mean of only 1 for acc")


@pytest.mark.parametrize(
    ("summary", "is_named"),
    [("runs/*/*tfevents*", True), ("runs", True), ("runs/events.*", True), ("*/m.csv", False)],
)
def test_a_missing_tensorboard_is_named_before_the_start(monkeypatch, summary, is_named):
    monkeypatch.setitem(sys.modules, "tensorboard", None)
    keys = f'command = "go"\nrestart = "never"\nsummary = "{summary}"'
    Path("shape.toml").write_text(f"[groups.w]\n{keys}\n")

    assert ("the extra [tensorboard]" in str(load("shape.toml").cautions)) == is_named


@pytest.mark.process
def test_a_sweep_is_ranked_by_the_best_value_in_its_csv_also_from_the_records_alone(user):
    # given a log of an earlier training beside the code
    Path("code/logs/v7").mkdir(parents=True)
    Path("code/logs/v7/m.csv").write_text("step,loss\n9,-9\n")
    Path("code/t").write_text(
        r'mkdir -p logs/v0; printf "step,loss\n0,inf\n1,-$lr\n2,$lr\n" > logs/v0/m.csv'
    )

    # when
    user("run --name s --copy code --matrix lr=1,2 --summary logs/*/m.csv -- sh t")

    # then
    rows = user.json("results s --sort loss.min")["rows"]
    assert [(r["loss"], r["loss.min"], r["note"]) for r in rows] == [(2, -2, None), (1, -1, None)]
    assert column(connect("s").results(mean_over="lr", columns="loss.min"), "loss.min") == [-1.5]
    for node in ("job-0", "job-1"):
        shutil.rmtree(f"outputs/{node}")
    for results in connect("s").results, all_results:
        table = results(sort="loss.min", columns="*.max")
        assert [(r["lr"], r["loss.max"]) for r in table.rows] == [("2", math.inf), ("1", math.inf)]


def grid(*losses):
    """Two seeds for each rate.  None stands for a job that has failed."""
    return table_of(*(
        job(n, json.dumps({"loss": loss or 99, "val_a": 1, "val_b": "same", "by": f"v{n}"}),
            state="succeeded" if loss else "failed", lr=str(n // 2), seed=str(n % 2))
        for n, loss in enumerate(losses)
    ))  # fmt: skip


def test_results_command_breaks_ties_with_later_sort_keys():
    table = grid(2, 1, 1, 3)

    assert column(table.sorted_by("seed", "loss"), "node") == ["t-2", "t-0", "t-1", "t-3"]
    assert column(table.sorted_by("seed", "loss", descending=True), "loss") == [3, 1, 2, 1]
    assert table.sorted_by("node", "loss") == table


def test_results_command_averages_only_succeeded_jobs_and_propagates_nan():
    table = grid(1, 2, 4, None, 1, math.nan, None, None).mean_over("seed").without_nan()

    assert (table.settings, "seed" in table.columns) == (("lr",), False)
    assert [[row[name] for name in ("lr", "state", "loss", "by")] for row in table.rows] == [
        ["0", "2 of 2 succeeded", 1.5, None],
        ["1", "1 of 2 succeeded", 4, "v2"],
        ["2", "2 of 2 succeeded", "NaN", None],
        ["3", "0 of 2 succeeded", None, None],
    ]


def ranked(table, sort=(), columns=(), mean_over=(), top=None):
    return arrange_table(table, sort, columns, mean_over, descending=False, top=top)


def test_a_named_deviation_follows_its_mean_and_needs_two_successes():
    table = grid(1, 3, 4, None, 0.1, 0.1, 1, math.inf)

    means = ranked(table, sort="loss.std", mean_over="seed").without_nan()

    assert means.numbers[:2] == ("loss", "loss.std")
    assert column(means, "lr") == ["2", "0", "3", "1"]
    assert column(means, "loss.std") == [0, pytest.approx(math.sqrt(2)), "NaN", None]
    assert "loss.std" not in ranked(table, mean_over="seed").columns
    assert column(ranked(table, columns="*.std", mean_over="seed"), "by.std") == [None] * 4
    with pytest.raises(RequestRefused, match="a standard deviation needs --mean-over"):
        ranked(table, sort="loss.std")


def test_a_summarys_own_deviation_wins_and_an_extreme_has_one_too():
    jobs = (job(n, json.dumps({"loss": n, "loss.std": 7 + n}), seed=str(n)) for n in (0, 1))
    names = ["loss.std", "loss.min.std"]

    means = ranked(table_of(*jobs, wanted=needed_columns(names)), columns=names, mean_over="seed")

    assert [means.rows[0][name] for name in names] == [7.5, pytest.approx(math.sqrt(0.5))]


def test_top_keeps_the_first_rows_after_sorting_and_averaging():
    table = replace(grid(5, 4, 1, 2), stale=("t-0", "t-2"))

    best = ranked(table, sort="loss", top=2)

    assert (column(best, "node"), best.stale) == (["t-2", "t-3"], ("t-2",))
    assert column(ranked(table, top=1), "node") == ["t-0"]
    assert column(ranked(table, sort="loss", mean_over="seed", top=1), "loss") == [1.5]
    assert ranked(table, top=9) == table
    for bad in 0, -1, 1.5, True, "2":
        with pytest.raises(RequestRefused, match="a whole number above 0"):
            ranked(table, top=bad)


@pytest.mark.parametrize("width", [80, 120])
def test_a_terminal_keeps_the_sorted_number_the_loss_and_a_stale_mark(width):
    numbers = {f"number_{n}": n / 7 for n in range(9)} | {"val_loss": 1 / 3}
    settings = {f"setting_{n}": "0.000316227766" for n in range(5)}
    first, second = (job(n, json.dumps(numbers), seed=str(n), **settings) for n in (0, 1))
    table = table_of(first, replace(second, stale=("the code of train.py has changed",)))

    lines = as_terminal_text(table, width, ["number_8"]).split("\n")

    assert {"node", "seed", "state", "number_8", "val_loss"} < {*lines[0].split()}
    assert (lines[2][-3:], lines[3]) == ("[1]", "[1] stale: the code of train.py has changed")
    assert lines[4].startswith("hidden: ") and max(map(len, lines)) <= width
    assert "0.000316227766" in as_plain_text(table)
    assert "folder" not in as_terminal_text(table, 1000, [])


def test_a_terminal_gives_groups_with_different_columns_their_own_tables():
    trials = job(0, '{"val_acc": 0.9}', lr="1"), job(1, state="running", lr="2")
    table = table_of(*trials, job(2, '{"rows": 7}', split="a"))
    table.rows[2]["node"] = "prep-0"

    first, second = (text.split("\n") for text in as_terminal_text(table, 80, []).split("\n\n"))

    assert (first[0].split(), len(first)) == (["node", "lr", "state", "duration", "val_acc"], 3)
    assert second[0].split() == ["node", "split", "state", "duration", "rows"]
    assert as_terminal_text(table, 80, [], top=2).split("\n") == first
    assert len(as_plain_text(table).split("\n")) == 4


def test_the_final_report_in_a_terminal_has_a_table_for_each_set_of_columns():
    jobs = job(0, lr="1"), replace(job(1), node="u-0", group="u")
    status = RunStatus(RunInfo("r", "r", "", "ended", 1), NOW, nodes=jobs)
    numbers = {
        node: JobRow(node, {}, "succeeded", 1.5, None, {name: 1}, (), is_stale=False)
        for node, name in [("t-0", "val_acc"), ("u-0", "rows")]
    }

    first, second = "\n".join(result_lines(status, numbers=numbers, width=80)).split("\n\n")

    assert "val_acc" in first and "rows" not in first
    assert "rows" in second and "lr" not in second
    assert len([*result_lines(status, numbers=numbers)]) == 3


@pytest.mark.parametrize("pruned", [None, Pruned("loss", 10, 0.5, 3, 4)])
def test_a_cancelled_trial_has_a_note_on_missing_outputs_unless_it_was_pruned(pruned):
    trial = replace(job(0, state="cancelled"), missing_outputs=("model",), pruned=pruned)
    status = RunStatus(RunInfo("r", "r", "", "ended", 1), NOW, nodes=(trial,))

    assert ("    missing outputs: model" in result_lines(status, width=80)) == (pruned is None)


def test_a_terminal_shows_the_setting_that_the_top_rows_share_and_the_others_lack():
    table = grid(1, 2, 3, 4)

    heading, *rows, hidden = as_terminal_text(table, 34, ["loss"], top=2).split("\n")

    assert heading.split() == ["node", "lr", "seed", "state", "loss"]
    assert [row.split()[0] for row in rows] == ["t-0", "t-1"]
    assert hidden.startswith("hidden: ")


def test_results_table_puts_user_selected_columns_between_the_state_column_and_the_note_column():
    table = grid(1, 2).narrowed("val_*", "duration", "lr", "val_a")

    assert as_csv(table).split("\n")[:2] == [
        "node,lr,seed,state,val_a,val_b,duration,note",
        "t-0,0,0,succeeded,1,same,1.5,",
    ]
    assert table.numbers == ("val_a", "val_b")
    assert as_plain_text(table).split("\n")[0].split()[-1] == "duration"


@pytest.mark.process
def test_results_command_averages_and_sorts_the_rows_of_a_matrix_run(
    user,
):
    Path("code").mkdir()
    Path("code/t").write_text('echo "{\\"loss\\": $((seed - lr)), \\"n\\": 1}" > m')
    said = user("run --name s --copy code --matrix lr=1,2 --matrix seed=3,4 --summary m -- sh t")

    results = said.partition("` shows their metrics")[0].rpartition("`")[2]
    ranked = user(f"{results} --mean-over seed --sort n --sort loss --columns loss --csv")

    assert f"`{results}` shows" in user("wait s")
    assert ranked.split("\n")[:3] == [
        "node,lr,state,loss,note",
        "job,2,2 of 2 succeeded,1.5,",
        "job,1,2 of 2 succeeded,2.5,",
    ]
    assert column(connect("s").results(mean_over="lr", sort="loss"), "loss") == [1.5, 2.5]
    assert "the settings are: lr, seed" in user("results s --mean-over loss", 2)
    assert "there is no column x*" in user("results s --columns loss,x*", 2)

    # and settings choose the rows, before they are averaged or cut
    for runs in "s", "--all s":
        best = user(f"results {runs} lr=1e0 --sort loss --descending --top 1 --columns loss --csv")
        assert [row["loss"] for row in csv.DictReader(best.split("\n")[:2])] == ["3"]
        assert "no job has the setting 'x'; the settings are: lr" in user(f"results {runs} x=1", 2)
    means = connect("s").results("seed=3", "job", mean_over="lr", columns=["loss", "loss.std"])
    assert (column(means, "loss"), column(means, "loss.std")) == ([1.5], [pytest.approx(0.5**0.5)])
    assert "no job has lr=7; available values: 1, 2" in user("results s lr=7", 2)


def test_results_command_escapes_formulas_and_control_characters_per_output_format():
    numbers = {"=a": " =1+1", "b": "\x1b[2J\n\ud800", "c": -0.5, "d": -math.inf}
    table = table_of(job(0, json.dumps(numbers), flag="--fast", shift="-1e-3"))

    assert next(csv.DictReader(as_csv(table).split("\n"))) == {
        "node": "t-0", "flag": "'--fast", "shift": "-1e-3", "state": "succeeded", "duration": "1.5",
        "cost": "", "'=a": "' =1+1", "b": r"\x1b[2J\n\ud800", "c": "-0.5", "d": "-Infinity",
        "note": "", "folder": os.path.abspath("outputs/t-0"),
    }  # fmt: skip
    assert r"\x1b[2J\n" in as_plain_text(table)
    [row] = json.loads(as_json(table.without_nan()), parse_constant=pytest.fail)["rows"]
    assert (row["=a"], row["d"]) == (" =1+1", "-Infinity")


def test_folder_follows_a_result_to_earlier_and_never_names_the_folder_of_another_run():
    jobs = job(0, '{"loss": 1}', seed="1"), job(1, '{"loss": 2}', seed="2")
    assert "outputs" not in as_plain_text(table_of(*jobs))

    os.renames("outputs/t-0", moved := "outputs/earlier/t-0-20260101-000000")
    job(0, '{"loss": 3}', fetch="b")
    table = table_of(*jobs)
    assert table.columns[-2:] == ("note", "folder")
    assert column(table, "folder") == [os.path.abspath(moved), jobs[1].outputs]
    for text in as_plain_text(table), as_plain_text(table.narrowed("loss")):
        assert f"moved to {moved}" in text and "outputs/t-1" not in text
    assert "outputs/t-1" in as_plain_text(table.narrowed("folder"))

    shutil.rmtree(moved)
    table = table_of(*jobs)
    assert column(table, "folder") == [None, jobs[1].outputs]
    assert column(table.mean_over("seed"), "folder") == [None]


def test_a_setting_or_number_called_folder_keeps_its_name():
    for one in job(0, "{}", folder="mine"), job(1, '{"folder": "mine"}'):
        table = table_of(one)

        assert (table.rows[0]["folder"], table.rows[0]["node.folder"]) == ("mine", one.outputs)
        assert table.folder == "node.folder" and "mine" in as_plain_text(table)


def test_folder_is_empty_for_a_job_that_runs_again_and_on_a_controller(monkeypatch):
    assert column(table_of(job(0, "{}", state="running")), "folder") == [None]

    monkeypatch.setattr(f"{JobMetricsReader.__module__}.is_controller", lambda: True)
    assert column(table_of(job(1, "{}")), "folder") == [None]


def test_results_table_never_shows_another_runs_summary_file_after_the_outputs_folder_is_replaced(
    monkeypatch,
):
    reader, ours, reads, read = (
        JobMetricsReader(),
        job(0, '{"loss": 1}'),
        [],
        files.parse_json_summary,
    )
    monkeypatch.setattr(
        files, "parse_json_summary", lambda *args: reads.append(args) or read(*args)
    )
    assert table_of(ours, reader=reader) == table_of(ours, reader=reader)
    assert len(reads) == 1

    os.renames("outputs/t-0", "outputs/earlier/t-0-20260101-000000")
    job(0, '{"loss": 2}', fetch="b")
    assert column(table_of(ours, reader=reader), "loss") == [1]

    shutil.rmtree("outputs/earlier")
    table = table_of(ours, reader=reader)
    assert (table.numbers, column(table, "note")) == ((), ["its outputs are gone"])


def test_results_table_ignores_a_summary_file_written_before_the_jobs_latest_start():
    again, old = job(0, '{"loss": 1}', state="running"), job(1, '{"loss": 2}')
    os.utime("outputs/t-1/m.json", (0, (NOW - timedelta(minutes=1)).timestamp()))

    table = table_of(again, old, group=replace(GROUP, workdir="/project"))

    assert table.numbers == ()
    assert column(table, "note") == [None, "m.json is older than the job's last start"]


def test_results_table_needs_a_summary_file_from_just_one_node_of_a_gang_scheduled_job():
    gang, members = replace(GROUP, together=True), (job(0), job(1, '{"loss": 1}'))

    assert column(table_of(*members, group=gang), "note") == [None, None]
    assert column(table_of(members[0], group=gang), "note") == ["m.json is missing"]


def test_setting_a_summary_file_adds_it_to_the_jobs_outputs_without_restarting_the_job():
    keys = {"command": "go", "restart": "never", "outputs": "model"}
    before, after = Group("w", **keys), Group("w", summary=Path("m.json"), **keys)

    assert after.boot.lifecycle.outputs == ("model", "m.json")
    assert classify_spec_change(first_node(before), first_node(after)) is SpecChange.IN_PLACE


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ('restart = "never"\nsummary = "../m.json"', "leads out"),
        ('restart = "never"\nsummary = "**"', "narrower glob"),
        ('restart = "never"\nsummary = "."', "name one file"),
        ('restart = "never"\nsummary = ["m.json"]', "summary"),
        ('restart = "never"\nsummary = "m.csv"\ncount = 2\nworkdir = "."', "use copy"),
        ('restart = "always"\nsummary = "m.json"', "is not a job"),
        (
            (
                'restart = "never"\nsummary = "**/m.csv"\nafter = "a"\n'
                '[groups.a]\ncommand = "go"\nrestart = "never"\noutputs = "m.csv"'
            ),
            "the earlier step's files in outputs/a-0/",
        ),
    ],
)
def test_an_invalid_summary_file_setting_is_reported_with_the_cause(keys, cause):
    Path("shape.toml").write_text(f'[groups.w]\ncommand = "go"\n{keys}\n')

    [fault] = load("shape.toml").faults

    assert cause in str(fault)


@pytest.mark.process
def test_the_results_table_fills_in_during_a_run_and_remains_available_afterwards(user):
    # given three jobs: one writes no summary, and one waits
    command = """i=$CLUSTER_RECONCILER_INDEX; [ $i = 1 ] && exit
until [ $i = 0 -o -e {here}/go ]; do sleep 0.05; done; echo "{{\\"loss\\": -$i}}" > m.json"""
    keys = 'restart = "never"\nsummary = "m.json"\nrequire_outputs = false'
    write_jobs(user, command, keys, count=3)
    user("up -d")
    until(lambda: connect().status(details=False).run.succeeded == 2)
    assert column(connect().results(), "loss") == [0, None, None]

    # when the last one ends
    Path("go").touch()
    assert "missing output" not in user("wait")

    # then
    rows = user.json("results --sort loss")["rows"]
    assert [(row["node"], row["state"], row["loss"], row["note"]) for row in rows] == [
        ("task-2", "succeeded", -2, None),
        ("task-0", "succeeded", 0, None),
        ("task-1", "succeeded", None, "m.json is missing"),
    ]
    assert user("results job task-2 --csv").endswith(f",,-2,,{user.folder}/outputs/task-2\n")
    assert "the columns are: node, state, duration, cost, loss" in user("results --sort los", 2)
    assert "no node or group" in user("results tusk", 2)
    assert len(starts()) == 3


@pytest.mark.process
def test_per_job_costs_add_up_to_the_runs_total_cost_even_after_a_reconciler_restart_and_a_rerun(
    shop, user
):
    # given a job that has succeeded on its second machine, and one that goes on
    line = "if [ $CLUSTER_RECONCILER_INDEX = 0 ]; then ! mkdir FOLDER/tried; else "
    line += "until [ -e FOLDER/go ]; do sleep 0.05; done; fi"
    shop.write(f'command = "{line}"\nrestart = "on-failure"\nrestart_on = "new-machine"')
    user("up -d --yes")
    until(lambda: connect().status(details=False).run.succeeded == 1)
    first, unknown = column(connect().results(), "cost")
    assert (first > 0, unknown) == (True, None)

    # when another reconciler ends the run
    user.kill()
    user("up -d --yes")
    (shop.folder / "go").touch()
    total = user.json("wait")["run"]["spend"]["total"]

    # then
    costs = column(connect().results(), "cost")
    assert costs[0] >= first
    assert sum(costs) == pytest.approx(total, abs=1e-5)
    user("up --failed --yes")
    assert column(connect().results(), "cost") == costs


@pytest.mark.parametrize("values", [{"lr": "1"}, {"function": "train", "call": "ab"}])
def test_the_note_of_a_failed_job_is_its_cause_and_not_its_missing_summary(values):
    cause = "exited with code 1: KeyError: 'lr'"

    table = table_of(replace(job(0), state="failed", result="failed", error=cause, values=values))

    assert column(table, "note") == [cause]


@pytest.mark.process
def test_the_note_of_a_failed_call_says_why_it_has_no_value(user):
    # given a call that raises, and one that is killed
    with ClusterExecutor("t", retries=0) as pool:
        pool.submit(int, "one")
        pool.submit(signal.raise_signal, signal.SIGKILL)

    # when
    raised, killed = (row["note"] for row in user.json("results t")["rows"])

    # then
    assert raised == "exited with code 86: ValueError (the caller gets its message)"
    assert killed.startswith("exited with code 137")


def test_the_results_of_calls_do_not_claim_that_their_code_is_current():
    table = table_of(replace(job(0), values={"function": "train", "call": "ab"}))

    assert "not checked for changes: the code of calls" in table.warnings[-1]


@pytest.mark.process
def test_a_summary_that_is_named_after_a_file_outside_the_project_is_found(user, monkeypatch):
    # given a summary whose path has another value on the node than in the row
    (user.folder / "a.fq").touch()
    (folder := user.folder / "project").mkdir()
    monkeypatch.chdir(folder)
    (folder / "cluster.toml").write_text("""[groups.worker]
matrix = { f = ["../a.fq"] }
row_files = ["f"]
command = '''echo '{"reads": 4711}' > $f.json'''
summary = "$f.json"
""")

    # when the task runs, and its records are later read from another place
    said = user("up")
    folder.rename(folder.with_name("moved"))
    shown = user("results")

    # then both show its number
    assert "missing" not in said + shown
    assert "4711" in said
    assert "4711" in shown
