"""Under `python -O` there are no assertions: every proof must refuse to run."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.process


PROOFS = {
    "simulation": ("--seeds", "1"),
    "dispatch_points": ("--case", "one-node/2/pass-lost"),
    "search": ("one", "--faults", "1"),
}


@pytest.mark.parametrize("proof", PROOFS)
def test_each_verification_tool_refuses_to_run_when_python_assertions_are_disabled(
    repository, proof
):
    command = [sys.executable, "-O", "-m", f"tests.proofs.{proof}", *PROOFS[proof]]
    ended = subprocess.run(command, cwd=repository, capture_output=True, text=True, check=False)

    assert ended.returncode == 1
    assert "this Python skips assertions (-O or PYTHONOPTIMIZE)" in ended.stdout + ended.stderr
