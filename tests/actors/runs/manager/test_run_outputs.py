"""What the command line does so that outputs cost no input, and are not lost themselves."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from cluster_reconciler import load_shape
from tests.kits.folder_searches import complete_folder_searches  # noqa: F401

JOB = 'name = "job"\n[groups.j]\nrestart = "never"\n'


@pytest.fixture
def project(user, monkeypatch):
    """An empty current folder that does not have the state directory in it."""
    (folder := user.folder / "project").mkdir()
    monkeypatch.chdir(folder)
    return folder


def write(*paths):
    for path in map(Path, paths):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("")


def test_validation_lists_files_not_copied_to_nodes_because_they_match_output_patterns(
    user, project
):
    # given inputs that match the outputs, beside fetched outputs and a file that git ignores
    write("config.json", "exp/run.sh", "train.py", "outputs/j-0/score.json", "ignored.json")
    Path(".gitignore").write_text("ignored.json\n")
    keys = 'command = "true"\ncopy = "."\noutputs = ["**/*.json", "exp"]'
    Path("cluster.toml").write_text(JOB + keys)

    # when the file is checked, then a notice names only the inputs
    said = user("validate --strict")
    assert "cluster.toml:6:1: groups.j.outputs: notice: " in said
    assert 'left out of the copy: "config.json", "exp/run.sh"; if the command needs' in said

    # and an entry that leaves nothing out gets none
    Path("cluster.toml").write_text(JOB + 'command = "true"\ncopy = "."\noutputs = "*"')
    assert "notice" not in user("validate --strict")


@pytest.mark.process
@pytest.mark.parametrize("others", [(), ("train.py",)], ids=["empty copy", "other files"])
def test_run_command_gives_a_hint_when_a_job_fails_because_a_file_was_not_copied_to_its_node(
    user, project, others
):
    # given an input that is left out of the copy
    write("config.json", *others)

    # when the command misses it
    said = user("run --copy . --outputs '*.json' -- cat config.json", 5)

    # then the user hears why, before and after
    assert "warning: --outputs: files that match the outputs are left out" in said
    assert 'lacks "config.json", because it leaves out' in said and "empty folder" not in said


@pytest.mark.parametrize(
    ("key", "found"),
    [
        ('outputs_to = "cluster.toml/x"', 'the file "cluster.toml" in its path'),
        ('outputs_to = "link/x"', 'the broken link "link" in its path'),
        ("", 'the read-only folder "." in its path'),
    ],
)
def test_up_command_exits_2_when_the_outputs_folder_cannot_be_created(
    user, project, monkeypatch, key, found
):
    # given a place for the outputs that cannot become a folder; root could write anywhere
    Path("link").symlink_to("absent")
    access = os.access
    monkeypatch.setattr(os, "access", lambda at, mode: at != str(project) and access(at, mode))
    command = f'command = "touch {project}/began"\noutputs = "r"\n'
    Path("cluster.toml").write_text(JOB + command + key)

    # when it is started, then it is refused with line and remedy
    for verb in ("up", "up -d"):
        said = user(verb, 2)
        assert f"cluster.toml:{6 if key else 2}:" in said
        assert found in said and "another folder in outputs_to" in said
    assert not Path("began").exists()

    # and where nothing starts for sure, it is a notice
    assert found in user("validate --strict")
    assert [found in each.text for each in load_shape("cluster.toml").warnings] == [True]


@pytest.mark.process
@pytest.mark.parametrize("in_the_way", ["results", "results/new"])
def test_a_run_can_be_taken_over_and_ended_even_if_its_outputs_folder_cannot_be_created(
    user, project, in_the_way
):
    # given a run whose reconciler is killed, and then a file where its outputs are to go
    keys = 'command = "exec sleep 300"\noutputs = "r"\noutputs_to = "results/new"'
    Path("cluster.toml").write_text(JOB + keys)
    user("up -d")
    user.kill()
    Path("results").rename("moved")  # It has the record of the start.
    write(in_the_way)

    # when it is started again, then it is taken over, and can be ended
    assert "notice: the outputs cannot be fetched" in user("up -d")
    user("down --abandon-outputs")
    assert user.json("ps")["runs"] == []


def write_job_in(workdir, keys=""):
    write(f"{workdir}/train.py")
    job = f'{JOB}command = "echo 42 > m"\noutputs = "m"\nworkdir = "{workdir}"\n{keys}'
    Path("cluster.toml").write_text(job)


@pytest.mark.process
@pytest.mark.parametrize(
    ("workdir", "outputs_to", "moved_to"),
    [
        ("outputs/j-0", "outputs", "outputs/earlier/j-0-*"),
        ("outputs/j-0/src", "outputs", "outputs/earlier/j-0-*/src"),
        ("j-0", ".", "earlier/j-0-*"),
        ("outputs/checkpoints/j-0/src", "outputs", None),
        ("j-2024", ".", None),
        ("outputs", "outputs", None),
    ],
)
def test_validation_gives_a_notice_when_fetched_outputs_would_replace_the_jobs_working_directory(
    user, project, workdir, outputs_to, moved_to
):
    # given the user's script in a workdir
    write_job_in(workdir, f'outputs_to = "{outputs_to}"')

    # when the file is checked and run
    outputs = user("validate --strict"), user("up")

    # then the result is fetched, and the script is either untouched or in earlier/
    assert all(("notice: a fetch" in output) == bool(moved_to) for output in outputs)
    assert Path(outputs_to, "j-0/m").read_text() == "42\n"
    assert len([*project.glob(f"{moved_to or workdir}/train.py")]) == 1


OTHER_JOB = '[groups.k]\nrestart = "never"\ncommand = "true"\nworkdir = "outputs/j-0"\n'


@pytest.mark.parametrize(
    ("keys", "is_refused"),
    [("count = 2", True), (f'{OTHER_JOB}outputs = "n"', True), (OTHER_JOB, False)],
    ids=["same group", "other group", "other group without outputs"],
)
def test_validation_refuses_a_workdir_inside_the_outputs_folder_if_several_nodes_write_outputs_there(
    user, project, keys, is_refused
):
    # given a second node that runs in the output folder of j-0
    write_job_in("outputs/j-0", keys)

    # when the file is checked
    output = user("validate", 2 if is_refused else 0)

    # then a refusal gives its reason
    assert ("would get wrong outputs" in output) == is_refused


def test_up_command_refuses_a_workdir_inside_a_saved_checkpoint_folder_that_the_run_may_delete(
    user, project
):
    # given the user's script in a copy of the job's checkpoints
    write_job_in("outputs/checkpoints/j-0/20250101-120000-0123456789ab")

    # when the job is started, then it is refused
    assert "is in a copy of the checkpoints of j-0" in user("up", 2)


@pytest.mark.process
def test_the_nodes_of_run_that_write_one_output_in_the_same_folder_each_get_their_own(
    user, project
):
    user("run -n 2 --outputs m -- sh -c 'echo $CLUSTER_RECONCILER_NODE >m'")

    for node in "job-0", "job-1":
        assert Path("outputs", node, "m").read_text() == f"{node}\n"


@pytest.mark.process
def test_runs_given_different_output_folders_each_keep_their_own_outputs(user, project):
    # given two runs with the same outputs, when each has a folder of its own
    for name in "xy":
        user(f"run --name {name} --outputs m --outputs-to outputs/{name} sh -c 'echo {name} > m'")

    # then each keeps its result
    assert [Path("outputs", name, "job-0/m").read_text() for name in "xy"] == ["x\n", "y\n"]
    assert "outputs/x/job-0" in user("status x")


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--time-limit 0", 'found "0s"'),
        ("--outputs-to there", "requires --outputs, --checkpoints"),
        ("--outputs m --outputs-to file/x", "another folder with --outputs-to"),
    ],
)
def test_errors_of_the_run_subcommand_name_command_line_options_and_not_file_keys(
    user, project, options, words
):
    # given options that cannot work, when they are used, then the message is about them
    write("file")
    said = user(f"run {options} true", 2)
    assert words in said and "job.json" not in said


def track_scores(*names):
    for name in names:
        Path(name).write_text("a,1\nb,2\n")
    subprocess.run(["git", "init", "-q"], check=True)
    subprocess.run(["git", "add", *names], check=True)


@pytest.mark.process
def test_a_command_that_appends_to_a_tracked_output_is_refused_until_it_copies_the_table_back(
    user, project
):
    track_scores("scores.csv")
    keys = 'command = "echo c,3 >>scores.csv"\ncopy = "."\noutputs = ["scores.csv"]'
    Path("cluster.toml").write_text(JOB + keys)
    assert 'the command reads or extends "scores.csv"' in user("up", 2)

    Path("scores.csv").rename("old.csv")
    Path("cluster.toml").write_text(JOB + keys.replace("echo", "cp old.csv scores.csv && echo"))
    user("up")

    [fetched] = Path("outputs").glob("*/scores.csv")
    assert fetched.read_text() == "a,1\nb,2\nc,3\n"


@pytest.mark.process
@pytest.mark.parametrize(
    ("command", "output", "is_shown"),
    [
        ("python add.py --table=./scores.csv", "scores.csv", True),
        ("go --out scores.csv", "scores.csv", False),
        ("go 'my scores.csv'", "my scores.csv", True),
        ("go scores-$x.csv", "scores-$x.csv", True),
        ("go >scores.csv", "scores.csv", False),
        ("go old-scores.csv", "scores.csv", False),
        ("go >>untracked.csv", "untracked.csv", False),
    ],
)
def test_a_start_mentions_an_uncopied_output_only_if_git_tracks_it_and_the_command_may_read_it(
    user, project, command, output, is_shown
):
    track_scores("scores.csv", "my scores.csv", "scores-1.csv")
    Path("untracked.csv").touch()
    keys = f"command = {json.dumps(command)}\noutputs = [{json.dumps(output)}]\nmatrix.x = [1]"
    Path("cluster.toml").write_text(f'{JOB}copy = "."\n{keys}')

    assert ("left out of the copy" in user("plan")) == is_shown
    assert "left out of the copy" in user("validate")


@pytest.mark.process
def test_results_quotes_the_cell_of_a_summary_that_is_not_read_as_a_number(user, project):
    Path("rows").write_text('step,speed\n1,990.5\n2,"1,250.5"\n3,980\n')
    Path("cluster.toml").write_text(
        JOB + 'command = "cp rows m.csv"\ncopy = "."\nsummary = "m.csv"'
    )

    user("up")

    assert 'm.csv has "1,250.5" for speed at step 2' in user("results")
