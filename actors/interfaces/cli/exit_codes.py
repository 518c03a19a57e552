"""The exit codes of all subcommands.  Their docstrings make the table in docs/reference/cli.md."""

DONE = 0
"""Success.  All jobs have succeeded, or after `down`, no known machine remains."""
LEFT_OR_DIED = 1
"""The command has failed: machines may be left behind, outputs were not fetched, the reconciler
does not answer, or there was an unexpected error.  `up` exits with this code whenever a machine
remains.  The code also reports a failed copy (`cp`), differing results (`replay`), and a group that
would be refused (`offers`, `doctor`).
"""
INVALID = 2
"""The request was rejected: wrong usage, an invalid file, an unknown run or node, a refused change,
a price that you declined, or a run that could not be started.
"""
HAS_CHANGES = 3
"""`plan --exit-code` has found changes."""
NOT_CONVERGED = 4
"""The nodes were not running, or the jobs had not ended, when the subcommand gave up waiting."""
JOBS_FAILED = 5
"""A job has failed, or the run was ended before all had succeeded."""
BUDGET_SPENT = 6
"""The run was stopped because its budget is used up, or was not started because the previous run
has used up the same budget.
"""
NOT_RUN = 125
"""`exec` itself has failed.  In all other cases, `exec` exits with the code of the command that it
ran.
"""
READER_GONE = 141
"""The reader of stdout has closed it.  Shells report the same code for SIGPIPE."""


def signal_exit_code(number: int) -> int:
    """Return the shell's exit code for a process killed by this signal, such as 130 for SIGINT."""
    return 128 + number
