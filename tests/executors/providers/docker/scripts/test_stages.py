"""A container whose `stage` is empty counts as idle, and its running command as lost."""

import subprocess

import pytest

from cluster_reconciler.executors.providers.docker.scripts import node
from cluster_reconciler.executors.providers.docker.scripts.first_process import FOLDER

pytestmark = pytest.mark.process

LOOK = "read seen <stage; printf '%s\\n' ${seen:-idle} >>seen"


def test_a_starting_job_never_looks_idle_between_two_stages(tmp_path):
    # given a job with all stages, and a reader that looks just before each write
    spec = {
        "env": {"HOME": "."},
        "shell": ["sh"],
        "verify": ["true"],
        "ready": {"port": 1},
        "sources": {"stdout": [], "stderr": []},
        "command": LOOK,
    }
    (tmp_path / "stage").write_text("given\n")
    reader = f'echo() {{ {LOOK}; command echo "$@"; }}'
    job = node.write_startup_script(spec).replace(FOLDER, ".")

    # when it starts
    script = f"exec 3>&2; cr_say() {{ :; }}; {reader}; {job}; . ./job"
    subprocess.run(["dash", "-c", script], cwd=tmp_path, check=True)

    # then the reader has always found a stage
    seen = (tmp_path / "seen").read_text().split()
    assert seen == ["given", "shell", "verify-0", "port", "running"]
