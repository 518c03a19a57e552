"""With `resume=True`, an executor's results stay current through a user's random days."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.process

# These calls read all that the user edits, so `resume=True` must obey the laws of `--stale`.
DAYS = """
import sys
from tests.proofs.days import __main__, programs

programs.RESUME["--stale"] = True
sys.exit(__main__.main())
"""
EDITS = "; ".join(
    f"edit {part} trial; start --stale executor; finish" for part in ("code", "data", "env")
)


@pytest.mark.parametrize(
    "words", [["10"], ["0", "--do", f"start '' executor; finish; {EDITS}"]], ids=["random", "edits"]
)
def test_days_with_resume_true_break_no_law(words):
    command = [sys.executable, "-c", DAYS, "--habit", "executor", *words]
    top = Path(__file__).parents[2]

    with subprocess.Popen(command, cwd=top, stdout=subprocess.PIPE, text=True) as model:
        try:
            said = model.communicate()[0]
        finally:
            model.terminate()  # After a timeout, this lets it end its jobs.

    assert said.endswith("failed: none\n"), said
