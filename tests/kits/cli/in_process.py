"""Subcommands that only read, run in the test's process.

A test that polls would otherwise spend most of its CPU time on starting Python.
"""

import io
from contextlib import redirect_stderr, redirect_stdout

import pytest

from cluster_reconciler.actors.interfaces.cli.main import main


def printed_by(*words, folder, **variables):
    """Run the command line in this folder, and return its stdout and stderr, whatever its exit code."""
    out, errors = io.StringIO(), io.StringIO()
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(out), redirect_stderr(errors):
        patch.chdir(folder)
        for name, value in variables.items():
            patch.setenv(name, value)
        main(words)
    assert "internal error" not in errors.getvalue(), errors.getvalue()
    return out.getvalue(), errors.getvalue()
