"""Judges why a task gives up its place in a scheduler's queue, by the looks at the providers.

The numbers are those of the manual, and are not imported from the code that they judge.
"""

from collections import defaultdict
from datetime import timedelta

from cluster_reconciler.messages import Room
from tests.proofs.simulation.lists.schedule import Role, Sight

VISIT_TIME = timedelta(minutes=2)
STRIKES = 3


class Queues:
    def __init__(self, world, laws):
        self._world = world
        self._laws = laws
        self._looks = defaultdict(list)
        """By group and provider, the time and the answer of each look of this reconciler."""
        self._hopes = {}
        """For each task that has left a queue in this instant, the entries that justify it."""
        self._earlier_hopes = {}
        """The same for moves that a kill or a slow cleanup has delayed.  They bind no task."""
        self._visits = {}
        """By group and provider, when a task from a queue has last asked there."""

    def looked(self, group_id, provider, room):
        self._looks[group_id, provider.kind].append((self._world.now, room))
        self._laws.seen["law: a task stays queued beside a full entry"] += room is Room.FULL

    def killed(self):
        self._looks.clear()
        self._delay_moves()
        self._visits.clear()

    def edited(self):
        self._visits.clear()

    def at_rest(self):
        self._delay_moves()
        for name, group in self._laws.groups.items():
            stays = self._laws.stays_of(group)
            if all(stay.machine_at or stay.ended_at for stay in stays):
                for provider in group.provider_names:
                    self._visits.pop((name, provider), None)

    def _delay_moves(self):
        self._earlier_hopes |= self._hopes
        self._hopes.clear()

    def _latest_looks(self, group, provider):
        """Return the last answer before this instant, and those that may still be on their way."""
        now = self._world.now
        looks = self._looks[group.group_id, provider]
        earlier = [room for at, room in looks if at < now]
        return {*earlier[-1:], *(room for at, room in looks if at == now)}

    # -- no task leaves without a reason ----------------------------------------------------------

    def cancels(self, stay):
        """Judge the first request to destroy this attempt."""
        if not stay.is_queued or stay.is_cancelled or self._world.drained:
            return
        group = self._laws.groups[stay.group.group_id]
        others = [name for name in group.provider_names if name != stay.provider.kind]
        hopes = {name for name in others if self._latest_looks(group, name) - {Room.FULL}}
        hopes |= self._ways_back(stay)
        breach = f"{stay} leaves its queue without having seen room"
        self._laws.require(hopes or self._may_be_dismissed(stay), breach)
        self._hopes[stay.identity.node] = hopes

    def _may_be_dismissed(self, stay):
        """Return whether an edit, or failures that cannot be made good, may rule the queue out."""
        if stay.group != self._laws.groups[stay.group.group_id]:
            return True
        stays = self._laws.stays_of(stay.group, stay.provider.kind)
        failed = {one.identity.node for one in stays if one.has_failed}
        return len(failed) >= STRIKES and stay.group.boot.lifecycle.tries == 1

    def _ways_back(self, stay):
        """Return the earlier schedulers to which a visitor may return without a look."""
        is_visitor = stay.is_visit and self._world.now - stay.asked_at >= VISIT_TIME
        names = stay.group.provider_names
        earlier = names[: names.index(stay.provider.kind)] if is_visitor else ()
        queues = {name for name in earlier if self._world.named[name].site.role is Role.QUEUE}
        return {name for name in queues if self._latest_looks(stay.group, name) != {Room.FULL}}

    def asked(self, stay):
        hopes = self._hopes.pop(stay.identity.node, None)
        earlier_hopes = self._earlier_hopes.pop(stay.identity.node, ())
        provider = stay.provider.kind
        if hopes is None:
            stay.is_visit = provider in earlier_hopes
            return
        left = self._laws.tasks[stay.identity.node].stays[-2]
        stay.is_visit = provider in hopes
        if self._may_be_dismissed(left):
            return
        breach = f"{stay} has left a queue for an entry that was not seen to have room"
        self._laws.require(stay.is_visit, breach)
        visited_at = self._visits.get((stay.group.group_id, provider))
        is_repeated = visited_at and self._changed_at(stay.group, provider) < visited_at
        is_way_back = provider in self._ways_back(left)
        self._laws.require(is_way_back or not is_repeated, f"{stay} repeats a vain visit")
        self._visits[stay.group.group_id, provider] = stay.asked_at
        if is_way_back:
            self._laws.seen["task: goes back to the earlier queue"] += 1
        elif Room.FREE in self._latest_looks(stay.group, provider):
            self._laws.seen["task: leaves a queue for room that was seen"] += 1
        else:
            self._laws.seen["task: leaves a queue for an entry that cannot show room"] += 1

    def _changed_at(self, group, provider):
        """Return when the job has last got or lost a machine there."""
        machines = [stay for stay in self._laws.stays_of(group, provider) if stay.machine_at]
        changes = (stay.ended_at or stay.machine_at for stay in machines)
        return max(changes, default=self._world.life.start)

    # -- nor stays without one --------------------------------------------------------------------

    def must_leave(self, stay):
        """Return whether the queued task has an entry with room that it can see and may use."""
        group = self._laws.groups[stay.group.group_id]
        if self._laws.tasks[stay.identity.node].may_fail_over:
            return False
        for provider in self._laws.affordable(group):
            shows_room = provider.site.sight is not Sight.BLIND and provider.has_room
            stays = self._laws.stays_of(group, provider.kind)
            has_failed = any(one.has_failed for one in stays)
            is_sound = not (provider.site.flaw or has_failed)
            changed_at = self._changed_at(group, provider.kind)
            is_spent = any(one.is_visit and one.asked_at >= changed_at for one in stays)
            if shows_room and is_sound and not is_spent:
                return True
        return False
