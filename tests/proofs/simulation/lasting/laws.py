"""Judges what holds for services and pools alike: limits, waits and money."""

from collections import Counter

from msgspec import Struct

from cluster_reconciler.actors.runs.manager.costs import needs
from tests.proofs.simulation.budget import CENT_PART
from tests.proofs.simulation.lasting.schedule import PAID, Row

INSTANT = 0.001
"""The seconds by which two times may differ through rounding."""


class Request(Struct):
    """One attempt's request for a machine, and what came of it.  Its times are in seconds."""

    identity: object
    row: Row
    """Its entry, as that was when it first asked."""
    command: str
    asked_at: float
    made_at: float | None = None
    began_at: float | None = None
    is_over: bool = False
    """Whether the reconciler has destroyed it."""
    is_lost: bool = False
    is_repair: bool = False
    """Whether it was ready when it was lost."""
    is_ready: bool = False

    def __str__(self):
        return f"{self.identity.node} (attempt {self.identity.attempt} on {self.row.kind})"


class Laws:
    """Collects the breaches, because the executors would swallow an exception."""

    def __init__(self, world):
        self.world = world
        self.seen = Counter()
        self.broken = []
        self.requests = {}
        self.waits_since = 0.0
        """Since when something may have lacked a machine without a break, or None."""
        self._rows = {}
        """The latest entry of each provider, also of the removed ones."""
        self._quote = {}
        self._uncounted = 0.0
        """What machines have cost while no reconciler ran, or before the state file was lost."""

    @property
    def now(self):
        return (self.world.now - self.world.life.start).total_seconds()

    @property
    def is_spent(self):
        account = self.world.cluster.state.account
        return bool(account.rented_up_to or account.used_up)

    def require(self, holds, breach):
        if not holds:
            self.broken.append(f"{breach}, at {self.now:g} s")

    def holding(self, kind=None):
        """Return the requests that have a machine, or a place in a queue."""
        live = self.world.live
        held = (one for one in self.requests.values() if one.identity in live)
        return [one for one in held if kind in (None, one.row.kind)]

    # -- what happens to the reconciler -----------------------------------------------------------

    def edited(self):
        """Note the list, and what the quote of a start or an edit shows."""
        cluster = self.world.cluster
        self._rows |= {row.kind: row for row in self.world.rows}
        shown = needs.machine_needs_of(
            cluster.desired, PAID, needs.existing_nodes_in_state(cluster.state)
        )
        self._quote = {need.key[1]: need.machines + len(need.kept) for need in shown}

    def disturbed(self, kind):
        """Note a move before it happens."""

    def killed(self, down, has_file):
        self._uncounted += self.world.per_hour * down / 3600
        if not has_file:
            self._uncounted += self.world.cost
            # Such a start knows no results, so its quote is for all tasks again.
            for need in needs.machine_needs_of(self.world.cluster.desired, PAID, {}):
                provider = need.key[1]
                self._quote[provider] = max(self._quote.get(provider, 0), need.machines)
            # An attempt's number may be used again, unless a listing shows it.
            self.requests = {one.identity: one for one in self.holding()}
        self.seen["run: is taken over" if has_file else "run: loses its state file"] += 1

    def handled(self):
        """Look at the driver after each message."""

    def at_rest(self):
        budget = self.world.life.budget
        if budget and budget.total:
            limit = budget.total + self._uncounted + CENT_PART
            self.require(self.world.cost <= limit, "the spend exceeds the total")
            self.seen["run: spends its budget"] |= self.is_spent

    # -- machines ---------------------------------------------------------------------------------

    def asked(self, kind, identity):
        if identity in self.requests:
            return
        row = self._rows[kind]
        request = self.requests[identity] = Request(identity, row, self.world.command, self.now)
        self.require(row in self.world.rows, f"{request} asks a removed entry")
        has_waited = self.waited_for(request) + INSTANT >= row.wait
        self.require(has_waited, f"{request} is asked before its wait")
        self.seen["entry: opens after its wait"] += row.wait > 0
        self.first_asked(request)

    def waited(self):
        return 0.0 if self.waits_since is None else self.now - self.waits_since

    def waited_for(self, request):
        return self.waited()

    def first_asked(self, request):
        pass

    def made(self, kind, identity):
        request = self.requests[identity]
        request.made_at = self.now
        # An edit does not undo a request, so it is judged by the limit with which it began.
        older = [one for one in self.holding(kind) if one.identity.attempt <= identity.attempt]
        is_within = len(older) <= (request.row.parallel or len(older))
        self.require(is_within, f"{request} exceeds its entry's parallel")
        if kind in PAID:
            self._check_rental(request, len(older))

    def _check_rental(self, request, machines):
        is_before_edit = request.asked_at <= self.world.edited_at
        is_quoted = machines <= self._quote.get(request.row.kind, 0)
        self.require(is_quoted or is_before_edit, f"{request} was not in the quote")
        is_within = self.world.per_hour <= self.world.life.budget.per_hour + CENT_PART
        self.require(is_within, f"{request} exceeds per_hour")
        self.require(not self.is_spent, f"{request} is rented after the total")

    def lost(self, identity):
        if identity in self.requests:
            self.requests[identity].is_lost = True

    def stops(self, kind, identity):
        """Judge a call that stops this attempt's command or destroys its machine."""

    def destroyed(self, identity):
        if identity in self.requests:
            self.requests[identity].is_over = True
