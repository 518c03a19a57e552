"""`accept` keeps results through a harmless edit of the code, and hides nothing else."""

import io
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from cluster_reconciler import connect
from cluster_reconciler.actors.runs.control.client.selection import find_run
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource
from tests.kits.exec_kit import provider_table
from tests.kits.file_trees import write
from tests.kits.waiting import until

pytestmark = pytest.mark.process

PIPELINE = """
name = "job"
[groups.trial]
matrix.x = [1, 2]
parallel = 1
retries = 0
copy = "code"
inputs.data = "data"
outputs = ["model"]
command = "echo trial$x >> HERE/ran; while [ -e HERE/hold ]; do sleep 0.05; done; sh train.sh"
[groups.eval]
after = ["trial"]
restart = "never"
copy = "code"
outputs = ["score"]
command = "echo eval >> HERE/ran; sh eval.sh"
"""
FILES = {
    "code/train.sh": "echo $x > model",
    "code/eval.sh": "cat outputs/trial-*/model > score",
    "code/plot.sh": "plot",
    "data/set": "1",
}
ALL = ["eval-0", "trial-0", "trial-1"]


@pytest.fixture(autouse=True)
def _in_a_project(user, monkeypatch):
    write(Path("project"), FILES | {"cluster.toml": PIPELINE.replace("HERE", str(user.folder))})
    monkeypatch.chdir("project")
    (user.folder / "ran").touch()


@pytest.fixture
def finished(user):
    user("up")
    ran(user)
    return user


def edit(path, old, new):
    assert old in Path(path).read_text()
    Path(path).write_text(Path(path).read_text().replace(old, new))


def append(path):
    with Path(path).open("a") as file:
        file.write("\n# edited")


def remove_eval():
    Path("cluster.toml").write_text(Path("cluster.toml").read_text().partition("[groups.eval]")[0])


def commit_all():
    git = "git", "-c", "user.name=A", "-c", "user.email=a@example.org"
    for words in "init", "add -f .", "commit -m all":
        subprocess.run([*git, *words.split()], check=True, capture_output=True)


def ran(user):
    """Return the jobs that have started since the last call."""
    names = (user.folder / "ran").read_text().split()
    (user.folder / "ran").write_text("")
    return sorted(names)


def stale(user):
    """Return the stale jobs, on which `status`, `results` and `plan` must agree."""
    names = sorted(node["node"] for node in user.json("status")["nodes"] if node["stale"])
    table = user.json("results")
    assert {*table["stale"]} == {row["node"] for row in table["rows"]}.intersection(names)
    plans = user.json("plan --stale")["jobs"]
    assert sorted(job["node"] for job in plans if job["reasons"]) == names
    return names


def nodes_of(sets):
    return sorted(node for each in sets for node in each["nodes"])


def test_accepted_results_are_up_to_date_until_the_next_edit(finished):
    user = finished
    code = user.json("origin outputs/trial-0")["code"]
    append("code/plot.sh")
    Path("code/style.sh").touch()
    assert "the results of trial, `accept trial` marks those" in user("plan --stale")

    said = user("accept --yes")

    assert "eval-0, trial-0, trial-1:\n  changed  plot.sh\n  added    style.sh\n" in said
    assert stale(user) == []
    assert "2 done (2 with accepted edits)" in user("plan --stale")
    assert "3 done (edits of the code were accepted)" in user("status")
    assert "no chosen job has a result that is marked stale" in user("accept --yes")

    # and a later start keeps them, also after a file was added
    Path("code/notes").touch()
    user("up --stale")
    assert (ran(user), stale(user)) == ([], [])

    # and the origin has both the code that ran and the acceptance
    origin = user.json("origin outputs/trial-0")
    [accepted] = origin["accepted"]
    assert origin["code"] == code != accepted["code"]
    assert (accepted["changed"], accepted["added"]) == (["plot.sh"], ["style.sh"])
    assert "declared harmless\n           changed  plot.sh" in user("origin outputs/trial-0")

    # but an edit of a file that came with the accepted code makes them stale
    append("code/style.sh")
    assert stale(user) == ALL
    assert "2 stale (style.sh has changed)" in user("plan --stale")


def test_the_code_that_ran_still_counts_and_a_repeat_has_no_acceptance(finished):
    append("code/plot.sh")
    finished("accept --yes")

    Path("code/plot.sh").write_text(FILES["code/plot.sh"])

    assert stale(finished) == [] and "accepted" not in finished("plan --stale")
    finished("up --rerun trial-0")
    assert finished.json("origin outputs/trial-0")["accepted"] == []


@pytest.mark.parametrize("has_first_listing", [True, False])
def test_a_file_that_returns_with_other_content_is_an_edit(finished, has_first_listing):
    [listing] = Path("outputs/.results/listings").glob(
        finished.json("origin outputs/eval-0")["code"]
    )
    Path("code/plot.sh").unlink()
    assert "removed  plot.sh" in finished("accept --yes")
    if not has_first_listing:
        listing.unlink()

    Path("code/plot.sh").write_text("other")

    assert "2 stale (plot.sh has changed)" in finished("plan --stale")
    finished("accept --yes")
    assert stale(finished) == []


def test_the_advice_keeps_a_row_that_returns_to_the_matrix(finished):
    edit("cluster.toml", "[1, 2]", "[1]")
    finished("up --stale")
    edit("cluster.toml", "[1]", "[1, 2]")
    append("code/plot.sh")
    assert "as up to date; first run `up --resume`" in finished("plan --stale")

    finished("up --resume")
    finished("accept trial --yes")

    assert (ran(finished), stale(finished)) == (["eval", "eval"], [])


def test_undo_withdraws_one_acceptance_at_a_time(finished):
    user = finished
    append("code/plot.sh")
    user("accept trial --yes")
    user("accept eval --yes")
    user("up --resume")

    assert nodes_of(user.json("accept --undo")["withdrawn"]) == ["eval-0"]
    assert stale(user) == ["eval-0"]
    assert "trial-1:\n  changed  plot.sh" in user("accept --undo x=2")
    assert stale(user) == ["eval-0", "trial-1"]
    assert user.json("origin outputs/trial-1")["accepted"] == []
    assert "nothing to undo" in user("accept --undo eval", code=2)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda: edit("cluster.toml", "sh train.sh", "sh  train.sh"), "the command or env has"),
        (lambda: append("data/set"), "data/set has changed"),
        (lambda: append("outputs/trial-0/model"), "its outputs were edited"),
        (lambda: shutil.rmtree("outputs/trial-0"), "its outputs are gone"),
    ],
    ids=["command", "data", "edited outputs", "deleted outputs"],
)
def test_no_other_change_is_accepted_and_later_steps_stay_stale(finished, change, reason):
    append("code/plot.sh")
    change()

    report = finished.json("accept trial-0 eval --yes", code=2)

    refused = {node: each["reasons"] for each in report["refused"] for node in each["nodes"]}
    assert report["accepted"] == [] and stale(finished) == ALL
    assert reason in refused["trial-0"][0]
    assert refused["eval-0"] == ["after trial, which is stale"]


def test_a_step_is_refused_if_it_is_current_only_with_a_refused_acceptance(user):
    # given a single training whose outputs are gone, which alone makes no later step stale
    edit("cluster.toml", "matrix.x = [1, 2]", "env.x = '1'\nrestart = 'on-failure'")
    user("up")
    shutil.rmtree("outputs/trial-0")
    append("code/plot.sh")

    report = user.json("accept --yes", code=2)

    assert (report["accepted"], nodes_of(report["refused"])) == ([], ["eval-0", "trial-0"])


def test_new_results_of_an_earlier_step_cannot_be_accepted(finished):
    # given new trainings, whose evaluation failed before it could replace the old one
    edit("code/train.sh", "$x", "new$x")
    whole = Path("cluster.toml").read_text()
    edit("cluster.toml", "restart =", "setup = 'false'\nrestart =")
    finished("up --stale", code=5)
    Path("cluster.toml").write_text(whole)

    said = finished("accept --yes", code=2)

    assert "eval-0 would still be stale (after trial, which has newer results)" in said


def test_a_job_that_continued_from_older_code_is_accepted_only_by_name(user):
    # given a trial that left a wrong file, and continued from it after the fix
    edit("code/train.sh", "echo $x > model", "echo $x >> model; [ $x = 1 ]")
    user("up", code=5)
    edit("code/train.sh", "; [ $x = 1 ]", "")
    user("up --resume")

    report = user.json("accept trial --yes", code=2)

    assert nodes_of(report["accepted"]) == ["trial-0"]
    assert [(each["nodes"], each["cause"]) for each in report["refused"]] == [
        (["trial-1"], "mixed_code")
    ]
    said = user("accept trial-1 --yes")
    assert "changed  train.sh" in said and "warning: trial-1 continued from files" in said
    assert stale(user) == []
    assert user.json("origin outputs/trial-1")["changed_since_checkpoint"] == ["code"]


def test_a_file_that_was_only_added_between_two_tries_needs_no_naming(user):
    edit("code/train.sh", "> model", f"> model; [ -e {user.folder}/repaired ]")
    user("up", code=5)
    write(Path(), {"../repaired": "", "code/notes": ""})
    user("up --resume")
    append("code/plot.sh")

    assert nodes_of(user.json("accept --yes")["accepted"]) == ALL


def test_a_file_that_was_excluded_from_an_earlier_try_needs_naming(user):
    edit("cluster.toml", "retries = 0", "retries = 0\ncopy_exclude = ['plot.sh']")
    edit("code/train.sh", "> model", "> model; [ -e plot.sh ]")
    user("up", code=5)
    edit("cluster.toml", "copy_exclude = ['plot.sh']", "")
    user("up --resume")

    report = user.json("accept trial --yes", code=2)

    assert (report["accepted"], report["refused"][0]["cause"]) == ([], "mixed_code")


def test_an_interrupted_repeat_costs_only_the_job_that_had_started(finished):
    user = finished
    append("code/plot.sh")
    (user.folder / "hold").touch()
    user("up -d --stale")
    until((user.folder / "ran").read_text)
    assert "has not ended" in user("accept --yes", code=2)
    user("down")
    (user.folder / "hold").unlink()
    assert ran(user) == ["trial1"]

    assert "`up --stale` keeps them" in user("accept trial --yes")

    user("up --stale")
    assert (ran(user), stale(user)) == (["eval", "trial1"], [])


def test_an_unreplaced_result_has_the_name_that_the_status_shows(finished):
    # given a plain `up` that has renumbered the trials, and was interrupted
    user = finished
    append("code/plot.sh")
    edit("cluster.toml", "[1, 2]", "[3, 1, 2]")
    (user.folder / "hold").touch()
    user("up -d")
    until((user.folder / "ran").read_text)
    user("down")
    (user.folder / "hold").unlink()

    assert nodes_of(user.json("accept x=1 --yes")["accepted"]) == ["trial-1"]

    user("up --stale")
    assert ran(user) == ["eval", "trial2", "trial3", "trial3"]


def test_a_killed_run_is_refused(user):
    (user.folder / "hold").touch()
    user("up -d")
    user.kill()

    assert "has not ended" in user("accept --yes", code=2)


def test_an_open_matrix_without_rows_is_told_to_end_first(user):
    remove_eval()
    edit("cluster.toml", "matrix.x = [1, 2]", "open_matrix = true\nrestart = 'on-failure'")
    user("up -d --no-wait")
    saved = StoredSource(find_run(None))
    until(lambda: saved.last_status().groups)

    assert "has not ended" in user("accept --yes", code=2)


def test_beside_a_running_service_the_advice_leads_to_the_run_with_the_results(finished):
    user = finished
    Path("cluster.toml").rename("job.toml")
    Path("web.toml").write_text('name = "web"\n[groups.web]\ncommand = "exec sleep 1000"')
    user("up --resume job.toml")
    user("up -d web.toml")
    append("code/plot.sh")

    until(lambda: "run web has no jobs; name the run" in user("accept trial --yes", code=2))
    accepted = user("accept -r job --yes")

    assert "`accept --undo -r job`" in accepted
    assert nodes_of(user.json("accept --undo -r job")["withdrawn"]) == ALL


class Terminal(io.StringIO):
    def __init__(self, answer, meanwhile=bool):
        super().__init__(answer)
        self.meanwhile = meanwhile

    def isatty(self):
        return True

    def readline(self):
        self.meanwhile()
        return super().readline()


def test_only_what_the_user_has_seen_and_confirmed_is_accepted(finished, monkeypatch):
    user = finished
    append("code/plot.sh")
    monkeypatch.setattr("sys.stdin", io.StringIO("y\n"))
    assert "add --yes" in user("accept", code=2)
    monkeypatch.setattr("sys.stdin", Terminal("\n"))
    assert "nothing was accepted" in user("accept", code=2)
    monkeypatch.setattr("sys.stdin", Terminal("y\n", lambda: user("up --rerun eval")))
    assert "meanwhile" in user("accept", code=2)
    assert stale(user) == ALL

    # when another file is edited while the question is open, then that edit is not accepted
    monkeypatch.setattr("sys.stdin", Terminal("y\n", lambda: append("code/train.sh")))
    user("accept")

    assert "2 stale (train.sh has changed)" in user("plan --stale")


@pytest.mark.parametrize("records", ["outputs", ".cluster-results"])
def test_a_clone_honours_an_acceptance_and_can_withdraw_it(user, monkeypatch, records):
    if records != "outputs":
        Path("cluster.toml").write_text(
            "[groups.trial]\nmatrix.x = [1, 2]\ncopy = 'code'\ncommand = 'echo loss $x'\n"
            "scalars.loss = 'loss {}'\noutputs = []"
        )
    user("up")
    append("code/plot.sh")
    user("accept --yes")
    commit_all()
    subprocess.run(["git", "clone", ".", "../clone"], check=True, capture_output=True)

    with monkeypatch.context() as elsewhere:
        elsewhere.chdir("../clone")
        elsewhere.setenv("XDG_STATE_HOME", str(user.folder / "other"))
        Path("code/notes").touch()
        assert stale(user) == []
        user("accept --undo")
        assert "trial-0" in stale(user)

    # and the withdrawal counts in the first project, once that has the clone's records
    shutil.copytree(f"../clone/{records}/.results", f"{records}/.results", dirs_exist_ok=True)
    assert "trial-0" in stale(user)


def test_a_new_trial_is_pruned_against_accepted_ones(user):
    Path("cluster.toml").write_text(
        "[groups.trial]\nmatrix.x = [1, 2, 3]\nparallel = 1\ncopy = 'code'\noutputs = ['model']\n"
        f"command = 'echo $x | tee model >> {user.folder}/ran; echo step 10: loss $x; "
        "echo step 11: training; [ $x -lt 3 ] || exec sleep 999'\n"
        "scalars = { step = 'step {}:', loss = 'loss {}' }\n"
        "prune = { minimize = 'loss', after = 10 }"
    )
    user("up")
    ran(user)
    append("code/plot.sh")
    assert nodes_of(user.json("accept --yes")["accepted"]) == ["trial-0", "trial-1", "trial-2"]
    edit("cluster.toml", "[1, 2, 3]", "[1, 2, 3, 4]")

    assert "pruned at step 10: loss 4, rank 4 of 4" in user("up --stale")

    assert (ran(user), stale(user)) == (["4"], [])
    assert [row["note"] for row in connect().results().rows][2].startswith("pruned at step 10")


def test_results_are_found_and_accepted_in_a_renamed_outputs_folder(user):
    remove_eval()
    user("up")
    Path("outputs").rename("models")
    for command in "status", "results", "accept":
        assert 'does not name; to keep them, set outputs_to = "models"' in user(command)
    edit("cluster.toml", "retries = 0", "retries = 0\noutputs_to = 'models'")
    append("code/plot.sh")
    assert stale(user) == ["trial-0", "trial-1"]

    assert "does not reuse" not in user("accept --yes")

    folders = [Path(row["folder"]).resolve() for row in user.json("results")["rows"]]
    assert folders == [Path(f"models/trial-{number}").resolve() for number in (0, 1)]
    assert stale(user) == []


def test_results_that_one_of_two_groups_has_moved_count_in_their_new_folder(user):
    # given trials with uncommitted code, which `up` has copied to a new `outputs_to`
    commit_all()
    append("code/plot.sh")
    user("up")
    edit("cluster.toml", "retries = 0", "retries = 0\noutputs_to = 'models'")
    user("up --resume")
    for number in 0, 1:
        shutil.rmtree(f"outputs/trial-{number}")
    append("code/plot.sh")

    user("accept --yes")

    folders = [Path(row["folder"]).resolve() for row in user.json("results")["rows"]]
    assert folders == [Path(f"models/trial-{number}").resolve() for number in (0, 1)]
    assert stale(user) == []
    origin = user.json("origin models/trial-0")
    assert origin["accepted"] and Path(origin["patch"]).is_file()
    user("accept --undo")
    assert stale(user) == ALL


def test_a_move_keeps_the_logs_and_can_be_taken_back(user, monkeypatch):
    edit("code/train.sh", "echo $x >", "echo $x | tee")
    user("up")
    ran(user)
    edit("cluster.toml", "retries = 0", "retries = 0\noutputs_to = 'models'")
    user("up --resume")
    monkeypatch.setenv("XDG_STATE_HOME", str(user.folder / "other"))
    user("logs trial-1")
    assert user.out == "2\n"

    user("up --resume")
    for number in 0, 1:
        shutil.rmtree(f"models/trial-{number}")
    edit("cluster.toml", "outputs_to = 'models'", "")

    user("up --stale")
    assert (ran(user), stale(user)) == ([], [])


@pytest.mark.parametrize("deleted", ["outputs/trial-*", "models/trial-*", "models/trial-*/model"])
def test_a_move_can_be_taken_back_with_either_copy_of_the_results(user, deleted):
    # given results in both folders, which were accepted after the move
    remove_eval()
    user("up")
    ran(user)
    edit("cluster.toml", "retries = 0", "retries = 0\noutputs_to = 'models'")
    user("up --resume")
    append("code/plot.sh")
    user("accept --yes")
    subprocess.run(["sh", "-c", f"rm -r {deleted}"], check=True)

    edit("cluster.toml", "outputs_to = 'models'", "")
    user("up --stale")
    shutil.rmtree("models")

    assert stale(user) == []
    user("up --stale")
    assert (ran(user), Path("outputs/trial-1/model").read_text()) == ([], "2\n")


@pytest.mark.parametrize("state", ["the same", "new"])
def test_a_copy_that_outputs_to_now_names_gets_the_acceptance(user, monkeypatch, state):
    remove_eval()
    user("up")
    ran(user)
    shutil.copytree("outputs", "results")
    edit("cluster.toml", "retries = 0", "retries = 0\noutputs_to = 'results'")
    if state == "new":
        monkeypatch.setenv("XDG_STATE_HOME", str(user.folder / "other"))
    append("code/plot.sh")

    user("accept --yes")

    Path("code/notes").touch()
    assert stale(user) == []
    user("up --stale")
    assert (ran(user), stale(user)) == ([], [])


@pytest.mark.parametrize("state", ["the same", "new"])
def test_a_job_that_is_cancelled_after_an_applied_move_stays_cancelled(user, monkeypatch, state):
    edit("cluster.toml", 'after = ["trial"]', "")
    edit("code/eval.sh", "cat outputs/trial-*/model", "echo 1")
    edit("code/train.sh", "echo", "[ $x = 1 ] && echo")
    user("up -d --keep")
    user("wait", code=5)
    edit("cluster.toml", "retries = 0", "retries = 0\noutputs_to = 'models'")
    user("apply --yes")
    user("down")
    ran(user)
    if state == "new":
        monkeypatch.setenv("XDG_STATE_HOME", str(user.folder / "other"))

    user("cancel trial-1")

    assert "1 cancelled" in user("plan --resume")


def test_logs_that_one_start_has_saved_in_two_folders_are_found(user, monkeypatch):
    remove_eval()
    edit("code/train.sh", "echo $x >", "echo $x | tee")
    user("up -d --keep")
    user("wait")
    edit("cluster.toml", "[1, 2]", "[1, 2, 3]\noutputs_to = 'models'")
    for command in "apply --yes", "wait", "down", "up --resume":
        user(command)
    monkeypatch.setenv("XDG_STATE_HOME", str(user.folder / "other"))

    for number in 0, 2:
        user(f"logs trial-{number}")
        assert user.out == f"{number + 1}\n"


@pytest.mark.parametrize("state", ["the same", "new"])
def test_results_from_before_an_applied_move_still_count(user, monkeypatch, state):
    remove_eval()
    user("up -d --keep")
    user("wait")
    edit("cluster.toml", "retries = 0", "retries = 0\noutputs_to = 'models'")
    user("apply --yes")
    user("down")
    ran(user)
    shutil.copytree("outputs", "outputs_old")
    if state == "new":
        monkeypatch.setenv("XDG_STATE_HOME", str(user.folder / "other"))
    append("code/plot.sh")

    assert "does not reuse" not in user("accept --yes")

    user("up --stale")
    assert (ran(user), stale(user)) == ([], [])


@pytest.mark.parametrize("of_eval", ['outputs = ["score"]', ""])
def test_a_backup_of_the_outputs_gets_no_acceptance(user, monkeypatch, of_eval):
    edit("cluster.toml", 'outputs = ["score"]', of_eval)
    user("up")
    shutil.copytree("outputs", "outputs_old")
    [records] = Path("outputs_old/.results").glob("*.jsonl")
    before = records.read_bytes()
    monkeypatch.setenv("XDG_STATE_HOME", str(user.folder / "other"))
    append("code/plot.sh")

    assert "does not reuse" not in user("accept --yes")

    assert (stale(user), records.read_bytes()) == ([], before)


def test_code_in_a_workdir_is_accepted_too(user):
    Path("cluster.toml").write_text(
        "[groups.job]\nrestart = 'never'\nworkdir = 'code'\ncommand = 'sh train.sh'\n"
        "outputs = ['model']"
    )
    user("up")
    append("code/train.sh")

    assert "job-0:\n  changed  train.sh" in user("accept --yes")

    assert stale(user) == []
    append("code/train.sh")
    assert stale(user) == ["job-0"]


@pytest.mark.server
def test_a_week_on_a_host_ends_without_a_stale_row_or_a_needless_training(user, tmp_path):
    with ExitStack() as stack:
        text = Path("cluster.toml").read_text().replace("copy =", "provider = 'ssh'\ncopy =")
        Path("cluster.toml").write_text(text + provider_table("ssh", tmp_path, stack))

        # given a bug in one trial, and its fix
        edit("code/train.sh", "echo $x > model", "echo $x > model; [ $x = 1 ]")
        user("up", code=5)
        edit("code/train.sh", "; [ $x = 1 ]", "")
        user("accept --yes")
        user("up --stale")
        assert ran(user) == ["eval", "trial1", "trial2", "trial2"]

        # and an edited plot script, a new evaluation and three more settings
        append("code/plot.sh")
        user("accept --yes")
        edit("code/eval.sh", "cat", "sort -r")
        user("accept trial --yes")
        edit("cluster.toml", "[1, 2]", "[1, 2, 3, 4, 5]")
        user("up --stale")

        assert (ran(user), stale(user)) == (["eval", "trial3", "trial4", "trial5"], [])
        assert Path("outputs/eval-0/score").read_text().split() == ["5", "4", "3", "2", "1"]
        edits = [each["changed"] for each in user.json("origin outputs/trial-0")["accepted"]]
        assert edits == [["train.sh"], ["plot.sh"], ["eval.sh"]]
