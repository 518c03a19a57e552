"""The exit codes of all subcommands.  Their docstrings make the table in docs/reference/cli.md."""

DONE = 0
"""Success.  All jobs have succeeded, or after `down`, no known machine remains."""
LEFT_OR_DIED = 1
"""Machines are or may be left, outputs were not fetched, the reconciler does not answer, or there
was an unexpected error.  `up` uses it whenever a machine remains.  Also: a copy has failed
(`cp`), the results differ (`replay`), or a group would be refused (`offers`, `doctor`)."""
INVALID = 2
"""Wrong usage, an invalid file, an unknown run or node, a refused change, a declined price, or a
run that could not be started."""
HAS_CHANGES = 3
"""`plan --exit-code` has found changes."""
NOT_CONVERGED = 4
"""The nodes were not running, or the jobs had not ended, when the subcommand gave up waiting."""
JOBS_FAILED = 5
"""A job has failed, or the run was ended before all had succeeded."""
BUDGET_SPENT = 6
"""The budget has stopped the run, or a start would spend the same total again."""
NOT_RUN = 125
"""`exec` itself has failed.  Its other codes are those of the command."""
READER_GONE = 141
"""The reader of stdout has closed it.  Shells report the same code for SIGPIPE."""


def after_signal(number: int) -> int:
    """Return the code that shells report for a program that a signal ended, such as 130."""
    return 128 + number
