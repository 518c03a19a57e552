"""Which steps `.ci/run` chooses for a version and an option."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.kits.waiting import DEADLINE_S

pytestmark = [pytest.mark.process, pytest.mark.scan]

STATIC = {"types", "lint", "imports", "scans", "site"}
README = {"first-command", "readme-tests"}
QUICK = STATIC | README | {"quick-tests"}
FULL = STATIC | README | {"tests", "compat", "wheel", "coverage", "proofs"}

ONLY_NAME_STEPS = """
run_step() { if [[ $1 == prepare ]]; then clone_commit; else echo "step $1"; fi; }
"""


def write_version(project, version):
    (project / "pyproject.toml").write_text(f'[project]\nversion = "{version}"\n')


def output_of(project, *command):
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = {"PATH": path, "TMPDIR": str(project.parent)}
    return subprocess.check_output(
        command, cwd=project, env=environment, text=True, timeout=DEADLINE_S
    )


def chosen_steps(project, *arguments):
    lines = output_of(project, "bash", ".ci/run", *arguments).splitlines()
    return sorted(line.removeprefix("step ") for line in lines if line.startswith("step "))


@pytest.fixture
def project_at(repository, tmp_path):
    """Commit a project with the real `.ci/run`, whose steps only print their names."""

    def commit(version):
        project = tmp_path / "project"
        shutil.copytree(repository / ".ci", project / ".ci")
        with (project / ".ci/steps.sh").open("a") as steps:
            steps.write(ONLY_NAME_STEPS)
        write_version(project, version)
        git = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.org"]
        output_of(project, *git, "init", "--quiet")
        output_of(project, *git, "add", ".")
        output_of(project, *git, "commit", "--message", "Add the project")
        return project

    return commit


@pytest.mark.parametrize(
    ("version", "arguments", "steps"),
    [
        ("1.2.0.dev0", "", QUICK | {"compat"}),
        ("1.2.0", "", FULL),
        ("1.2.0rc1", "", FULL),
        ("1.2.0.dev0", "--full", FULL),
        ("1.2.0", "--full", FULL),
        ("1.2.0.dev0", "--quick", QUICK),
        ("1.2.0", "--quick", QUICK),
        ("1.2.0.dev0", "lint wheel", {"lint", "wheel"}),
    ],
)
def test_the_version_chooses_the_steps_unless_arguments_do(project_at, version, arguments, steps):
    project = project_at(version)

    assert chosen_steps(project, *arguments.split()) == sorted(steps)


@pytest.mark.parametrize("version", ["1.2.0", "1.2.0.dev0"])
def test_the_release_run_has_every_step_but_the_sample_of_tests(project_at, version):
    project = project_at(version)
    every_step = set(output_of(project, "bash", ".ci/run", "--list").split())

    assert chosen_steps(project, "--release") == sorted(every_step - {"quick-tests"})


def test_an_uncommitted_version_does_not_shorten_the_checks_of_a_release(project_at):
    project = project_at("1.2.0")

    write_version(project, "1.3.0.dev0")

    assert chosen_steps(project) == sorted(FULL)
