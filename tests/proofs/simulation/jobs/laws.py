"""The laws of jobs and pools, judged by what really happens on the machines.

They also read what the user has asked for and was told, and the state files that were written. Of
the driver's plans they take only the moment at which a life or an attempt was decided: a change
cannot affect what is under way already.
"""

from collections import Counter

from msgspec import Struct

from cluster_reconciler import messages as msg
from cluster_reconciler.decider import Insert, JobResult, Restart
from cluster_reconciler.decider.plan import Conclude, NextLife
from cluster_reconciler.executors.providers.digest import digest_of
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.spec_changes import SpecChange, classify_spec_change

NAMED_AS_LOST = "its outputs were not fetched"
_GOES_ON = (SpecChange.NONE, SpecChange.IN_PLACE)


class Success(Struct):
    """A job's command has exited with 0."""

    life: object
    requirement: int
    """Which of the user's wishes for the node it fulfils."""
    is_stored: bool = False


class Laws:
    """A breach is noted and not raised, because an executor would take it for a provider's error."""

    def __init__(self, world, shape):
        self._world = world
        self.broken = []
        self.seen = Counter()
        """How often each law had something to judge, and each excuse was used."""
        self._specs, self._groups = {}, {}
        self._wishes = Counter()
        """By node: how often the user has asked for a new run of it."""
        self._decided = {}
        """By attempt and number of a life: the wish that it was started for."""
        self._successes, self._has_succeeded = {}, set()
        self._unreadable = set()
        """Machines that have vanished, or whose stop has met a fault."""
        self._owing = set()
        self._strangers = set()
        """Machines of which a lost or old state file hides the spec, the command or the end."""
        self._unnumbered = set()
        """Machines that were stopped before they could tell which life the lost file had."""
        self.lost_places = set()
        """Those whose spec a lost or old file hides.  Only their machines can be found."""
        self._places = {}
        """By attempt: the `parallel` under which it began."""
        self.found_off = {}
        """By machine that was found stopped with a result: when it was first asked for one."""
        self.wants(shape)

    # -- the user ---------------------------------------------------------------------------------

    def wants(self, shape):
        specs, groups = shape.expand(), {group.group_id: group for group in shape.with_pools()}
        changed = {group_of(node) for node in specs.keys() - self._specs.keys()}
        linked = {
            n for n, old in self._groups.items() if n in groups and groups[n].after != old.after
        }
        for node, old in self._specs.items():
            new = specs.get(node)
            stays = new is not None and classify_spec_change(old, new) in _GOES_ON
            if stays and _is_gang(new.boot):
                stays = groups[new.group_id].count == self._groups[new.group_id].count
            self._wishes[node] += not stays
            changed |= {new.group_id} if new is not None and not stays else set()
        self._specs, self._groups = specs, groups
        self._overtake(changed, linked)

    def _overtake(self, changed, linked=()):
        """New work for these groups is a wish for the jobs after them too, and so is a new link."""
        for name, group in self._groups.items():  # Each comes after those that it names.
            if name in linked or changed & {*group.after}:
                changed = changed | {name}
                self._wishes.update(node for node in self._specs if group_of(node) == name)

    def ordered(self, order, done):
        """`done`: the nodes that are shown as succeeded. Only `restart` concerns them too."""
        for name in order.names if order.verb in ("restart", "rerun", "update", "start") else ():
            group = name if name in self._groups else group_of(name)
            members = {node for node, spec in self._specs.items() if spec.group_id == group}
            if name != group and not (members and _is_gang(self._groups[group].boot)):
                members &= {name}
            elif members and _is_gang(self._groups[group].boot) and members - done:
                done = set()
            members = members if order.verb == "restart" else members - done
            self._wishes.update(members if order.verb != "start" else ())
            self._overtake({group} if members else set())

    def planned(self, plan):
        for action in plan.actions:
            if type(action) is NextLife:
                self._decided[action.expected_attempt, action.number] = self._wishes[action.node]
            elif type(action) is Conclude and action.result is JobResult.SUCCEEDED:
                self._check_is_real(action.node)
            elif type(action) is Insert or type(action) is Restart:
                attempt = action.attempt if type(action) is Insert else action.new_attempt
                self._places[attempt] = self._groups[action.desired.group_id].parallel

    # -- the state file ---------------------------------------------------------------------------

    def written(self, stored):
        for entry in (*stored.attempts, *stored.resting):
            success = self._successes.get(entry.node)
            if success and entry.life and entry.attempt == success.life.identity.attempt:
                success.is_stored |= entry.life.has_succeeded

    def forgotten(self, stored):
        """The next process gets this old file, or none. The machines are all the evidence left."""
        entries = {e.attempt: e for e in (*stored.attempts, *stored.resting)} if stored else {}
        leases = self._world.provider.world.leases
        digests = {one.task: one.digest for one in self._world.provider.turns.values()}
        for lease in leases:
            identity, spec = lease.identity, self._specs.get(lease.identity.node)
            fits = spec and digest_of(spec) == digests.get(identity, digest_of(lease.spec))
            if not fits and identity.attempt not in entries:
                self._strangers.add(identity)
        for lease in (lease for lease in leases if lease.machine):
            if self._strangers & {lease.identity, self._world.machine(lease.machine)}:
                self.lost_places.add(lease.identity)
        self._strangers |= self.lost_places
        for entry in entries.values():
            identity = msg.AttemptIdentity(stored.shape.run_id, entry.node, entry.attempt)
            latest = self._world.provider.lives._latest.get(identity)
            is_quiet = entry.life is not None and not entry.life.may_run
            is_behind = latest is not None and is_quiet and entry.life.number < latest.number
            if is_behind or (entry.lease is None and identity not in self._world.live):
                self._strangers.add(identity)
        running = {life.identity: life for life in self._world.provider.lives.running}
        latest = {node: success.life for node, success in self._successes.items()}
        latest |= {identity.node: life for identity, life in running.items()}
        live = self._world.live
        for node in self._specs:
            life = latest.get(node)
            if life is not None and _has_success(entries.get(life.identity.attempt), life):
                continue
            is_only = life is not None and [i for i in live if i.node == node] == [life.identity]
            if stored is not None or not is_only or life.identity in self.lost_places:
                self._wishes[node] += 1
            elif node in self._successes:
                self._successes[node].is_stored = False

    # -- the machines -----------------------------------------------------------------------------

    def created(self, identity, spec):
        self._owing.discard(identity)
        if spec.boot.lifecycle is None:
            return
        held = [
            lease.identity
            for lease in self._world.provider.world.leases
            if lease.spec.group_id == spec.group_id and lease.spec.boot.lifecycle is not None
            if lease.machine is None
            if lease.identity == identity or not self._may_lack_slot(lease.identity)
        ]
        limit = self._places.get(max(one.attempt for one in held))
        if limit is not None:
            self.seen["law: parallel"] += 1
            if len(held) > limit and not self._excused(len(set(held) - self._strangers) <= limit):
                self.broken.append(f"parallel is {limit}, and machines have {_named(held)}")

    def _may_lack_slot(self, identity):
        since = self.found_off.get(identity)
        return since is not None and (self._world.now - since).total_seconds() >= 120

    def began(self, life):
        identity, boot = life.identity, life.session.boot
        if boot.lifecycle.reuse:
            self._check_is_alone(life)
        if life.session.life.is_setup:
            return
        if boot.lifecycle.outputs:
            self._owing.add(identity)
        if _is_gang(boot):
            self._check_epoch(life)
        if success := self._successes.get(identity.node):
            self._check_repeat(life, success)

    def enters(self, task, others):
        self.seen["law: a turn"] += 1
        if others:
            self.broken.append(f"two tasks share a folder: {_named([task, *others])}")

    def goes_along(self, task, machine):
        """Its machine is destroyed while it has its place. If no file names the task, the loss of
        its outputs is told of the machine."""
        self.seen["law: a machine goes with a place"] += 1
        self.destroyed(task, machine if task in self.lost_places else task)

    def ended(self, life):
        session = life.session
        if life.end.is_success and session.boot.lifecycle.is_job and not session.life.is_setup:
            self.seen["law: a success"] += 1
            self._has_succeeded.add(life.identity.node)
            self._successes[life.identity.node] = Success(life, self._wish_of(life))

    def fetched(self, identity):
        self._owing.discard(identity)

    def vanished(self, identity):
        self._unreadable.add(identity)

    def stop_failed(self, identity):
        self._unreadable.add(identity)

    def stopped_unnumbered(self, identity):
        self._unnumbered.add(identity)

    def destroyed(self, identity, named=None):
        self.seen["law: a destroy"] += 1
        if identity not in self._owing or self._excused(identity in self._strangers):
            return
        attempt = (named or identity).attempt
        told = (event for event in self._world.cluster.events if event.attempt == attempt)
        if not any(NAMED_AS_LOST in event.text for event in told):
            self.broken.append(f"{_named([identity])} goes with outputs that nobody has missed")

    # -- judging ----------------------------------------------------------------------------------

    def _wish_of(self, life):
        return self._decided[life.identity.attempt, life.number]

    def _check_is_real(self, node):
        if node not in self._has_succeeded:
            self.broken.append(f"{node} is said to have succeeded, and its command never has")

    def _check_is_alone(self, life):
        provider, identity = self._world.provider, life.identity
        if life.session.life.is_setup:
            others, what = provider.users_of(identity), "runs its setup in the folder of"
        else:
            places = (one.identity for one in provider.world.leases if one.machine)
            others, what = [one for one in places if one.node == identity.node], "runs again beside"
        others = set(others) - {identity}
        if others and not self._excused(others <= self._strangers):
            self.broken.append(f"{_named([identity])} {what} {_named(others)}")

    def _check_repeat(self, life, success):
        node, whole = life.identity.node, [success]
        if not success.requirement == self._wish_of(life) == self._wishes[node]:
            return
        if _is_gang(success.life.session.boot):
            size = int(success.life.session.life.variables["WORLD_SIZE"])
            whole = [self._successes.get(f"{group_of(node)}-{rank}") for rank in range(size)]
            if not all(one and self._is_of_epoch(one, success) for one in whole):
                return
        live = self._world.live
        unknown = {one.life.identity for one in whole if not one.is_stored}
        if unknown & (self._unreadable - live):
            self.seen["excuse: a success went with its machine before it could be stored"] += 1
            del self._successes[node]
        elif unknown & self._unnumbered:
            self.seen["excuse: without the file, a stop cannot tell whose success it finds"] += 1
            del self._successes[node]
        else:
            first = f"life {success.life.number} of attempt {success.life.identity.attempt}"
            self.broken.append(f"{_named([life.identity])} repeats the success of {first}")

    def _is_of_epoch(self, one, other):
        is_wanted = one.requirement == self._wishes[one.life.identity.node]
        return is_wanted and one.life.number == other.life.number

    def _check_epoch(self, life):
        self.seen["law: an epoch"] += 1
        for other in self._world.provider.lives.running:
            node, session = other.identity.node, other.session
            is_member = group_of(node) == group_of(life.identity.node) and _is_gang(session.boot)
            differs = other.number != life.number or node == life.identity.node
            clashes = other is not life and is_member and differs and not session.life.is_setup
            if clashes and not self._excused(other.identity in self._strangers):
                both = f"{_named([life.identity])} begins {life.number}"
                runs = f"{_named([other.identity])} runs {other.number}"
                self.broken.append(f"two epochs at once: {both}, and {runs}")

    def _excused(self, by_a_stranger):
        if by_a_stranger:
            self.seen["excuse: a lost or old file hides what a machine is or runs"] += 1
        return by_a_stranger


def _has_success(entry, life):
    """Whether the file has the success of this life. A gang needs those of all its members."""
    if entry is None or entry.life is None or _is_gang(life.session.boot):
        return False
    return entry.life.has_succeeded and entry.life.number == life.number


def _is_gang(boot: msg.BootSpec):
    return boot.lifecycle is not None and boot.lifecycle.together


def _named(identities):
    return ", ".join(f"{one.node} (attempt {one.attempt})" for one in identities)
