"""`Mode` says what a start does with the results of earlier starts."""

from enum import Enum, auto


class Mode(Enum):
    """Selects the jobs that a start runs.  The command line and Python each have words for it."""

    PLAIN = auto()
    """A new run begins with no results.  A takeover goes on with those that the run has."""
    RESUME = auto()
    """Successes are kept, even if they are out of date, and the other jobs run."""
    STALE = auto()
    """Only the successes that are up to date are kept."""
    FAILED = auto()
    """The last start is continued: its successes are kept, and it must exist."""

    @property
    def resumes(self) -> bool:
        """Return whether a new run keeps results of earlier starts."""
        return self is not Mode.PLAIN
