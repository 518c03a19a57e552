"""The messages about tasks that change their provider, and about providers that are set aside."""

import shlex

from cluster_reconciler.actors.system.text import listed
from cluster_reconciler.decider import Life
from cluster_reconciler.decider.notices import CalledBack, FailedOver, ProviderSetAside
from cluster_reconciler.decider.state import Availability
from cluster_reconciler.messages.money import RENTALS_MAX
from cluster_reconciler.messages.provider_lists import FailoverStatus


def why_moved(provider: str, availability: Availability) -> str:
    """Return why a waiting task leaves its provider."""
    if availability is Availability.RESTING:
        return f"{provider} has no machine for it, so it tries another provider"
    if availability is Availability.CLOSED:
        return f"the wait of {provider} is not over, so it waits for another provider"
    return f"{provider} gets no tasks now, so it waits for another provider"


def why_refunded(was: Life, now: Life) -> str:
    """Return why a task that had no try left runs again."""
    more = now.returned - was.returned
    tries = "another try" if more == 1 else f"{more} more tries"
    names = listed([setback.host for setback in now.provider_setbacks])
    return f"gets {tries}, because it has failed on {names} and another provider does better"


def why_failed_over(notice: FailedOver) -> str:
    """Return why a task that had no try left runs again, and where."""
    targets = " or ".join(notice.goes_to)
    return f"has failed on {listed(notice.failed_on)}, so it gets new tries on {targets}"


def why_called_back(notice: CalledBack) -> str:
    """Return why a task stops waiting for the providers of its failover."""
    return f"can get no machine on {listed(notice.awaited)} now, so it gets a last try on any entry"


def why_set_aside(notice: ProviderSetAside) -> str:
    """Return why a provider gets no more tasks of a job, and how to undo that."""
    if notice.is_setup:
        why = "its machines could not be set up"
    elif notice.tasks:
        why = f"{listed(sorted(notice.tasks))} failed there"
    else:
        why = f"{RENTALS_MAX} machines in a row were unusable"
    way = f"`hosts resume {shlex.quote(notice.provider)}` lets it back in"
    gets = "gets no more tasks"
    if notice.is_pause:
        gets = "pauses, and then gets a single task"
    return f"{notice.provider} {gets} of {notice.group}: {why}; {way}"


def why_given_up(failover: FailoverStatus | None) -> str:
    """Say that a failed task is not tried again, and what could change that."""
    text = "is not tried again"
    if failover and failover.revives_on:
        text += f" unless a task succeeds on {' or '.join(failover.revives_on)}"
    if failover and failover.advice:
        text += f" ({failover.advice})"
    return text
