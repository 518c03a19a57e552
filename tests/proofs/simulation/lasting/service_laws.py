"""Judges why a listed service's nodes leave their machines, and where they come back."""

from collections import Counter, defaultdict

from cluster_reconciler.messages import Room
from tests.proofs.simulation.lasting.laws import INSTANT, Laws
from tests.proofs.simulation.lasting.schedule import PAID, QUEUE

REPAIR_PATIENCE_S = 120
PAUSE_S = 3600
STRIKES = 3
LASTING_S = 600
SEEN = (
    "entry: opens after its wait",
    "entry: pauses after unusable rentals",
    "law: a crashed node comes back no later in the list",
    "law: a lost node does not wait again",
    "law: a lost node waits for its turn",
    "law: nodes end up on a cheaper provider",
    "law: nodes leave a broken provider",
    "law: the later entries have emptied",
    "node: is replaced in a rolling update",
    "node: leaves a removed entry",
    "node: leaves after its stay",
    "node: leaves beyond a lowered parallel",
    "node: leaves to pay for a cheaper machine",
    "run: is taken over",
    "run: loses its state file",
    "run: spends its budget",
)


class ServiceLaws(Laws):
    def __init__(self, world):
        super().__init__(world)
        self._served = set()
        """The providers at which a node has lost its machine since all nodes last ran."""
        self._repairs = {}
        """When each repair that is under way has begun."""
        self._updates = set()
        """The nodes that an update has stopped, and that have not been ready since."""
        self._surplus = Counter()
        """By provider, how many nodes the latest edit has left beyond `parallel`."""
        self._before_crashes = None
        """The places of the nodes, for as long as only crashes have disturbed them."""
        self._strikes = Counter()
        """By node and provider, the unusable rentals in a row."""
        self._paused_until = {}
        self._crashed = {}
        """The request on which each node has crashed, until its command begins again."""
        self._unconfirmed = set()
        """The attempts that have not been ready since the latest takeover."""
        self.has_forgotten_losses = False
        """Whether reports of losses went with the state file, and have yet to be repeated."""
        self._arrivals = {}
        """When each request's `stay` began.  It goes on if a crashed node returns to its entry."""
        self.failures = Counter()
        """The crashes and losses by provider.  A provider with `STRIKES` is not reliable."""
        self._false_starts = defaultdict(list)
        """When each node's starts have failed, since the node was last ready for ten minutes."""

    @property
    def is_whole(self):
        return len(self.working()) >= self.world.count

    def working(self, kind=None):
        """Return the requests of the wanted nodes that are ready, and have not failed since."""
        wanted = self.world.wanted.nodes
        return [one for one in self.holding(kind) if one.is_ready and one.identity.node in wanted]

    def _is_listed(self, request):
        return any(row.kind == request.row.kind for row in self.world.rows)

    def _is_current(self, request):
        return self._is_listed(request) and request.command == self.world.command

    def _must_end(self, request):
        is_unfunded = request.row.kind in PAID and self.is_spent
        is_wanted = request.identity.node in self.world.wanted.nodes
        return self.world.is_over or is_unfunded or not is_wanted

    # -- what happens to the reconciler -----------------------------------------------------------

    def disturbed(self, kind):
        if kind != "crash":
            self._before_crashes = None
        if self.waits_since is None:
            self.waits_since = self.now

    def edited(self):
        super().edited()
        self._strikes.clear()
        self._paused_until.clear()
        self._updates.clear()
        self._repairs.clear()
        for row in self.world.rows:
            self._surplus[row.kind] = len(self.holding(row.kind)) - (row.parallel or 99)

    def killed(self, down, has_file):
        super().killed(down, has_file)
        self._strikes.clear()
        self._paused_until.clear()
        self._repairs.clear()
        for request in self.requests.values():
            request.is_repair = False  # The file says that it ends, as for any lost node.
        self._unconfirmed = {*self.requests}
        if not has_file:
            self.has_forgotten_losses = any(one.is_lost for one in self.holding())
            self._updates.clear()
            for request in self.working():
                if not self._is_current(request):  # Only the file had the spec to attach it with.
                    self._goes_down(request)

    def handled(self):
        for name, node in self.world.cluster.state.nodes.items():
            request = self.requests.get(self.world.identity(name))
            if request and node.record.ready and request.began_at is not None:
                self._unconfirmed.discard(request.identity)
                request.is_ready = not request.is_lost
                if request.is_ready:
                    self._updates.discard(name)
                    self._repairs.pop(name, None)

    def at_rest(self):
        super().at_rest()
        world = self.world
        if world.is_over:
            return
        working = self.working()
        if world.cluster.converged and not self.has_forgotten_losses:
            self.require(len(working) == world.count, f"it has converged with {len(working)} nodes")
        for row in world.rows:
            is_within = len(self.working(row.kind)) <= (row.parallel or len(working))
            self.require(is_within, f"nodes stay beyond the parallel of {row.kind}")
        if len(working) == world.count and all(map(self._is_listed, working)):
            self.waits_since = None
            self._served.clear()
        lost = [one for one in self.holding() if one.is_lost]
        self.seen["law: a lost node waits for its turn"] |= bool(lost)

    # -- where nodes go ---------------------------------------------------------------------------

    def waited(self):
        served = max((self._rows[kind].wait for kind in self._served), default=0)
        return super().waited() + served

    def waited_for(self, request):
        if self._may_fail_over(request.identity.node):
            return max(self.waited(), self.now - self._false_starts[request.identity.node][0])
        return self.waited()

    def _keeps_failing(self, name):
        return len(self._false_starts[name]) >= STRIKES

    def _may_fail_over(self, name):
        return self._keeps_failing(name) and any(row.failover for row in self.world.rows)

    def _count_failure(self, request):
        self.failures[request.row.kind] += 1
        self._goes_down(request)
        self._false_starts[request.identity.node].append(self.now)
        if self._may_fail_over(request.identity.node):
            self._before_crashes = None

    def _goes_down(self, request):
        if request.is_ready and self.now - request.began_at > LASTING_S + INSTANT:
            self._false_starts[request.identity.node].clear()
        request.is_ready = False
        request.began_at = None
        self._served.add(request.row.kind)
        if self.waits_since is None:
            self.waits_since = self.now

    def first_asked(self, request):
        is_paused = self.now < self._paused_until.get(request.row.kind, 0)
        self.require(not is_paused, f"{request} is a further unusable rental within the hour")

    def made(self, kind, identity):
        super().made(kind, identity)
        request = self.requests[identity]
        own = [one for one in self.holding() if one.identity.node == identity.node]
        self.require(len(own) == 1, f"{request} has two machines")
        crashed = self._crashed.pop(identity.node, None)
        has_returned = crashed is not None and crashed.row.kind == kind
        self._arrivals[identity] = self._arrivals[crashed.identity] if has_returned else self.now
        if self._before_crashes is not None:
            kinds = [row.kind for row in self.world.rows]
            later = kinds[kinds.index(kind) :]
            held = sum(one.row.kind in later for one in self.holding())
            is_no_later = held <= sum(self._before_crashes[one] for one in later)
            self.require(is_no_later, f"{request} is on a later entry because of a crash")
            self.seen["law: a crashed node comes back no later in the list"] += 1

    def began(self, life):
        request = self.requests[life.identity]
        self._crashed.pop(life.identity.node, None)
        request.began_at = self.now
        request.command = life.session.boot.start_swactor_command
        self._paused_until.pop(request.row.kind, None)
        self._strikes = Counter(
            {key: n for key, n in self._strikes.items() if key[0] != life.identity.node}
        )

    def lost(self, identity):
        super().lost(identity)
        if request := self.requests.get(identity):
            self._repairs.pop(identity.node, None)
            request.is_repair |= request.is_ready and identity not in self._unconfirmed
            self._before_crashes = None
            self._count_failure(request)

    def crashed(self, identity):
        world = self.world
        keeps_places = all(one.world.size <= one.slots for one in world.providers)
        is_sound = not (world.has_unusable or world.life.lost_replies or self.is_spent)
        is_calm = world.cluster.converged and self.is_whole
        if self._before_crashes is None and is_calm and keeps_places and is_sound:
            self._before_crashes = Counter(one.row.kind for one in self.working())
        self._repairs.pop(identity.node, None)
        self._crashed[identity.node] = self.requests[identity]
        self._count_failure(self.requests[identity])

    # -- why nodes leave --------------------------------------------------------------------------

    def stops(self, kind, identity):
        request = self.requests.get(identity)
        if request is None or request.is_over:
            return
        if self._must_end(request):
            self._before_crashes = None
        elif request.is_repair and self._is_current(request):
            self._check_repair(request)
        elif request.is_ready and self._surplus[kind] > 0 and self.now <= self.world.edited_at + 1:
            self.seen["node: leaves beyond a lowered parallel"] += 1
        elif request.is_ready and not self._is_current(request):
            self._check_update(request)
        elif request.is_ready:
            self._check_stay(request)
        elif request.began_at is not None or self.world.was_unusable(request):  # It has timed out.
            self._before_crashes = None
            self._count_failure(request)
        if request.made_at is not None:
            self._goes_down(request)

    def _check_repair(self, request):
        self._repairs[request.identity.node] = self.now
        # Round to the clock's microseconds, because a difference of floats may fall just short.
        ages = (round(self.now - at, 6) for at in self._repairs.values())
        young = [age for age in ages if age < REPAIR_PATIENCE_S]
        share = max(1, int(self.world.count * self.world.life.keys["repair_share"]))
        self.require(len(young) <= share, f"{request} is repaired beyond repair_share")

    def _check_update(self, request):
        self._updates.add(request.identity.node)
        limit = self.world.life.keys["max_unavailable"] or self.world.count
        self.require(len(self._updates) <= limit, f"{request} is stopped beyond max_unavailable")
        if self._is_listed(request):
            self.seen["node: is replaced in a rolling update"] += 1
        else:
            self.seen["node: leaves a removed entry"] += 1

    def _check_stay(self, request):
        self._before_crashes = None
        self.seen["node: leaves after its stay"] += 1
        rows = self.world.rows
        row = self._rows[request.row.kind]
        self.require(row.stay, f"{request} is stopped without a reason")
        self._check_other_nodes(request, rows[: rows.index(row)])
        later = [one.kind for one in rows[rows.index(row) :]]
        held = (one for one in self.working() if one.row.kind in later)
        arrival = max(self._arrivals[one.identity] for one in held)
        has_stayed = self.now - arrival + INSTANT >= (row.stay or 0)
        self.require(has_stayed, f"{request} leaves before its stay")
        earlier = [self.world.at[one.kind] for one in rows[: rows.index(row)]]
        has_hope = any(one.last_look is not Room.FULL for one in earlier)
        self.require(has_hope, f"{request} leaves although the earlier entries are full")

    def _check_other_nodes(self, request, earlier):
        """Allow a return beside one node that keeps failing, and nodes that it will pay for."""
        world = self.world
        down = world.wanted.nodes.keys() - {one.identity.node for one in self.working()}
        down -= {*[name for name in sorted(down) if self._keeps_failing(name)][:1]}
        if not down:
            return
        cheaper = (row for row in earlier if world.price(row) < world.price(request.row))
        frees_money = not all(map(world.can_afford, cheaper))
        starting = {one.identity.node for one in self.holding() if one.row.kind != QUEUE}
        is_allowed = frees_money and not down & starting
        self.require(is_allowed, f"{request} leaves while another node is down")
        self.seen["node: leaves to pay for a cheaper machine"] += 1

    def destroyed(self, identity):
        request = self.requests.get(identity)
        if request is None or request.is_over:
            return
        super().destroyed(identity)
        if request.made_at is not None and not request.is_repair:  # It has failed anew.
            self._repairs.pop(identity.node, None)
        kind = request.row.kind
        is_strike = self.world.was_unusable(request) and self._is_current(request)
        if is_strike and not self._must_end(request):
            # Only rentals in a row cause a pause, so end the node's shorter rows elsewhere.
            for (node, other), count in self._strikes.items():
                if node == identity.node and other != kind and count < STRIKES:
                    self._strikes[node, other] = 0
            self._strikes[identity.node, kind] += 1
            if self._strikes[identity.node, kind] >= STRIKES:
                self._paused_until[kind] = self.now + PAUSE_S - 60
                self.seen["entry: pauses after unusable rentals"] += 1
