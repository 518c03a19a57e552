"""Each shape file in the guide on launch scripts does the work of the script that it replaces."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.kits.conda_channel import GREETING, micromamba, write_environment
from tests.kits.documents import FILE, all_blocks, blocks, shell
from tests.kits.waiting import until

pytestmark = pytest.mark.process

GUIDE = "docs/guides/launch-scripts.md"
FILES = {file[1]: text for _, text in all_blocks(GUIDE) if (file := FILE.match(text))}
SCRIPTS = dict(zip([*FILES][1:], blocks(GUIDE, "bash"), strict=True))
"""The launch script that each shape file replaces."""


@pytest.fixture(autouse=True)
def project(user):
    for name, text in FILES.items():
        (user.folder / name).write_text(text)
    # The state directory is inside the project, and must not be copied to the nodes.
    (user.folder / ".gitignore").write_text("state*\nhome\n")


def results(user, file):
    """Run a shape file that gets no notice, and return what its tasks wrote, in their order."""
    assert "notice" not in user(f"validate --strict {file}")
    user(f"up {file}")
    return [path.read_text() for path in sorted(user.folder.glob("outputs/*/result.txt"))]


def calls(script, **variables):
    """Return the arguments of each call of `train.py` that a launch script makes."""
    return shell(f'python3() {{ shift; echo "$@"; }}\n{script}', **variables).splitlines(True)


@pytest.mark.parametrize(("name", "trials"), [("seeds", 5), ("loop", 4), ("variants", 3)])
def test_a_matrix_makes_the_calls_of_its_script_in_the_same_order(user, name, trials):
    expected = calls(SCRIPTS[f"{name}.toml"])

    assert results(user, f"{name}.toml") == expected and len(expected) == trials


def test_a_count_makes_the_calls_of_a_slurm_array(user):
    script = f"for SLURM_ARRAY_TASK_ID in 0 1 2 3; do\n{SCRIPTS['array.toml']}done"

    assert results(user, "array.toml") == calls(script, SLURM_ARRAY_TASK_COUNT="4")


def test_a_matrix_gives_slurms_variable_to_a_program_that_reads_it_itself(user):
    text = FILES["array.toml"].replace("count = 4", "matrix.SLURM_ARRAY_TASK_ID = [1, 2, 5]")
    Path("array.toml").write_text(re.sub(r' --fold.*"', '"', text))
    Path("train.py").write_text(
        "import os\nprint(os.environ['SLURM_ARRAY_TASK_ID'], file=open('result.txt', 'w'))"
    )

    assert results(user, "array.toml") == ["1\n", "2\n", "5\n"]


@pytest.mark.parametrize("tool", ["micromamba", "conda"])
def test_the_command_runs_in_an_existing_environment_that_is_fully_activated(
    user, monkeypatch, tool
):
    # given an environment `lab` in the user's home, and a program that shows what is activated
    if not (program := micromamba() if tool == "micromamba" else shutil.which("conda")):
        pytest.skip("conda is not on the PATH")
    home = user.folder / "home"
    (home / "bin").mkdir(parents=True)
    (home / "bin" / tool).symlink_to(program)
    (home / ".condarc").write_text(f"envs_dirs: [{home}/envs]\n")
    write_environment(home)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("PATH", f"{home}/bin:{os.environ['PATH']}")
    create = "create", "-qy", "-r", home, "-p", home / "envs/lab", "-f", home / "environment.yml"
    subprocess.run([micromamba(), *create], check=True)
    Path("train.py").write_text(f"{FILES['train.py']}import os; os.system('greet >>result.txt')")
    if tool == "micromamba":
        text = FILES["conda.toml"].replace("conda run --no-capture-output", "micromamba run")
        Path("conda.toml").write_text(text)

    assert results(user, "conda.toml") == [f"--lr 0.1\n{GREETING}"]


def test_each_gpu_runs_two_trials_at_once_and_a_further_trial_takes_the_place_that_is_freed(user):
    # given five trials that note their GPU, and run until they are told to end
    marks = user.folder / "home"
    marks.mkdir()
    Path("share.toml").write_text(FILES["share.toml"].replace("3, 4]", "3, 4, 5]"))
    Path("train.py").write_text(
        f"{FILES['train.py']}import os, time\nmarks = Path({str(marks)!r})\n"
        "(marks / f\"gpu{os.environ['CUDA_VISIBLE_DEVICES']}-{sys.argv[2]}\").touch()\n"
        "while not (marks / f'end-{sys.argv[2]}').exists(): time.sleep(0.05)\n"
    )
    started = lambda: sorted(path.name for path in marks.glob("gpu*"))
    assert "notice" not in user("validate --strict share.toml")

    # when they start, then each GPU has two
    user("up -d share.toml")
    until(lambda: len(started()) >= 4, started)
    assert [name[:4] for name in started()] == ["gpu0", "gpu0", "gpu1", "gpu1"]

    # when a trial on the second GPU ends, then the fifth trial runs there
    (marks / f"end-{started()[-1][-1]}").touch()
    until(lambda: len(started()) == 5, started)
    assert "gpu1-5" in started()

    for seed in range(1, 6):
        (marks / f"end-{seed}").touch()
    user("wait -r share")
    found = [path.read_text() for path in sorted(user.folder.glob("outputs/*/result.txt"))]
    assert found == [*sorted(calls(SCRIPTS["share.toml"])), "--seed 5\n"]
