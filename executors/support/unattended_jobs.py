"""What started jobs do without a reconciler.  For services, the time `unattended` says that."""

from datetime import timedelta
from enum import StrEnum, auto


class UnattendedJobs(StrEnum):
    """What started jobs do without a reconciler, and whether the user has chosen it."""

    UNSET = auto()
    """The user has chosen nothing.  A stored run with jobs makes this `FINISH_BY_DEFAULT`."""
    TIMED = auto()
    """They stop after the time `unattended`, as services do."""
    FINISH_BY_DEFAULT = auto()
    """They run to their end.  A job on a silent host may start again on another one, and SIGTERM
    ends a run whose nodes are all local.
    """
    FINISH = auto()
    """They run to their end at the user's request.  No second copy of a job ever starts, and an
    offer at Vast.ai must last for a week.
    """

    @classmethod
    def chosen(
        cls, unattended: timedelta | float | None, finishes_jobs: bool | None
    ) -> UnattendedJobs:
        """Return what these two settings ask for.  None stands for a setting that is not given."""
        if finishes_jobs:
            return cls.FINISH
        return cls.UNSET if unattended is None and finishes_jobs is None else cls.TIMED

    @property
    def finishes(self) -> bool:
        """Return whether started jobs run to their end, for either reason."""
        return self in {self.FINISH_BY_DEFAULT, self.FINISH}
