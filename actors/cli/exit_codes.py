"""The exit codes of all verbs."""

DONE = 0
LEFT_OR_DIED = 1
"""Machines are or may be left, outputs were not fetched, or there was an unexpected error."""
INVALID = 2
"""Wrong usage, an invalid shape, or nothing could be started."""
HAS_CHANGES = 3
"""A plan with changes, with --exit-code."""
NOT_CONVERGED = 4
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
