"""`Mode` says what a call of `up` does with the results of earlier calls."""

from enum import Enum, auto


class Mode(Enum):
    """Says which earlier results `up` keeps, and so which jobs it runs, as chosen with options such
    as `--resume` and `--stale`.
    """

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
        """Return whether this mode keeps the results of earlier calls of `up`."""
        return self is not Mode.PLAIN
