"""Results belong to their run: the records of fetched folders, and who gets which folder."""

import errno
import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from cluster_reconciler.executors import origins
from cluster_reconciler.executors.node import files
from cluster_reconciler.executors.node.trees.stream import Receiver
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from tests.kits.ssh.hosts import QUICK, Lab

pytestmark = pytest.mark.process


TRAIN = 'echo "$WHO" >> ckpt; test -e "$WHO_DIR/$WHO.fixed"'


def train(user, name, more="", code=0):
    """A job that adds its run's name to its checkpoint, and fails until it is `fix`ed."""
    env = f"--env WHO={name} --env WHO_DIR={user.folder}"
    Path("code").mkdir(exist_ok=True)
    Path("code/train").write_text(TRAIN)
    return user(f"run --name {name} --copy code --outputs ckpt {env} {more} -- sh train", code=code)


def fix(name):
    Path(f"{name}.fixed").touch()


def checkpoint():
    return Path("outputs/job-0/ckpt").read_text().split()


def origin_of(user, folder):
    return json.loads(user(f"origin --json {folder}"))


def refuse_attributes(monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOTSUP, "Operation not supported")

    monkeypatch.setattr(os, "setxattr", refuse, raising=False)


@pytest.mark.parametrize("has_attributes", [True, False])
def test_a_job_resumes_from_its_own_checkpoint_even_if_another_run_wrote_to_the_same_outputs_folder(
    user, monkeypatch, has_attributes
):
    # given a run that has failed, and another that has then taken its folder
    if not has_attributes:
        refuse_attributes(monkeypatch)
    train(user, "a", code=5)
    fix("b")
    train(user, "b")

    # when the first is continued
    fix("a")
    said = train(user, "a", "--failed")

    # then it goes on from its own files, and each folder names its run
    assert checkpoint() == ["a", "a"] and "continues from its own in" in said
    moved = {origin_of(user, one)["run"]: one for one in Path("outputs/earlier").iterdir()}
    assert {run: (one / "ckpt").read_text() for run, one in moved.items()} == {
        "a": "a\n",
        "b": "b\n",
    }
    assert os.listdir("outputs/job-0") == ["ckpt"]
    assert os.path.exists("outputs/.origins") is not has_attributes


def test_a_job_whose_outputs_were_deleted_does_not_resume_from_another_runs_files(user):
    train(user, "a", code=5)
    shutil.rmtree("outputs/job-0")
    train(user, "b", code=5)

    said = train(user, "a", "--failed", code=5)

    assert checkpoint() == ["a"] and "starts from scratch" in said


def test_a_job_resumes_from_an_outputs_folder_that_the_user_created_by_hand(user):
    train(user, "a", code=5)
    shutil.rmtree("outputs/job-0")
    Path("outputs/job-0").mkdir()
    Path("outputs/job-0/ckpt").write_text("mine\n")

    train(user, "a", "--failed", code=5)

    assert checkpoint() == ["mine", "a"]


def test_a_job_resumes_from_an_older_checkpoint_that_the_user_restored_to_its_outputs_folder(user):
    # given a job whose second checkpoint is bad
    train(user, "a", code=5)
    train(user, "a", "--failed", code=5)
    shutil.rmtree("outputs/job-0")

    # when the first takes its place, then the job goes on from that
    next(Path("outputs/earlier").iterdir()).rename("outputs/job-0")
    said = train(user, "a", "--failed", code=5)

    assert checkpoint() == ["a", "a"] and "from scratch" not in said


def write_steps(name, step=""):
    Path(f"{name}.toml").write_text(f"""
        name = "{name}"
        [groups.make]
        restart = "never"
        outputs = ["who"]
        command = "echo {name} > who"
        [groups.use]
        after = ["make"]
        restart = "never"
        outputs = ["seen"]
        command = "cat outputs/make-0/who > seen; test -e {Path.cwd()}/{name}.fixed"
        {step}
    """)


def test_a_dependent_job_gets_the_outputs_of_its_own_run(user):
    # given a failed step, whose inputs another run has moved
    for name in "ab":
        write_steps(name)
        user(f"up {name}.toml", code=5)
    fix("a")

    # when it runs again, then it reads its own, and the results say where those are
    assert "outputs/earlier/make-0-" in user("up --failed a.toml")
    assert Path("outputs/use-0/seen").read_text() == "a\n"

    # and it is refused if they are gone, although the folder exists
    user("up a.toml")
    shutil.rmtree("outputs/earlier")
    assert "use needs the outputs of make-0" in user("up --failed b.toml", code=2)


def test_resuming_a_job_fails_if_another_run_in_the_same_folder_has_overwritten_its_inputs(
    user,
):
    for name in "ab":
        write_steps(name, 'workdir = "."')
        user(f"up {name}.toml", code=5)
    fix("a")

    said = user("up --failed a.toml", code=5)

    assert "holds what run b fetched" in said and Path("outputs/make-0/who").read_text() == "b\n"


def test_an_outputs_folder_still_names_the_earlier_run_as_its_origin_if_a_later_job_writes_nothing(
    user,
):
    fix("a")
    train(user, "a")

    said = user("run --name b --copy code --outputs ck* -- true")

    assert "holds what run a fetched" in said
    assert origin_of(user, "outputs/job-0")["run"] == "a"


def test_origin_command_shows_what_produced_an_outputs_folder_even_after_the_run_state_is_deleted(
    user, monkeypatch
):
    # given a repository with an edit, and a secret in each form
    Path("code").mkdir()
    Path("code/train").write_text("true")
    git = ["git", "-C", "code", "-c", "user.name=n", "-c", "user.email=n@example.org"]
    for words in (["init", "-q"], ["add", "."], ["commit", "-qm", "first"]):
        subprocess.run([*git, *words], check=True)
    head = subprocess.check_output([*git, "rev-parse", "HEAD"], text=True).strip()
    Path("code/train").write_text("touch ckpt")
    monkeypatch.setenv("RATE", "0.25")
    monkeypatch.setenv("PLAIN", "hunter2-one")
    env = "--env RATE --secret PLAIN --env API_TOKEN=hunter2-two"

    # when a run has ended, and its state is removed
    user(f"run --name a --copy code --outputs ckpt {env} -- sh train --password hunter2-three")
    shutil.rmtree(os.environ["XDG_STATE_HOME"])

    # then the folder still tells, and holds nothing but the outputs
    found = origin_of(user, "outputs/job-0")
    assert found["env"] == {"RATE": "0.25", "PLAIN": "env:PLAIN", "API_TOKEN": "***"}
    assert (found["command"], found["args"]) == ("exec sh", ["train", "--password", "***"])
    assert (found["commit"], len(found["code"])) == ({"id": head, "is_dirty": True}, 16)
    assert f"{head}, with uncommitted changes" in user("origin outputs/job-0/")
    assert sorted(os.listdir("outputs")) == [".results", "job-0"]
    assert os.listdir("outputs/job-0") == ["ckpt"]
    assert "has no record" in user("origin code", code=2)


def test_two_runs_that_wrote_identical_outputs_to_one_folder_can_both_resume_from_those_outputs(
    user,
):
    Path("code").mkdir()
    Path("code/train").write_text("echo step >> ckpt; false")
    run = "run --copy code --outputs ckpt --name"
    for name in "ab":
        user(f"{run} {name} -- sh train", code=5)
    assert len(origins.read("outputs/job-0").ids) == 2

    for name in "ab":
        user(f"{run} {name} --failed -- sh train", code=5)
        assert checkpoint() == ["step", "step"]


@pytest.mark.server
def test_fetching_from_a_resumed_ssh_job_transfers_only_its_new_output_files(user, monkeypatch):
    sent, receive = [], Receiver.receive

    def receiving(receiver, blocks):
        sent.append(receiver.remaining_bytes)
        receive(receiver, blocks)

    monkeypatch.setattr(Receiver, "receive", receiving)
    with Lab(user.folder / "lab", QUICK) as lab:
        host = lab.host()
        monkeypatch.setenv("HOME", str(user.folder))
        Path(".ssh").mkdir()
        shutil.copy(lab.config, ".ssh/config")
        Path("project").mkdir()
        monkeypatch.chdir("project")
        Path("train").write_text(
            "mkdir ckpt || { echo 2 > ckpt/2; exit; }; head -c 900000 /dev/urandom > ckpt/1; false"
        )
        run = f"run --name a --hosts {host.name} --outputs ckpt"
        user(f"{run} -- sh train", code=5)

        user(f"{run} --failed -- sh train")

    new, (old,) = Path("outputs/job-0/ckpt/1"), Path("outputs/earlier").glob("*/ckpt/1")
    assert sent == [900_000, 2]
    assert new.read_bytes() == old.read_bytes() and not new.samefile(old)


def write_sweep(count, script, value=1, outputs="[]"):
    Path("code").mkdir(exist_ok=True)
    Path("code/task").write_text(script)
    Path("cluster.toml").write_text(
        f'name = "s"\n[groups.t]\ncount = {count}\ncopy = "code"\ncommand = "sh task"\n'
        f'restart = "never"\nenv.V = {value}\noutputs = {outputs}\n'
    )


def test_a_job_with_an_empty_outputs_list_fetches_nothing(user):
    write_sweep(1, "echo weights > model")

    said = user("up")

    (kept,) = default_state_dir().glob("unfetched/**/model")
    assert not Path("outputs").exists() and "are kept in" in said
    assert kept.read_text() == "weights\n"


def older(user):
    nodes = json.loads(user("status --json"))["nodes"]
    return [(node["has_old_code"], node["has_old_command"]) for node in nodes]


def test_status_says_which_jobs_succeeded_before_their_code_or_command_was_edited(user):
    write_sweep(1, "true")
    assert "stale (" not in user("up")

    write_sweep(2, "true # edited")
    assert "1 stale (task has changed, among other causes): t-0" in user("up --failed")

    write_sweep(3, "true # edited", value=2)
    for said in user("up --failed"), user("status"):
        assert "2 stale (the command or env has changed, among other causes): t-0, t-1;" in said
    assert older(user) == [(True, True), (False, True), (False, False)]


def test_restarting_one_job_with_edited_code_marks_the_other_succeeded_jobs_as_run_with_older_code(
    user,
):
    write_sweep(2, "true")
    user("up -d --keep")
    user("wait")

    write_sweep(2, "true # edited")
    user("restart t-1")

    assert "1 stale (task has changed): t-0" in user("wait")
    assert older(user) == [(True, False), (False, False)]


@pytest.mark.server
@pytest.mark.parametrize("summary", ["", "--summary m.json"])
def test_an_ssh_job_without_outputs_fetches_what_it_has_made(user, monkeypatch, summary):
    with Lab(user.folder / "lab", QUICK) as lab:
        host = lab.host()
        monkeypatch.setenv("HOME", str(user.folder))
        Path(".ssh").mkdir()
        shutil.copy(lab.config, ".ssh/config")
        Path("project").mkdir()
        monkeypatch.chdir("project")
        Path("train").write_text("echo weights > model.pt; touch m.json")
        idle = "touch m.json" if summary else "true"

        assert "kept" not in user(f"run --hosts {host.name} {summary} -- {idle}")
        said = user(f"run --hosts {host.name} {summary} -- sh train")

        assert Path("outputs/job-0/model.pt").read_text() == "weights\n"
        assert "kept" not in said and not [*host.home.glob("**/kept/*/model.pt")]


@pytest.mark.parametrize(("bound", "value"), [("KEPT_MAX", 1), ("KEPT_BYTES_MAX", 50_000)])
def test_a_finished_jobs_working_folder_expires_if_keeping_it_would_exceed_the_count_or_size_limit(
    user, monkeypatch, bound, value
):
    monkeypatch.setattr(files, bound, value)
    write_sweep(1, "touch model.pt")
    Path("code/data").write_bytes(bytes(50_000))

    first, second = user("up"), user("up")

    assert Path(first.partition("is kept as ")[2].partition(";")[0], "model.pt").exists()
    assert Path(second.partition("7 days in ")[2].partition(" (")[0], "model.pt").exists()


@pytest.mark.parametrize(("outputs", "kept"), [([], 2), (["log"], 0)])
def test_a_jobs_working_folder_is_kept_if_it_declares_a_summary_file_but_no_other_outputs(
    user, monkeypatch, outputs, kept
):
    monkeypatch.setattr(files, "KEPT_MAX", 2)
    write_sweep(
        4, "touch model.pt log m.json", outputs=f"{outputs}\nsummary = 'm.json'\nparallel = 1"
    )

    said = user("up")

    assert len([*default_state_dir().glob("unfetched/*/model.pt")]) == kept
    assert len([*default_state_dir().glob("expiring/*/*/model.pt")]) == 4 - kept
    assert said.count("stay for up to 7 days") == 1


def test_up_command_prints_one_summary_line_for_all_the_task_working_folders_that_it_kept(user):
    write_sweep(6, "touch small")

    said = user("up")

    assert said.count("are kept in") == 1 and "are kept in 6 folders" in said
