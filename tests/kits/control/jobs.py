"""Shape files with jobs, and the starts of their commands."""

import os
import subprocess
from pathlib import Path

from cluster_reconciler.actors.runs.control.client.launch import PROGRAM
from tests.kits.process.process_kit import paths_under

TASK = "echo $CLUSTER_RECONCILER_NODE >> {here}/witness; "
SERVICE = '[groups.web]\ncommand = "echo up; exec sleep 300"\nready.output = "up"\n'


def write_jobs(user, command, more="", count=1):
    """A group `task` whose starts are noted in the file `witness`."""
    line = (TASK + command).format(here=user.folder)
    Path("cluster.toml").write_text(
        f'name = "job"\nretry = {{ initial_delay = "20ms", max_delay = "50ms" }}\n'
        f"[groups.task]\ncount = {count}\ncommand = '''{line}'''\n{more}\n"
    )


def starts():
    return sorted(Path("witness").read_text().split()) if Path("witness").exists() else []


def noted_exits():
    """Return how many local machines have noted the exit of their command."""
    files = paths_under(os.environ["XDG_STATE_HOME"], "life.json")
    return sum('"exited with code' in file.read_text() for file in files)


def spawn(*words, program=PROGRAM):
    return subprocess.Popen(
        [*program, *words], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
