"""What a second run of the same jobs keeps, repeats and refuses."""

import os
import shutil
import tomllib
from pathlib import Path

import pytest

from tests.kits.control.jobs import starts, write_jobs
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.waiting import until

NEVER = 'restart = "never"\n'
BEST = """
[groups.best]
after = ["task"]
restart = "never"
outputs = ["all"]
command = "cat outputs/task-*/score > all"
"""


@pytest.mark.smoke
def test_a_job_resumes_from_fetched_outputs_only_when_the_up_command_has_the_failed_flag(user):
    # given a job that has saved a step, and then failed
    line = "echo step >> saved; test -e {here}/fixed"
    write_jobs(user, line, NEVER + 'outputs = ["saved"]')
    user("up", code=5)
    Path("fixed").touch()

    # when it is continued, then it finds its checkpoint
    assert "all jobs again" not in user("up --failed")
    assert Path("outputs/task-0/saved").read_text() == "step\nstep\n"

    # but a new run starts over, and has no unfinished work to speak of
    assert "all jobs again" not in user("up")
    assert Path("outputs/task-0/saved").read_text() == "step\n"


@pytest.mark.process
def test_down_and_up_commands_suggest_the_resume_flag_to_resume_from_fetched_outputs(user):
    # given a job that has saved a step
    line = "echo 7 >saved; touch {here}/begun; exec sleep 1000"
    write_jobs(user, line, NEVER + 'outputs = ["saved"]')
    user("up -d")
    until(Path("begun").exists, "it has saved")

    # when the run is ended and started again, then both say how to continue
    way = "`up -d --resume` gives the jobs of the last run their fetched outputs back"
    assert way in user("down")
    assert user("up -d").count(f"this start runs all jobs again; {way}") == 1


@pytest.mark.process
def test_repeating_a_failed_run_command_suggests_the_resume_flag(user):
    Path("train").write_text("echo 7 >saved; exit 1")
    run, way = "run --name a --copy . --outputs saved -- sh train", "`--name a --resume` gives"

    assert way not in user(run, code=5)
    assert way in user(run, code=5)


@pytest.mark.server
def test_run_command_with_the_failed_flag_on_ssh_hosts_resumes_from_fetched_outputs(
    user, monkeypatch
):
    with Lab(user.folder / "lab", QUICK) as lab:
        # given two hosts in the user's SSH configuration, and a job that fails on them
        hosts = ",".join(lab.host().name for _ in range(2))
        monkeypatch.setenv("HOME", str(user.folder))
        Path(".ssh").mkdir()
        shutil.copy(lab.config, ".ssh/config")
        Path("project").mkdir()
        monkeypatch.chdir("project")
        Path("train").write_text("echo first >> saved; exit 1")
        run = f"run --name a -n 2 --hosts {hosts} --outputs saved"
        user(f"{run} -- sh train", code=5)

        # when the code is corrected and continued, then each node finds its checkpoint
        Path("train").write_text("echo $RANK >> saved")
        user(f"{run} --failed --together -- sh train")

    saved = [Path(f"outputs/job-{n}/saved").read_text().split() for n in (0, 1)]
    assert saved == [["first", "0"], ["first", "1"]]


@pytest.mark.process
def test_adding_tasks_reruns_the_dependent_job_and_keeps_earlier_logs(user):
    line, more = "echo $CLUSTER_RECONCILER_INDEX | tee score", NEVER + 'outputs = ["score"]' + BEST
    write_jobs(user, line, more)
    user("up")

    write_jobs(user, line, more, count=2)
    user("up --failed")

    assert starts() == ["task-0", "task-1"]
    assert Path("outputs/best-0/all").read_text() == "0\n1\n"
    assert user("logs task-0") == "0\n"

    # and a step is not started without its inputs
    shutil.rmtree("outputs/task-0")
    write_jobs(user, line, more, count=3)
    assert "best needs the outputs of task-0" in user("up --failed", code=2)
    assert starts() == ["task-0", "task-1"]


@pytest.mark.process
def test_run_command_with_the_failed_flag_refuses_a_different_node_count(user):
    user("run --name a -n 2 -- false", code=5)

    assert "the earlier run had -n 2" in user("run --name a --failed -- true", code=2)


@pytest.mark.process
@pytest.mark.parametrize("path", ["modle.pt", "runs/*.pt"])
def test_a_jobs_working_folder_is_kept_when_its_declared_output_path_matches_no_file(user, path):
    keys = f'outputs = ["{path}"]\nsummary = "m.json"\ncheckpoints = "step*"'
    write_jobs(user, "echo weights > model.pt; touch m.json step1", NEVER + keys)

    said = user("up", code=0 if "*" in path else 5)

    kept = said.partition("working folder is kept as ")[2].partition(";")[0]
    assert Path(kept, "model.pt").read_text() == "weights\n"


@pytest.mark.process
def test_a_recursive_outputs_pattern_does_not_match_files_fetched_by_an_earlier_run(user):
    line = "mkdir -p outputs/checkpoint-5; echo $$ | tee r.txt > outputs/checkpoint-5/own.txt"
    write_jobs(user, line, NEVER + 'workdir = "."\noutputs = ["**/*.txt"]')

    user("up")
    user("up")

    fetched = sorted(map(str, Path("outputs/task-0").rglob("*.txt")))
    assert fetched == ["outputs/task-0/outputs/checkpoint-5/own.txt", "outputs/task-0/r.txt"]


def write_project(script, batch=512, count=1):
    """Two steps that copy one folder, and both run its script."""
    Path("code").mkdir(exist_ok=True)
    Path("code/lib.sh").write_text(script)
    both = 'copy = "code"\ncommand = "sh lib.sh"\nrestart = "never"\noutputs = ["o"]\n'
    Path("cluster.toml").write_text(
        f'name = "job"\n[groups.t]\ncount = {count}\nenv.BATCH = {batch}\n{both}'
        f'[groups.b]\nafter = ["t"]\n{both}'
    )


@pytest.mark.process
@pytest.mark.parametrize("again", ["restart --failed", "restart t-0"])
def test_restarting_a_failed_job_after_a_code_edit_also_runs_its_skipped_dependents_with_the_new_code(
    user, again
):
    write_project("exit 1")
    user("up -d --keep")
    user("wait", code=5)
    write_project("echo fixed > o")
    assert "the files that b copies were edited (lib.sh)" in user("status")

    user(again)

    user("wait")
    assert Path("outputs/b-0/o").read_text() == "fixed\n"
    assert "differs" not in user("status")
    assert "queued or done" not in user("events") and "queued or done" in user("events -v")


@pytest.mark.process
def test_restarting_failed_jobs_is_refused_while_their_settings_have_edits_that_are_not_yet_applied(
    user,
):
    script = 'echo start >> o; test "${BATCH:-32}" = 32'
    write_project(script)
    user("up -d --keep")
    user("wait", code=5)
    write_project(script, batch=32)

    said = user("restart --failed", code=2)

    assert "cannot restart t: " in said
    assert "has unapplied changes; run `apply" in said
    user("apply --yes")
    user("wait")
    write_project(script, batch=16)
    assert "a restart does not use that change" in user("restart b")


@pytest.mark.process
def test_stopping_a_failed_task_lets_dependent_jobs_run_even_across_a_reconciler_restart(user):
    # given a sweep whose last step is skipped, and which would wait for a file
    trial = 'touch o; test "$CLUSTER_RECONCILER_NODE" != t-1; exit'
    step = f"until [ -e {user.folder}/go ]; do sleep 0.05; done; ls outputs > o"
    write_project(f'if [ -n "$BATCH" ]; then {trial}; fi; {step}', count=3)
    user("up -d --keep")
    user("wait", code=5)

    # when the user stops the failed task
    assert "`cancel t-1` lets those go on without it" in user("restart b", code=2)
    user("stop t-1")
    assert "the failed jobs are stopped: t-1" in user("restart --failed", code=2)
    user.kill()
    user("up -d --keep")
    Path("go").touch()

    # then the step has had the other trials, and the failure still counts
    assert "3 of 4 jobs succeeded, 1 failed" in user("wait", code=5)
    assert Path("outputs/b-0/o").read_text().split() == ["t-0", "t-2"]


@pytest.mark.process
def test_init_with_the_job_flag_writes_a_shape_file_whose_job_runs_once_in_the_project_folder(
    user,
):
    Path("project").mkdir()
    os.chdir("project")
    user("init --job 'echo $CLUSTER_RECONCILER_NODE >> model.pt'")

    assert "1 of 1 job succeeded" in user("up")

    assert Path("model.pt").read_text() == "worker-0\n"
    assert "unattended" not in tomllib.loads(Path("cluster.toml").read_text())


@pytest.mark.process
def test_uncommenting_the_outputs_settings_in_a_generated_job_file_makes_the_run_fetch_the_outputs(
    user,
):
    Path("project").mkdir()
    os.chdir("project")
    user("init --job 'echo $CLUSTER_RECONCILER_NODE >> model.pt'")
    file = Path("cluster.toml")
    text = file.read_text().replace("# outputs =", "outputs =").replace("# copy =", "copy =")
    file.write_text(text.replace("workdir =", "# workdir ="))

    assert "1 of 1 job succeeded" in user("up")

    assert Path("outputs/worker-0/model.pt").read_text() == "worker-0\n"


@pytest.mark.parametrize(
    ("second", "is_told"),
    [
        ('workdir = "./"\noutputs = ["./model.pt"]', True),
        ('workdir = "."\noutputs = ["other.pt"]', False),
        ('workdir = "."\noutputs = ["model.pt"]\nafter = ["task"]', False),
        ('copy = "."\noutputs = ["model.pt"]', False),
    ],
)
def test_validate_command_refuses_two_groups_that_would_write_one_output_file_concurrently(
    user, second, is_told
):
    first = NEVER + 'workdir = "."\noutputs = ["model.pt"]\n'
    write_jobs(user, "true", f'{first}[groups.other]\ncommand = "true"\n{NEVER}{second}')

    assert ("the group task runs in the same folder" in user("validate", 2 * is_told)) == is_told


@pytest.mark.process
def test_logs_command_with_the_all_flag_includes_a_jobs_output_from_before_it_was_resumed(user):
    write_jobs(user, "echo step >> saved; wc -l < saved; false", NEVER + 'outputs = ["saved"]')
    user("up", code=5)

    for _ in range(3):
        user("up --failed", code=5)

    assert user("logs task-0 --all").count("task-0 started again") == 3
    assert user.out == "1\n2\n3\n4\n"
