"""A machine whose `python3` is too old runs our programs in a newer Python on its PATH."""

import subprocess
import sys

import pytest

from cluster_reconciler.executors.providers.common.keeper_program import with_python_fallback


@pytest.mark.process
@pytest.mark.parametrize(
    ("name", "printed"), [("python3.9", "True word line"), ("other", "needs Python 3.8 or later")]
)
def test_a_program_moves_to_a_newer_python_with_its_arguments_and_input(tmp_path, name, printed):
    (tmp_path / name).write_text(f'#!/bin/sh\nexec "{sys.executable}" "$@"\n')
    (tmp_path / name).chmod(0o755)
    program = with_python_fallback(
        "import sys; print(sys.version_info > (3, 8), sys.argv[1], input())"
    )
    words = sys.executable, "-c", f"import sys; sys.version_info = 3, 6\n{program}", "word"

    done = subprocess.run(
        words, input=b"line", env={"PATH": str(tmp_path)}, capture_output=True, check=False
    )

    assert printed.encode() in done.stdout + done.stderr
