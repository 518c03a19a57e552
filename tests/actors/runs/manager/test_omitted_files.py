"""The advice on files that a node lacks works when it is followed, here and on an SSH host."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from tests.kits.file_trees import write
from tests.kits.folder_searches import complete_folder_searches  # noqa: F401
from tests.kits.ssh.hosts import Lab

pytestmark = pytest.mark.process
COMMIT = "git add -A && git -c user.name=a -c user.email=a@b commit -q --allow-empty -m next"


def shell(line):
    return subprocess.run(line, shell=True, check=True, capture_output=True, text=True).stdout


@pytest.fixture(params=["process", pytest.param("ssh", marks=pytest.mark.server)])
def job(request, user, monkeypatch):
    """Write a job's shape file in a repository, which is the current folder."""
    (folder := user.folder / "project").mkdir()
    monkeypatch.chdir(folder)
    write(folder, {".gitignore": "cluster.toml\n*.key\n"})
    shell("git init -q")
    provider, kind = "", request.param

    def write_job(command, keys=""):
        Path("cluster.toml").write_text(
            f"name = 'job'\n{provider}\n[groups.j]\nprovider = '{kind}'\nrestart = 'never'\ncopy = '.'\n"
            f"command = {json.dumps(command)}\noutputs = ['out']\n{keys}\n"
        )

    if kind == "process":
        yield write_job
        return
    with Lab(user.folder / "lab") as lab:
        provider = f"[providers.ssh]\nhosts = ['{lab.host().name}']\nssh_config = '{lab.config}'"
        yield write_job


def test_tracked_files_in_the_outputs_folder_arrive_with_the_advised_outputs_to(user, job):
    write(Path(), {"outputs/seed1/score": "1", "outputs/seed2/score": "2"})
    shell(COMMIT)
    job(command := "cat outputs/*/score > out")

    job(command, re.search(r'outputs_to = "\w+"', user("validate", 2))[0])

    assert "lack" not in user("up")
    assert Path("fetched/j-0/out").read_text() == "12"


def test_data_beside_the_project_arrives_at_the_advised_path(user, job):
    write(Path(".."), {"scans/a": "1", "scans/b": "2"})
    job("cat ../scans/* > out")
    said = user("up", 2)
    line, path = re.search(
        r'add (inputs = \{.*\}), and let the command read "(.*?)"', said
    ).groups()

    job(f"cat {path} > out", line)

    assert "lack" not in user("up")
    assert Path("outputs/j-0/out").read_text() == "12"


def test_annexed_files_of_a_project_in_the_home_folder_arrive_with_the_advised_input(
    user, job, monkeypatch
):
    monkeypatch.setenv("HOME", str(user.folder))
    for key in "12":
        write(Path(), {(kept := f".git/annex/objects/0g/30/{key}/{key}"): key})
        write(Path(), {f"scans/{key}.nii": f"->../{kept}"})
        Path(kept).parent.chmod(0o555)
    job(command := "cat scans/* > out")

    job(command, re.search(r"inputs = \{.*\}", user("validate", 2))[0])

    assert "links" not in user("up")
    assert Path("outputs/j-0/out").read_text() == "12"


def test_a_linked_model_folder_arrives_with_the_advised_input(user, job):
    write(Path(".."), {"hub/blobs/1": "1", "hub/snapshot/w": "->../blobs/1"})
    write(Path(), {"models/mini": "->../../hub/snapshot"})
    job(command := "cat models/mini/w > out")
    line = re.search(r"inputs = \{.*\}", user("validate", 2))[0]

    job(command, line)

    assert line == 'inputs = { "models/mini" = "models/mini" }'
    assert "without their targets" not in user("up")
    assert Path("outputs/j-0/out").read_text() == "1"


def test_a_script_that_writes_to_a_kept_outputs_folder_works_after_the_hint(user, job):
    write(Path(), {"outputs/.gitkeep": "", "t.py": "open('outputs/m', 'w'); open('out', 'w')"})
    shell(COMMIT)
    job("python3 t.py")
    prefix = re.search(r"begin it with `(.*?)`", user("up", 5))[1]

    job(f"{prefix} python3 t.py")
    user("up")

    assert Path("outputs/j-0/out").exists()


def test_a_script_that_asks_git_for_the_commit_works_with_the_advised_input(user, job):
    # given a script that fails without `.git`
    write(Path(), {"train.sh": "git rev-parse HEAD > out"})
    shell(COMMIT)
    job("sh train.sh")
    hint = re.search(r"j: the copy has no \.git; to send it, add (.*?); (.*)", user("up", 5))

    # when the user follows the hint
    job("sh train.sh", hint[1])
    user("up")

    # then the job sees the commit, and the next commit makes its result stale, as the hint says
    assert Path("outputs/j-0/out").read_text() == shell("git rev-parse HEAD")
    assert "stale" in hint[2] and "stale" not in user("results")
    shell(COMMIT.removeprefix("git add -A && "))
    assert "stale" in user("results")


@pytest.mark.parametrize(
    ("file", "hint"),
    [
        ("api.key", "Git's ignore rules"),
        ("outputs/score", "outputs_to"),
        ("../beside", "outside the folder"),
        ("misspelled", None),
    ],
)
def test_a_failure_is_blamed_on_the_copy_only_if_the_file_exists_here(user, job, file, hint):
    write(Path(), {"train.sh": f"cat {file}", "api.key": "", "outputs/score": "", "../beside": ""})
    shell(COMMIT)
    job("sh train.sh")

    said = user("up", 5)

    assert hint in said if hint else not re.search(r"\bcopy\b", said)


def test_the_hint_after_a_failed_run_command_names_an_option(user, monkeypatch):
    monkeypatch.chdir(write(user.folder / "project", {"train.sh": "cat ../cluster.toml"}))

    said = user("run --copy . -- sh train.sh", 5)

    assert "add --inputs cluster.toml=../cluster.toml" in said
