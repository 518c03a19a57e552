"""Disturbs a service that lists providers, and shows that it recovers and returns to the top."""

from functools import partial

from msgspec.structs import replace

from cluster_reconciler.messages import NodeLost
from tests.kits.decider.listed_services import entry, workers
from tests.proofs.simulation.lasting.schedule import PAID, POLL_S, PRICE, QUEUE
from tests.proofs.simulation.lasting.service_laws import PAUSE_S, ServiceLaws
from tests.proofs.simulation.lasting.world import LastingWorld

JOIN_S = 4
"""How long a node takes to join the host."""
RECOVERY_S = 1800
"""Enough for the longest `wait`, a rest of 8 minutes, and a repair of each node."""


class ServiceWorld(LastingWorld):
    laws_type = ServiceLaws
    has_unusable = False

    @property
    def host_judges(self):
        return self.life.host_judges

    def group(self, count):
        entries = (entry(row.kind, row.parallel, row.wait, row.stay) for row in self.rows)
        new = workers(count, *entries, command=self.command, **self.life.keys)
        if not hasattr(self, "cluster"):
            return new
        [old] = self.cluster.desired.groups  # It knows the nodes that were removed.
        return replace(old, provider=new.provider, providers=new.providers, boot=new.boot)

    def began(self, _provider, life):
        self.laws.began(life)
        if self.host_judges:
            self.after(JOIN_S, partial(self._report_ready, life))

    def _report_ready(self, life):
        if self.is_down or self.is_over or life not in self.commands_running:
            return
        if not self.laws.requests[life.identity].is_lost:
            self.cluster.report_ready(life.identity.node, life.identity.attempt)

    def kill(self, oracle, move):
        super().kill(oracle, move)
        for life in self.commands_running:
            if self.host_judges:
                self.after(JOIN_S, partial(self._report_ready, life))
            if self.laws.requests[life.identity].is_lost:  # It is still silent.
                self.report_lost(life.identity)
        self.laws.has_forgotten_losses = False

    def report_lost(self, identity):
        if self.host_judges:
            self.cluster.report_lost(identity.node, identity.attempt, "it is silent")
        else:
            self.cluster.observe(identity.node, identity.attempt, NodeLost("it is silent"))

    def was_unusable(self, request):
        if request.is_lost or request.identity not in self.at[request.row.kind].duds:
            return False
        return self.laws.now - request.made_at >= self.life.retry.endpoint_timeout.total_seconds()

    # -- moves ------------------------------------------------------------------------------------

    def _some(self, nth, nodes):
        working = self.laws.working()
        nth %= len(working) or 1
        return [one.identity for one in (working[nth:] + working[:nth])[:nodes]]

    def do_false_loss(self, nth, nodes):
        identities = self._some(nth, nodes)
        for identity in identities:
            self.laws.lost(identity)
        for identity in identities:
            self.report_lost(identity)

    def do_crash(self, nth, nodes, times):
        for _ in range(times):
            for identity in self._some(nth, nodes):
                self.laws.crashed(identity)
                self.end_command(identity.node, 1)
            self.run(0 if times == 1 else 75)

    def do_unusable(self, kind):
        """Let no new machine of a cloud boot."""
        if kind in PAID and kind in self.at:
            self.has_unusable = True
            self.at[kind].makes_duds = True

    def do_scale(self, count):
        self.cluster.scale(g=count)
        self.laws.edited()

    def do_remove(self, nth):
        names = sorted(self.wanted.nodes)
        if len(names) > 1:
            self.cluster.remove_nodes(names[nth % len(names)])
            self.laws.edited()

    # -- the end ----------------------------------------------------------------------------------

    def _capacity(self, rows):
        """Return how many nodes these entries can hold, within the budget."""
        places = {row.kind: min(row.parallel or 99, self.at[row.kind].slots) for row in rows}
        paid = sum(places.pop(kind, 0) for kind in PAID)
        if paid and not self.laws.is_spent:
            return sum(places.values()) + min(paid, round(self.life.budget.per_hour / PRICE))
        return sum(places.values())

    def _has_filled(self, rows):
        return len(self.laws.working()) >= min(self.count, self._capacity(rows))

    def show(self):
        self.faults.on = False
        if self.has_unusable:
            self.run(900)
        for provider in self.providers:
            provider.makes_duds = False
        within = RECOVERY_S + PAUSE_S * self.has_unusable
        if QUEUE not in self.at:  # A node keeps its place in a queue, and its turn.
            self.reach(lambda: self._has_filled(self.rows), within, "room stays unused")
        self.laws.disturbed("room")
        for provider in self.providers:
            provider.slots = 9
        found = self.reach(self._has_recovered, within, "the service never recovers")
        if self.cluster.converged:
            self._show_return(within)
            self._show_repair()
        self.show_drain()
        return found

    def _has_recovered(self):
        if self._capacity(self.rows) >= self.count:
            return self.cluster.converged
        return self._has_filled(self.rows)

    def _could_return(self):
        """Return the nodes that have a `stay`, and an earlier entry that would take them."""
        laws = self.laws
        returning = []
        for number, row in enumerate(self.rows):
            earlier = [one for one in self.rows[:number] if one.wait <= row.wait]
            free = (one for one in earlier if len(laws.holding(one.kind)) < (one.parallel or 99))
            if row.stay and any(self._can_rent(one, row) for one in free):
                returning += laws.holding(row.kind)
        return returning

    def _can_rent(self, target, source):
        if target.kind not in PAID:
            return True
        has_money = source.kind in PAID or self.per_hour + PRICE <= self.life.budget.per_hour
        return has_money and not self.laws.is_spent

    def _show_return(self, within):
        def is_done():
            return self._has_recovered() and not self._could_return()

        self.laws.seen["law: the later entries have emptied"] += bool(self._could_return())
        self.reach(is_done, within + 500 * self.count, "nodes stay on a later entry")

    def _show_repair(self):
        """Take a machine from a calm service.  Its node must not wait for its entry again."""
        waits = {row.kind: row.wait for row in self.rows}
        late = [one for one in self.laws.working() if waits.get(one.row.kind, 0) > 3 * POLL_S]
        if not late or self.has_unusable or not self.cluster.converged:
            return
        old = late[0].identity
        self.laws.lost(old)
        self.report_lost(old)

        def has_machine():
            new = (one.identity for one in self.laws.holding() if one.identity != old)
            return self.laws.is_spent or any(one.node == old.node for one in new)

        self.reach(has_machine, 3 * POLL_S, "a lost node waits for its entry again")
        self.laws.seen["law: a lost node does not wait again"] += 1
