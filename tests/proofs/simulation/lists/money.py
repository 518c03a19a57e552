"""Judges the spend by the ledgers of the paid providers."""

from cluster_reconciler.actors.runs.manager.costs import needs
from tests.proofs.simulation.budget import CENT_PART
from tests.proofs.simulation.lists.schedule import Role


class Money:
    def __init__(self, world, laws):
        self._world = world
        self._laws = laws
        self._budget = world.life.shape.budget
        self._was_spent = False
        self._highest = 0.0
        """The highest estimate.  It falls when an order in doubt turns out to have made nothing."""
        self._quotes = []
        """The machines in each quote by group and provider, with the first attempt after it."""
        self._unstoppable = 0.0
        """What machines cost while nobody could end them.  Their timers are not simulated."""

    @property
    def providers(self):
        return [one for one in self._world.providers if one.site.role is Role.PAID]

    @property
    def is_spent(self):
        """Return whether the run has declared its budget spent."""
        account = self._world.driver.state.account
        return bool(account.rented_up_to or account.used_up)

    def out_of_reach(self, providers, seconds):
        self._unstoppable += sum(one.per_hour for one in providers) * seconds / 3600

    def quote(self, shape, known, first_attempt):
        """Note what the quote of a start, an edit or a takeover shows to the user."""
        paid = [one.kind for one in self.providers]
        shown = needs.machine_needs_of(shape, paid, known)
        machines = {need.key: need.machines + len(need.kept) for need in shown}
        self._quotes.append((first_attempt, machines))

    def _check_quote(self, stay):
        attempt = stay.identity.attempt
        machines = next(machines for first, machines in self._quotes[::-1] if first <= attempt)
        quoted = machines.get((stay.group.group_id, stay.provider.kind), 0)
        stays = self._laws.stays_of(stay.group, stay.provider.kind)
        held = sum(one.has_lease and one.identity.attempt <= attempt for one in stays)
        self._laws.require(held <= quoted, f"{stay} was not in the quote")

    def rented(self, stay):
        self._check_quote(stay)
        is_late_effect = stay.was_refused
        self._laws.require(
            not self._was_spent or is_late_effect, f"{stay} is rented after the total"
        )
        rate = sum(one.per_hour for one in self.providers)
        is_within = rate <= (self._budget.per_hour or rate) + CENT_PART
        self._laws.require(is_within, f"{stay} exceeds per_hour")

    def note_estimate(self):
        self._highest = max(self._highest, self._world.driver.state.account.spent(self._world.now))

    def at_rest(self):
        if self._budget is None:
            return
        cost = sum(one.cost for one in self.providers)
        limit = self._budget.total + self._unstoppable + CENT_PART
        self._laws.require(cost <= limit, f"the spend of {cost:g} exceeds the total")
        estimate = self._world.driver.state.account.spent(self._world.now)
        self._laws.require(estimate >= cost - CENT_PART, f"the estimate is below {cost:g}")
        self._laws.require(self.is_spent or not self._was_spent, "the spent budget is forgotten")
        if self.is_spent and not self._was_spent:
            self._was_spent = True
            self._laws.seen["run: spends its budget"] += 1
            self._laws.require(self._highest >= self._budget.total / 2, "the budget ends too early")
