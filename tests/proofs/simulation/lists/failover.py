"""Judges where a task runs once it has used up its tries.

The numbers are those of the manual, and are not imported from the code that they judge.
"""

from collections import defaultdict
from datetime import timedelta

from tests.proofs.simulation.lists.facts import tasks_of
from tests.proofs.simulation.lists.schedule import Flaw

UNPROVEN_MAX = 3
"""How many failed tasks an entry with `failover` takes before its first success."""
IDLE_MAX = timedelta(minutes=30)


class Failover:
    def __init__(self, world, laws):
        self._world = world
        self._laws = laws
        self._guests = defaultdict(set)
        """By group and provider, the failed tasks that it has taken before its first success."""
        self._last_tries = defaultdict(set)
        """For each task, the tries that only a vain wait for other entries explains."""

    def has_success(self, group, provider):
        stays = self._laws.stays_of(group, provider)
        return any(stay.has_succeeded for stay in stays)

    def _has_had_key(self, group, provider):
        """An edit that removes the key does not call back the tasks that are on their way."""
        versions = self._laws.versions_of(group)
        return any(e.failover and e.provider == provider for v in versions for e in v.providers)

    def _may_take(self, group, provider):
        return self._has_had_key(group, provider) or self.has_success(group, provider)

    # -- no task gets too many tries --------------------------------------------------------------

    def began(self, task, stay):
        """Judge the start of a command or a setup."""
        group = stay.group
        provider = stay.provider.kind
        tries = group.boot.lifecycle.tries
        if task.failures < tries and not task.omissions:
            return
        require = self._laws.require
        require(tries > 1, f"{stay} repeats a job that has a single try")
        here = [one for one in task.stays if one.provider is stay.provider]
        has_tries_here = sum(one.failures for one in here) < tries
        is_untried = has_tries_here and not any(one.omits_outputs for one in here)
        last_tries = self._last_tries_owed(task, stay)
        if not (is_untried and self._may_take(group, provider)):
            self._laws.seen["task: gets a last try anywhere"] += not stay.has_begun
            taken = self._last_tries[stay.identity.node]
            taken.add((stay.identity, stay.failures))  # A setup and its command are one try.
            require(len(taken) <= last_tries, f"{stay} gets an extra try")
            return
        self._laws.seen["task: fails over"] += not stay.has_begun
        if not (last_tries or self.has_success(group, provider)):
            guests = self._guests[group.group_id, provider]
            guests.add(stay.identity.node)
            require(len(guests) <= UNPROVEN_MAX, f"{stay} is one too many for an unproven entry")

    def _last_tries_owed(self, task, stay):
        """Count the entries that may have taken the task, and then have given it no machine."""
        first = next(one for one in task.stays if one.has_failed)
        versions = self._laws.versions_of(stay.group, since=first.identity.attempt)
        listed = {name for version in versions for name in version.provider_names}
        takers = {name for name in listed if self._may_take(stay.group, name)}
        if stay.asked_at - first.failed_at < IDLE_MAX:
            funded = {provider.kind for provider in self._laws.affordable(stay.group)}
            takers -= funded.intersection(*(version.provider_names for version in versions))
        if not takers:
            return 0
        return len(takers) + task.mishaps  # A lost machine need not use up the last try.

    # -- nor too few ------------------------------------------------------------------------------

    def check_end(self, group):
        """Raises AssertionError if a task has failed although an entry should have taken it."""
        if not group.boot.lifecycle.retries:
            return
        failed = [name for name in tasks_of(group) if self._laws.tasks[name].result == "failed"]
        for name in tasks_of(group):
            self._check_task(group, name)
        self._count_limits(group, failed)

    def _check_task(self, group, name):
        task = self._laws.tasks[name]
        ran = [stay for stay in task.stays if stay.has_begun]
        let_down = {stay.provider for stay in ran if stay.has_failed or stay.has_mishap}
        is_blameless = len(let_down) == 1 and ran[0].provider.site.flaw is Flaw.JOBS_FAIL
        for provider in self._laws.affordable(group):
            has_lasting_room = provider.room and not provider.has_late_room
            is_proven = has_lasting_room and self.has_success(group, provider.kind)
            if not is_proven or provider in let_down or not task.may_fail_over:
                continue
            if not self._world.can_succeed(name, group, provider):
                continue
            has_succeeded = task.result == "succeeded"
            if any(e.failover and e.provider == provider.kind for e in group.providers):
                self._laws.seen["law: a proven entry with the key saves a task"] += 1
                assert has_succeeded, f"{name} has failed, although {provider.kind} has the key"
            elif is_blameless:
                self._laws.seen["law: a broken provider alone fails no task"] += 1
                assert has_succeeded, f"{name} has failed by a broken provider alone"

    def _count_limits(self, group, failed):
        """Count the lives in which a limit on tries has held a task back."""
        seen = self._laws.seen
        for provider in group.provider_names:
            is_full = len(self._guests[group.group_id, provider]) == UNPROVEN_MAX
            has_turned_away = is_full and len(failed) > UNPROVEN_MAX
            seen["law: an unproven entry takes only three"] += has_turned_away
        if group.providers and failed:
            has_taker = any(self._may_take(group, name) for name in group.provider_names)
            seen["law: no extra try without the key"] += not has_taker
