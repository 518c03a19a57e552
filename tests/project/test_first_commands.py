"""The first commands of the README and the manual print what is shown, and leave the clone clean."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.kits.documents import HERE, INSTALL, blocks, copy_examples
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.process


def typed(line, *, check=True):
    """Run a line in a shell, and return all that it prints."""
    words = ["sh", "-c", line.replace(".venv/bin/", "")]
    done = subprocess.run(words, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    said = done.stdout + done.stderr
    assert done.returncode == 0 or not check, said
    return said


def without_durations(output):
    """Return the set of lines, without the durations and padding that vary between runs."""
    return {" ".join(line.split()) for line in re.sub(r"[\d.]+s ", "", output).splitlines()}


@pytest.fixture
def clone(tmp_path, monkeypatch):
    copy_examples(tmp_path / "clone")
    shutil.copy(HERE / ".gitignore", tmp_path / "clone")
    monkeypatch.chdir(tmp_path / "clone")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    typed("git init && git add . && git -c user.name=a -c user.email=a@example.org commit -m a")
    yield
    for lock in tmp_path.glob("state/cluster-reconciler/runs/*/lock"):
        typed(f"cluster-reconciler down {lock.parent.name}")


def test_the_sweep_ends_with_its_table_and_then_a_killed_node_comes_back(clone):
    sweep = blocks("README.md", "sh")[0].removeprefix(INSTALL)
    up, kill, wait, status, down = blocks("docs/installation.md", "bash")[2].splitlines()

    table = typed(sweep)

    assert len(re.findall(r"(?m)^trial-\d+ +k=\d+ +succeeded +0 .* 0\.\d+ ", table)) == 12, table
    assert without_durations(blocks("README.md", "text")[0]) - without_durations(table) == {"..."}
    assert "5 of 5 nodes are running" in typed(up)

    typed(kill, check=False)  # It runs inside the node, and so may end with it.
    until(lambda: "SIGKILL" in typed("cluster-reconciler events worker-0"), "the node's end")
    typed(wait)

    restarts = dict(re.findall(r"(?m)^(\w+-\d) +running +(\d+)", typed(status)))
    others = dict.fromkeys(["web-0", "web-1", "worker-1", "worker-2"], "0")
    assert restarts == {"worker-0": "1", **others}

    assert "nothing is left" in typed(down)
    assert typed("git status --porcelain") == ""
