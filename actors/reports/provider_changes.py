"""The messages about tasks that change their provider, and about providers that are set aside."""

import shlex
from collections.abc import Iterator

from cluster_reconciler.actors.reports.event_kinds import EventKind
from cluster_reconciler.actors.system.text import listed
from cluster_reconciler.decider.lives.failing_providers import ProviderJudge
from cluster_reconciler.decider.state import Availability, Backlog, ManagedNode, life_of
from cluster_reconciler.messages import ProviderKind
from cluster_reconciler.messages.money import RENTALS_MAX


def why_moved(task: ManagedNode, backlog: Backlog) -> str:
    """Return why a waiting task leaves its provider."""
    provider = task.record.desired.provider
    if backlog.entries[provider].availability is Availability.RESTING:
        return f"{provider} has no machine for it, so it tries another provider"
    return f"{provider} gets no tasks now, so it waits for another provider"


def why_refunded(old: ManagedNode, new: ManagedNode) -> str:
    """Return why a task that had no try left runs again."""
    more = life_of(new).returned - life_of(old).returned
    tries = "another try" if more == 1 else f"{more} more tries"
    names = listed([setback.host for setback in life_of(new).provider_setbacks])
    return f"gets {tries}, because it has failed on {names} and another provider does better"


def news_of_providers(
    group: str, old: Backlog, new: Backlog, judge: ProviderJudge
) -> Iterator[tuple[EventKind, str]]:
    """Yield an event for each provider that has just been set aside, or taken back."""
    if not (old.failing or new.failing):
        return
    for provider in new.entries:
        was_set_aside = _is_set_aside(provider, old)
        if _is_set_aside(provider, new) and not was_set_aside:
            why = f"{RENTALS_MAX} machines in a row were unusable"
            if tasks := judge.witnesses(provider):
                why = f"{listed(sorted(tasks))} failed there, and another provider does better"
            way = f"`hosts resume {shlex.quote(provider)}` lets it back in"
            yield EventKind.WARNING, f"{provider} gets no more tasks of {group}: {why}; {way}"
        elif was_set_aside and provider not in new.failing:
            yield EventKind.PROGRESS, f"{provider} gets tasks of {group} again"


def _is_set_aside(provider: ProviderKind, backlog: Backlog) -> bool:
    if provider not in backlog.failing or provider not in backlog.entries:
        return False
    return backlog.entries[provider].availability is Availability.FAILING
