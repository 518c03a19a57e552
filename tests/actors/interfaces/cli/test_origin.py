"""`origin` says how to restore a result's code, and which results it has read."""

import shutil
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.cli.origin_parts import (
    SavedCommitAndPatches,
    UpstreamResult,
    UpstreamStepResults,
)
from cluster_reconciler.actors.results.records import commits
from cluster_reconciler.actors.results.records.earlier_results import results_given_to_job
from cluster_reconciler.actors.results.records.format import StartRecord
from cluster_reconciler.actors.results.records.reader import RecordedStart
from cluster_reconciler.executors.origins import Commit
from cluster_reconciler.messages.records import EarlierStep, JobRecord, hash_earlier_step
from tests.kits.control.fixtures import user
from tests.kits.file_trees import write
from tests.kits.waiting import DEADLINE_S

__all__ = ["user"]

NOW = datetime.now(UTC)
STEPS = """name = "a"
[groups.trial]
matrix = { lr = [1, 2] }
restart = "never"
command = "mkdir out; echo $lr first > out/model"
outputs = ["out"]
[groups.eval]
after = ["trial"]
restart = "never"
command = "cat outputs/*/out/model > report"
outputs = ["report"]
outputs_to = "reports"
"""


def sh(line, folder="."):
    return subprocess.check_output(["sh", "-ec", line], cwd=folder, text=True)


@pytest.mark.process
def test_the_printed_commands_restore_code_that_runs_in_a_fresh_clone(user, monkeypatch):
    # given a project in a subfolder, with an edit, an untracked module and untracked data
    monkeypatch.setattr(commits, "GIT_S", DEADLINE_S)
    write(user.folder, {"repo/my app/train.sh": "false\n"})
    sh(
        "git init -q; git add .; git -c user.name=n -c user.email=n@example.org commit -qm 1",
        "repo",
    )
    files = {"train.sh": ". ./util.sh\n", "util.sh": "echo made > out\n", "rows.csv": "1"}
    write(user.folder / "repo/my app", files)
    Path("cluster.toml").write_text(
        "[groups.t]\ncopy = 'repo/my app'\ncommand = 'sh train.sh'\n"
        "restart = 'never'\noutputs = ['out']\n"
    )
    user("up")

    # when the line below `restore` is run in a clone
    text = user("origin outputs/t-0/out")
    sh("git clone -q repo clone")
    sh(text.partition("run:\n")[2].split("\n")[0], "clone")

    # then
    assert sh("sh train.sh; cat out", "clone/my app") == "made\n"
    assert "saved: my app/util.sh" in text and "not saved: my app/rows.csv; `git add`" in text
    assert ".untracked.patch" not in sh("git init -q; git add outputs; git ls-files", ".")
    sh(text.partition("secrets and run `")[2].partition("`")[0], ".")
    assert ".untracked.patch" in sh("git ls-files", ".")
    found = user.json("origin outputs/t-0")
    assert found["untracked"] == ["my app/util.sh", "my app/rows.csv"]
    assert "diff --git a/my app/util.sh" not in Path(found["patch"]).read_text()
    assert " && ".join(found["restore"]) in text


def test_a_patch_with_only_notes_is_not_applied_and_what_is_unknown_is_said(tmp_path):
    (patch := tmp_path / "a.patch").write_text("# Left out (may hold a secret): key.py\n")
    code = SavedCommitAndPatches(Commit("abc", is_dirty=True), str(patch))

    text = "\n".join(text for _, text in code.restore_instruction_lines())

    assert code.restore_commands() == ["git checkout abc"]
    assert "lacks the changes" in text and "not recorded" in text
    assert code.json_fields()["untracked"] is None
    patch.unlink()
    assert "is missing" in [*code.restore_instruction_lines()][-1][1]


@pytest.mark.process
def test_a_later_step_names_the_results_that_it_read_then_and_a_file_names_its_result(user):
    # given an evaluation, whose trials and report a second start has replaced
    Path("cluster.toml").write_text(STEPS)
    user("up")
    Path("cluster.toml").write_text(STEPS.replace("first", "second"))
    user("up --stale")
    [old] = Path("reports/earlier").glob("eval-0-*")

    def models_read_by(folder):
        [step] = user.json(f"origin {folder}/report")["read"]
        return "".join(Path(each["folder"], "out/model").read_text() for each in step["results"])

    # then each report leads to its own models
    assert models_read_by(old) == "1 first\n2 first\n"
    assert models_read_by("reports/eval-0") == "1 second\n2 second\n"
    assert "trial-1 (lr=2), now in outputs/earlier/trial-1-" in user(f"origin {old}")
    shutil.rmtree("outputs/earlier")
    assert "trial-1 (lr=2), whose outputs are gone" in user(f"origin {old}")

    # and any path inside a result stands for it
    Path("best").symlink_to("outputs/trial-1/out/model")
    whole = user.json("origin outputs/trial-1")
    for path in "outputs/trial-1/out/model", "outputs/trial-1/out", "best":
        assert user.json(f"origin {path}") == whole
    assert whole["read"] == []
    Path("outputs/trial-1/mine").touch()
    assert "not among the recorded files" in user("origin outputs/trial-1/mine")
    assert "does not exist" in user("origin outputs/trial-1/typo", 2)
    assert "has no record" in user("origin cluster.toml", 2)


def success(name, node, minute):
    began_at = NOW + timedelta(minutes=minute)
    group = node.partition("-")[0]
    return JobRecord(
        id=name, start="s", group=group, node=node, outcome="succeeded", began_at=began_at
    )


def read_by(job, step, *others):
    jobs = {each.id: each for each in (*others, job)}
    start = RecordedStart(StartRecord(id="s", run="a", began_at=NOW), "", jobs)
    return results_given_to_job(job, "t", step, [start])


def test_only_results_with_the_recorded_digest_are_named_as_read():
    first = success("first", "t-0", 0)
    second = success("second", "t-0", 2)
    third = success("third", "t-0", 4)
    job = success("job", "e-0", 3)

    def step_of(result):
        return hash_earlier_step([result.task], {result.task: result})

    assert read_by(job, step_of(second), first, second, third) == [second]
    assert read_by(job, step_of(first), first, second, third) == [first]  # It was a retry.
    assert read_by(job, step_of(second), first, third) is None
    assert read_by(job, EarlierStep(step_of(second).tasks), second) is None


def test_the_text_on_a_thousand_results_is_one_line():
    results = [UpstreamResult(f"t-{n}", {}, "f", f"/outputs/t-{n}") for n in range(1000)]
    results[3] = replace(results[3], folder=None)

    assert [*UpstreamStepResults("t", results).labelled_lines()] == [
        ("read", "1000 results, t-0 to t-999, 1 gone; --json lists them")
    ]
    assert "do not tell which" in next(UpstreamStepResults("t", None).labelled_lines())[1]
