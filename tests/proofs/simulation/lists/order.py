"""Judges which provider is asked, and when.

The numbers are those of the manual, and are not imported from the code that they judge.
"""

from datetime import timedelta

from tests.proofs.simulation.lists.facts import tasks_of
from tests.proofs.simulation.lists.schedule import Role

ANSWER_TIME = timedelta(seconds=30)
FIRST_REST = timedelta(seconds=30)
STRIKES = 3
PATIENCE = timedelta(seconds=100)
"""How long a queue may stand beside an unused provider.  Each earlier one may take 30 s."""


class Order:
    def __init__(self, world, laws):
        self._world = world
        self._laws = laws
        self._new = []
        """The attempts of this instant.  They are judged once all providers have heard of theirs."""
        self._waits_since = {}
        """For each group, the earliest time from which a task may have waited without a break."""
        self._queued_since = {}
        """For each group, since when it has had a task that no provider has ever heard of."""
        self._unused_since = {}

    def asked(self, stay):
        now = self._world.now
        entry = stay.group.providers[stay.group.provider_names.index(stay.provider.kind)]
        waited = now - self._waits_since.get(stay.group.group_id, now)
        self._laws.require(waited >= entry.wait, f"{stay} is asked before its wait")
        self._laws.seen["entry: opens after its wait"] += bool(entry.wait)
        self._new.append((stay, entry))

    def killed(self):
        self._new.clear()
        self._unused_since.clear()
        for group in self._laws.groups.values():
            if self._has_waiting_task(group):
                self._waits_since.setdefault(group.group_id, self._world.now)

    def at_rest(self):
        for stay, entry in self._new:
            self._check_earlier_entries(stay, entry)
        self._new.clear()
        for name, group in self._laws.groups.items():
            if self._has_waiting_task(group):
                self._waits_since.setdefault(name, self._world.now)
            else:
                self._waits_since.pop(name, None)
        self._check_unused_entries()

    def _may_start(self, group):
        steps = (self._laws.groups[step] for step in group.after)
        return all(self._laws.tasks[name].outputs for step in steps for name in tasks_of(step))

    def _has_waiting_task(self, group):
        return self._may_start(group) and any(map(self._waits, tasks_of(group)))

    def _waits(self, name):
        task = self._laws.tasks[name]
        if task.has_succeeded or task.result:
            return False
        if not task.stays:
            return True
        stay = task.stays[-1]
        is_booting = stay.is_paid and stay.machine_at and stay.has_lease and not stay.has_begun
        return not (stay.command or is_booting)

    # -- no provider is asked too early -----------------------------------------------------------

    def _check_earlier_entries(self, stay, chosen):
        entries = stay.group.providers
        for entry in entries[: entries.index(chosen)]:
            if entry.wait <= chosen.wait:
                why = self._why_passed_over(entry, stay)
                self._laws.require(why, f"{stay} passes over {entry.provider}, which is open")
                self._laws.seen[f"entry: is passed over, {why}"] += 1

    def _why_passed_over(self, entry, new):
        now = new.asked_at
        stays = self._laws.stays_of(new.group, entry.provider)
        held = [stay for stay in stays if (stay.ended_at or now) >= now]
        waiting = [stay for stay in held if (stay.machine_at or now) >= now]
        left_at = self._left_at(new.group, entry.provider)
        failed = {stay.identity.node for stay in stays if stay.has_failed}
        if any(stay.was_refused or now - stay.asked_at >= ANSWER_TIME for stay in waiting):
            return "full"
        if entry.parallel and len(held) >= entry.parallel:
            return "at its limit"
        if left_at and now <= max(left_at) + FIRST_REST * 2 ** min(len(left_at) - 1, 20):
            return "resting"
        if len(failed) >= STRIKES:
            return "failing"
        if self._may_refuse(entry, new):
            return "by a task that fails over"
        if new.is_visit:
            return "by a task that leaves a queue"
        if self._is_paid(entry) and self._laws.money.is_spent:
            return "out of money"
        return ""

    def _left_at(self, group, provider):
        stays = self._laws.stays_of(group, provider)
        return [stay.ended_at for stay in stays if stay.ended_at and not stay.has_begun]

    def _may_refuse(self, entry, new):
        """Return whether the task may have failed over, to other entries than this one."""
        task = self._laws.tasks[new.identity.node]
        stays = self._laws.stays_of(new.group, entry.provider)
        is_proven = any(s.has_succeeded and s.ended_at and s.ended_at < new.asked_at for s in stays)
        was_there = any(stay.provider.kind == entry.provider for stay in task.stays)
        return task.may_fail_over and (was_there or not (entry.failover and is_proven))

    def _is_paid(self, entry):
        return self._world.named[entry.provider].site.role is Role.PAID

    # -- nor too late -----------------------------------------------------------------------------

    def _check_unused_entries(self):
        now = self._world.now
        self._unused_since = {key: self._unused_since.get(key, now) for key in self._unused()}
        for (group, provider), since in self._unused_since.items():
            breach = f"tasks of {group} stay queued although {provider} has room"
            self._laws.require(now - since <= PATIENCE, breach)

    def _unused(self):
        """Yield each open entry that has never let a task down, and could take a queued one."""
        now = self._world.now
        for name, group in self._laws.groups.items():
            is_queued = any(not self._laws.tasks[task].stays for task in tasks_of(group))
            if self._world.drained or group.parallel or not (is_queued and self._may_start(group)):
                continue
            waited = now - self._queued_since.setdefault(name, now)
            for entry in group.providers:
                stays = self._laws.stays_of(group, entry.provider)
                is_clear = all(s.has_begun and s.ended_at and not s.has_failed for s in stays)
                is_closed = self._is_paid(entry) and self._laws.money.is_spent
                if is_clear and waited >= entry.wait and not is_closed:
                    yield name, entry.provider
