"""Judges the machines and tasks of a listed job with `reuse`."""

from collections import Counter

from tests.proofs.simulation.lasting.laws import INSTANT, Laws
from tests.proofs.simulation.lasting.schedule import LOCAL, PAID

HOLD_S = 300
SEEN = (
    "entry: opens after its wait",
    "law: an undisturbed entry rents no more than its parallel",
    "law: tasks are skipped when no entry is left",
    "machine: takes a further task",
    "machine: waits for a task",
    "run: is taken over",
    "run: loses its state file",
    "run: spends its budget",
    "task: succeeds after failures elsewhere",
)


class PoolLaws(Laws):
    def __init__(self, world):
        super().__init__(world)
        self.succeeded = set()
        """The tasks whose present command has succeeded."""
        self.failed = set()
        self.is_disturbed = False
        self._unknown = set()
        """The tasks that ran when the state file was lost, until they begin again."""
        self._forgotten = set()
        """The tasks that may run again, since their success went with the state file."""
        self._idle_since = {}
        """Since when each machine has had neither a task nor a `setup`."""
        self._turns = Counter()

    def _running(self):
        lives = self.world.commands_running
        return [life.identity.node for life in lives if not life.session.life.is_setup]

    def _waiting(self):
        """Return the tasks that may need a machine."""
        tasks = {f"g-{index}" for index in range(self.world.count)}
        return tasks - (self.succeeded - self._forgotten) - {*self._running()}

    # -- what happens to the reconciler -----------------------------------------------------------

    def disturbed(self, kind):
        self.is_disturbed |= kind != "room"
        if kind == "command":
            self.succeeded.clear()
        if self.waits_since is None:
            self.waits_since = self.now

    def edited(self):
        super().edited()
        self._forgotten |= {one for one in self.succeeded if one not in self.world.wanted.nodes}

    def killed(self, down, has_file):
        super().killed(down, has_file)
        self._idle_since.clear()
        if not has_file:
            self._forgotten |= self.succeeded
            self._unknown = {*self._running()}

    def at_rest(self):
        super().at_rest()
        if not self._waiting():
            self.waits_since = None
        elif self.waits_since is None:
            self.waits_since = self.now
        self._check_idle_machines()

    def _check_idle_machines(self):
        leases = [lease for provider in self.world.providers for lease in provider.world.leases]
        taken = {lease.machine for lease in leases}
        free = {lease.identity for lease in leases if lease.facts.lease_id not in taken}
        free -= {life.identity for life in self.world.commands_running}
        idle = (one for one in self.holding() if one.identity in free and one.is_ready)
        self._idle_since = {
            one.identity: self._idle_since.get(one.identity, self.now) for one in idle
        }
        timeout = self.world.life.keys["idle_timeout"]
        for identity, since in self._idle_since.items():
            self.seen["machine: waits for a task"] |= self.now > since
            limit = HOLD_S if self._waiting() else timeout.total_seconds() if timeout else 0
            is_within = self.now - since <= limit + INSTANT
            self.require(is_within, f"{self.requests[identity]} stays although it is idle")

    # -- machines ---------------------------------------------------------------------------------

    def first_asked(self, request):
        self.require(self._waiting(), f"{request} is asked for although no task waits")

    def made(self, kind, identity):
        super().made(kind, identity)
        request = self.requests[identity]
        if kind == LOCAL:
            return
        unused = [one for one in self.holding(kind) if not one.is_ready and one.began_at is None]
        is_for_a_task = len(unused) <= len(self._waiting()) or self.is_disturbed
        self.require(is_for_a_task, f"{request} is made for no task")

    def check_rentals(self):
        """Judge a life in which nothing has gone wrong."""
        for row in self.world.rows:
            if row.kind in PAID:
                rentals = len(self.world.at[row.kind].ledger)
                self.require(rentals <= row.parallel, f"{row.kind} rents {rentals} times in vain")
                self.seen["law: an undisturbed entry rents no more than its parallel"] += 1

    # -- commands ---------------------------------------------------------------------------------

    def began(self, life):
        name = life.identity.node
        if life.session.life.is_setup:
            self.requests[life.identity].began_at = self.now
            return
        running = self._running()
        self.require(running.count(name) == 1, f"{name} runs twice at once")
        if self.is_spent and name in self._unknown:  # It was stopped before its end was known.
            self._forgotten.add(name)
        self._unknown.discard(name)
        self.require(name not in self.succeeded - self._forgotten, f"{name} runs after its success")
        self.succeeded.discard(name)
        self._forgotten.discard(name)
        limit = self.world.life.keys["parallel"] or len(running)
        self.require(len(running) <= limit, f"{name} exceeds its job's parallel")
        machine = life.session.lease_id
        for provider in self.world.providers:
            if lease := provider.world.lease(machine):
                self._turns[lease.machine or machine] += 1
                self._idle_since.pop(provider.world.lease(lease.machine or machine).identity, None)
                self.seen["machine: takes a further task"] += self._turns[lease.machine] > 1

    def ended(self, life, code):
        name = life.identity.node
        if life.session.life.is_setup:
            self.requests[life.identity].is_ready = code == 0
        elif code:
            self.failed.add(name)
        elif life.session.boot.start_swactor_command == self.world.command:
            self.succeeded.add(name)
            self.seen["task: succeeds after failures elsewhere"] += name in self.failed
