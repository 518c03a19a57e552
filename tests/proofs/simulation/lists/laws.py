"""Judges each task by what the providers see.  No law reads the decider's backlog.

`order.py` judges the choice of a provider, `queues.py` the moves out of a scheduler's queue,
`failover.py` the further tries, `money.py` the spend, and `liveness.py` the end.
"""

from collections import Counter, defaultdict

from cluster_reconciler import messages as msg
from cluster_reconciler.actors.runs.manager.costs.needs import (
    existing_nodes_in_state,
    existing_nodes_in_store,
)
from cluster_reconciler.executors.providers.memory_world import CallKind
from tests.proofs.simulation.lists.facts import Stay, Task, tasks_of
from tests.proofs.simulation.lists.failover import Failover
from tests.proofs.simulation.lists.money import Money
from tests.proofs.simulation.lists.order import Order
from tests.proofs.simulation.lists.queues import Queues
from tests.proofs.simulation.lists.schedule import CHECKPOINT, Flaw, Role

SEEN = (
    "task: succeeds",
    "task: moves while it waits",
    "task: moves after a failed try",
    "task: takes its checkpoint to another provider",
    "task: is stopped by the budget",
    "task: goes on at a free provider after the budget",
    "task: gets the outputs of an earlier step",
    "task: fails over",
    "task: gets a last try anywhere",
    "task: leaves a queue for room that was seen",
    "task: leaves a queue for an entry that cannot show room",
    "task: goes back to the earlier queue",
    "entry: opens after its wait",
    "entry: is passed over, full",
    "entry: is passed over, at its limit",
    "entry: is passed over, resting",
    "entry: is passed over, failing",
    "run: is taken over",
    "run: spends its budget",
    "law: a line replayed",
    "law: a proven entry with the key saves a task",
    "law: a broken provider alone fails no task",
    "law: an unproven entry takes only three",
    "law: no extra try without the key",
    "law: a task stays queued beside a full entry",
    *(f"provider: {flaw}" for flaw in Flaw),
)
"""What many seeds must have met."""


class ListLaws:
    def __init__(self, world, shape):
        self.broken = []
        self.seen = Counter(f"provider: {site.flaw}" for site in world.life.providers if site.flaw)
        self.stays = {}
        self.tasks = defaultdict(Task)
        self.order = Order(world, self)
        self.money = Money(world, self)
        self.queues = Queues(world, self)
        self.failover = Failover(world, self)
        self._world = world
        self._shapes = [(0, shape)]
        """Each shape, with the first attempt that may have begun under it."""
        self._folders = {}
        """The checkpoint in each folder of the reconciler's disk."""
        self._arriving = {}
        """The checkpoint of each task that is on its way to the state file."""

    @property
    def groups(self):
        return {group.group_id: group for group in self._shapes[-1][1].groups}

    def versions_of(self, group, since=0):
        """Return the group as each shape has had it, from the start of the attempt `since` on."""
        earlier = sum(first <= since for first, _ in self._shapes)
        groups = (one for _, shape in self._shapes[earlier - 1 :] for one in shape.groups)
        return [one for one in groups if one.group_id == group.group_id]

    def affordable(self, group):
        providers = [self._world.named[name] for name in group.provider_names]
        is_spent = self.money.is_spent
        return [one for one in providers if not (is_spent and one.site.role is Role.PAID)]

    def require(self, holds, breach):
        if not holds:
            seconds = (self._world.now - self._world.life.start).total_seconds()
            self.broken.append(f"{breach}, at {seconds:g} s")

    def stays_of(self, group, provider=None):
        stays = (stay for name in tasks_of(group) for stay in self.tasks[name].stays)
        return [stay for stay in stays if provider in (None, stay.provider.kind)]

    # -- what happens to the reconciler -----------------------------------------------------------

    def edited(self, shape):
        driver = self._world.driver
        is_accepted = driver.desired.shape.generation == shape.generation
        self.require(is_accepted or driver.draining, "an edit of the list is refused")
        self._note_shape(existing_nodes_in_state(driver.state))
        self.queues.edited()

    def killed(self, seconds, *, is_edited):
        self._arriving.clear()
        self.order.killed()
        self.queues.killed()
        self.money.out_of_reach(self.money.providers, seconds)
        if is_edited:  # A start with an edited file takes the latest code.
            for task in self.tasks.values():
                task.code = ""

    def taken_over(self, stored):
        self.seen["run: is taken over"] += 1
        self._note_shape(existing_nodes_in_store(stored, None, reruns=False))

    def _note_shape(self, known):
        driver = self._world.driver
        if not driver.draining:
            self._shapes.append((driver.state.next_attempt_id, driver.desired.shape))
            self.money.quote(driver.desired.shape, known, driver.state.next_attempt_id)

    def note_results(self):
        driver = self._world.driver
        if not (driver.draining or self._world.drained):
            for name, node in driver.state.nodes.items():
                self.tasks[name].result = node.life.outcome

    def at_rest(self):
        for name, checkpoint in self._arriving.items():
            self.tasks[name].checkpoint = checkpoint
        self._arriving.clear()
        for name, node in self._world.driver.state.nodes.items():
            task = self.tasks[name]
            is_fair = node.life.tries <= task.failures + task.mishaps or task.omissions
            self.require(is_fair, f"{name} has lost a try without a failure")
        self.money.at_rest()
        self.order.at_rest()
        self.queues.at_rest()

    # -- machines ---------------------------------------------------------------------------------

    def asked(self, provider, identity, spec):
        if identity in self.stays:
            return self.stays[identity]
        shape = next(shape for first, shape in self._shapes[::-1] if first <= identity.attempt)
        [group] = (group for group in shape.groups if group.group_id == spec.group_id)
        stay = self.stays[identity] = Stay(identity, provider, group, self._world.now)
        there = group.on(provider.kind)
        is_right = (there.provider, there.shape) == (provider.kind, spec.shape)
        self.require(is_right, f"{stay} has the settings of another provider")
        task = self.tasks[identity.node]
        if task.stays:
            self._replaced(task, task.stays[-1], stay)
        task.stays.append(stay)
        self.queues.asked(stay)
        if group.providers and identity.attempt >= self._shapes[-1][0]:
            self.order.asked(stay)
        return stay

    def _replaced(self, task, old, new):
        old.ended_at = old.ended_at or self._world.now
        if old.provider is not new.provider and not old.has_begun:
            self.seen["task: moves while it waits"] += 1
            self.seen["task: moves after a failed try"] += task.failures > 0
        if old.is_paid and old.has_begun and self.money.is_spent:
            self.seen["task: goes on at a free provider after the budget"] += 1

    def call_failed(self, call):
        if call.identity in self.stays:
            self.stays[call.identity].was_refused = True
        if call.kind in (CallKind.STOP_COMMAND, CallKind.FETCH_OUTPUTS):
            self.stays[call.identity].was_cut_off = True
        if call.kind is CallKind.START_BOOTSTRAP:
            self._note_mishap(self.stays[call.identity])

    def _note_mishap(self, stay):
        stay.has_mishap = True
        self.tasks[stay.identity.node].mishaps += 1

    def leased(self, identity):
        stay = self.stays[identity]
        held = [one for one in self.stays_of(stay.group) if one.has_lease]
        own = [one for one in held if one.identity.node == identity.node]
        self.require(own == [stay], f"{stay} has machines at two providers")
        for one in held:
            self._check_parallel(one, held)
        if stay.is_paid:
            self.money.rented(stay)

    def _check_parallel(self, stay, held):
        """An edit stops nothing, so each attempt is judged by the limits with which it began."""
        older = [one for one in held if one.identity.attempt < stay.identity.attempt]
        limit = stay.group.parallel
        self.require(not limit or len(older) < limit, f"{stay} exceeds its group's parallel")
        beside = [one for one in older if one.provider is stay.provider]
        limit = stay.group.on(stay.provider.kind).parallel
        self.require(not limit or len(beside) < limit, f"{stay} exceeds its entry's parallel")

    def gave_machine(self, identity):
        stay = self.stays[identity]
        stay.machine_at = stay.machine_at or self._world.now

    def preempted(self, stay):
        stay.command = None
        self._note_mishap(stay)

    def cancels(self, identity):
        stay = self.stays[identity]
        self.queues.cancels(stay)
        stay.is_cancelled = True

    def destroyed(self, identity):
        stay = self.stays[identity]
        stay.ended_at = self._world.now
        if stay.command is not None:
            self._stopped(stay)
        task = self.tasks[identity.node]
        if stay.was_cut_off and self._may_end(stay) and not task.outputs:
            task.has_succeeded = False  # The budget has given up what it could not reach.
            stay.has_succeeded = False
        if stay.is_paid and not stay.has_begun and not self._may_end(stay):
            has_failures = any(one.has_failed for one in self.stays_of(stay.group))
            is_edited = stay.group != self.groups[stay.group.group_id]
            self.require(has_failures or is_edited, f"{stay} leaves a rented machine unused")

    def _may_end(self, stay):
        return self._world.drained or (stay.is_paid and self.money.is_spent)

    # -- commands ---------------------------------------------------------------------------------

    def began(self, life):
        stay = self.stays[life.identity]
        task = self.tasks[life.identity.node]
        given = life.session.life
        self.require(not task.has_succeeded, f"{stay} starts again after its success")
        is_right = life.session.boot.env == stay.group.on(stay.provider.kind).boot.env
        self.require(is_right, f"{stay} runs with the settings of another provider")
        self.require(task.code in ("", given.code), f"{stay} gets other code than before")
        counted = self._world.driver.state.nodes[life.identity.node].life
        is_counted = counted.tries + counted.returned >= task.failures
        self.require(is_counted, f"{stay} has got a failed try back")
        self.failover.began(task, stay)
        if not stay.has_begun:
            self._check_checkpoint(task, stay, given)
            self._check_inputs(stay, given)
        task.code = given.code
        stay.command = life
        stay.has_begun = True

    def _check_checkpoint(self, task, stay, given):
        stay.checkpoint = self._folders.get(given.resumes, 0)
        if not (task.failures or task.omissions):  # Then it may get an older copy on purpose.
            self.require(stay.checkpoint >= task.checkpoint, f"{stay} has lost its checkpoint")
        if stay.checkpoint:
            last = [one for one in task.stays if one.has_begun][-1]
            is_elsewhere = last.provider is not stay.provider
            self.seen["task: takes its checkpoint to another provider"] += is_elsewhere

    def _check_inputs(self, stay, given):
        for step in stay.group.after:
            self.seen["task: gets the outputs of an earlier step"] += 1
            for name in tasks_of(self.groups[step]):
                is_given = self.tasks[name].outputs in given.inputs
                self.require(is_given, f"{stay} lacks the outputs of {name}")

    def ended(self, life):
        stay = self.stays[life.identity]
        task = self.tasks[life.identity.node]
        stay.command = None
        is_unfunded = stay.provider.site.role is Role.PAID and self.money.is_spent
        if life.end.cause is msg.EndCause.STOPPED:
            self._stopped(stay)
        elif is_unfunded and not life.end.is_success:
            self._note_mishap(stay)  # The budget has already ended it, which uses no try.
        elif not life.end.is_success:
            stay.failed_at = self._world.now
            stay.failures += 1
        elif life.session.life.is_setup:
            return
        elif self._world.omits_outputs(stay.group, stay.provider):
            stay.failed_at = self._world.now
            stay.omits_outputs = True
        else:
            task.has_succeeded = True
            stay.has_succeeded = True
            self.seen["task: succeeds"] += 1

    def _stopped(self, stay):
        stay.command = None
        self.require(self._may_end(stay), f"the command of {stay} is stopped")
        self.seen["task: is stopped by the budget"] += not self._world.drained

    # -- files ------------------------------------------------------------------------------------

    def copied(self, stay):
        """Copy the checkpoint to the reconciler's disk, and return its folder."""
        folder = f"/copies/{stay.identity.node}/{len(self._folders)}"
        self._folders[folder] = self._arriving[stay.identity.node] = stay.checkpoint
        return folder

    def fetched(self, identity, folder):
        stay = self.stays[identity]
        task = self.tasks[identity.node]
        if task.has_succeeded:
            task.outputs = folder
        elif stay.omits_outputs or not stay.checkpoint:
            return msg.Fetched(missing=("model.pt", CHECKPOINT))
        self._folders[folder] = self._arriving[identity.node] = stay.checkpoint
        return msg.Fetched(files=1)
