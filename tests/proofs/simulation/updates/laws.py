"""Judges which version each replica gets, by what the simulated machines really run."""

from msgspec import Struct

from tests.proofs.simulation.lasting.laws import INSTANT, Laws
from tests.proofs.simulation.updates.schedule import Bug, Edition, Part, Style

DEFAULT_HEALTHY_S = 5
SEEN = (
    "law: a replica in a crash loop gets the next version at once",
    "law: a service that exceeds the budget says so",
    "law: a service that keeps failing says so",
    "law: an update that waits for money says so",
    "law: the last healthy replica restarts with its old version",
    "exception: a new attempt takes the last healthy replica",
    "exception: the user leaves no other replica",
    "run: is taken over",
    "inputs: are renewed on the same machine",
)
SEEN_IF_ADVERSE = (
    "law: an update that does not go on says why",
    "law: an update needs no more machines than it began with",
    "law: an update loses at most one wave of machines",
    "law: lost replicas do not keep their slots",
    "trial: fails by its check",
)


class Version(Struct, frozen=True):
    command: Edition
    code: Edition
    inputs: Edition
    variable: Edition

    @property
    def bug(self):
        return self.command.bug or self.code.bug or self.inputs.bug or self.variable.bug

    def __str__(self):
        return f"({', '.join(f'{part} {getattr(self, part).name}' for part in Part)})"


class Process(Struct, eq=False):
    """One start of a replica's command.  Its times are in seconds."""

    identity: object
    provider: object
    version: Version
    ready_at: float | None = None
    ended_at: float | None = None
    has_crashed: bool = False
    trial_time: object = None
    """The time after which a check is due, until that check has passed."""
    fails_since: float | None = None

    def __str__(self):
        return f"{self.node} with {self.version}"

    @property
    def node(self):
        return self.identity.node

    @property
    def runs(self):
        return self.ended_at is None

    @property
    def is_ready(self):
        return self.runs and self.ready_at is not None


class UpdateLaws(Laws):
    """A replica is *healthy* once a version without a bug has stayed ready on its machine for
    `min_healthy_time`.  With `restart_on = "same-machine"`, it remains so through a crash, unless
    an update arrives before it is ready again.
    """

    def __init__(self, world):
        super().__init__(world)
        self.processes = {}
        """The latest process of each node."""
        self.leaving = set()
        """The attempts that were evicted, or whose machines were lost."""
        self.drained = set()
        self._lasted = set()
        """The versions that have stayed ready for `min_healthy_time` somewhere."""
        self._tried = set()
        self._failed = set()
        self._healthy = set()
        """The attempts of the healthy replicas."""
        self._taken = {}
        """For each last healthy replica that is being updated, why it must not get some versions."""
        self._awaited = {}
        """The part that an update has changed, for each replica that was in a crash loop then."""

    def replicas(self):
        """Return the latest process of each wanted node."""
        wanted = self.world.wanted.nodes
        return [process for node, process in sorted(self.processes.items()) if node in wanted]

    def has_tried_latest(self):
        return self.world.latest in self._tried

    def _note_lasting(self):
        written = self.world.life.keys["min_healthy_time"]
        least = written.total_seconds() if written else DEFAULT_HEALTHY_S
        for process in self.processes.values():
            if process.version.bug is Bug.FAILS_LATER_CHECKS:
                continue
            if process.is_ready and self.now - process.ready_at + INSTANT >= least:
                self._lasted.add(process.version)
                if not process.version.bug:
                    self._healthy.add(process.identity)

    def _is_last_healthy(self, process):
        def serves(other):
            is_working = other.is_ready and other.version in self._lasted
            return is_working or other.identity in self._healthy

        others = (one for one in self.replicas() if one is not process)
        return process.identity in self._healthy and not any(map(serves, others))

    def _end(self, process):
        if process.runs:
            process.ended_at = self.now

    # -- what happens -----------------------------------------------------------------------------

    def updated(self, part):
        self._note_lasting()
        self._taken.clear()  # What a replica that is down gets now is the user's choice.
        for process in self.replicas():
            if process.is_ready:
                continue
            self._healthy.discard(process.identity)
            self._awaited.pop(process.node, None)
            is_changed = getattr(process.version, part) != getattr(self.world.latest, part)
            if process.version.bug and is_changed and not self.world.latest.bug:
                self._awaited[process.node] = part

    def crashed(self, process):
        self._note_lasting()
        self._failed.add(process.version)
        process.has_crashed = True
        self._end(process)
        if self.world.life.style is not Style.SAME_MACHINE:
            self._lose(process)

    def lost(self, identity):
        super().lost(identity)
        self._note_lasting()
        process = self.processes.get(identity.node)
        if process and process.identity == identity:
            self._end(process)
            self._lose(process)

    def _lose(self, process):
        if self._is_last_healthy(process) and self.world.latest in self._failed - self._lasted:
            self.seen["exception: a new attempt takes the last healthy replica"] += 1
        self._healthy.discard(process.identity)

    # -- what the reconciler does -----------------------------------------------------------------

    def stops(self, kind, identity):
        process = self.processes.get(identity.node)
        if process is None or process.identity != identity:
            return
        self._note_lasting()
        if identity in self.leaving | self.drained:
            self._lose(process)
        elif process.is_ready:
            self._take(process)
        self._end(process)

    def destroyed(self, identity):
        super().destroyed(identity)
        process = self.processes.get(identity.node)
        if process and process.identity == identity:
            self._take(process)

    def _take(self, process):
        """Note that the reconciler takes away the version of this replica."""
        wanted = self.world.wanted.nodes
        if process.node in wanted and self._is_last_healthy(process):
            limit = self.world.life.limit
            if len(wanted) > (limit or 1):
                # A version needs a trial even if it could start nowhere else.
                versions = {*self._tried, self.world.latest}
                on_trial = versions - self._lasted if process.is_ready else ()
                self._taken[process.node] = {
                    **dict.fromkeys(on_trial, "a version has yet to last for min_healthy_time"),
                    **dict.fromkeys(self._failed - self._lasted, "a version has only failed"),
                }
            else:
                self.seen["exception: the user leaves no other replica"] += 1
        self._healthy.discard(process.identity)

    def began(self, process):
        self._note_lasting()
        old = self.processes.get(process.node)
        if old and old.version != process.version:
            self._take(old)
        elif old and self._is_last_healthy(old) and process.version != self.world.latest:
            self.seen["law: the last healthy replica restarts with its old version"] += 1
        self.processes[process.node] = process
        if process.version.bug in (Bug.NEVER_READY, Bug.FAILS_LATER_CHECKS):
            self._failed.add(process.version)
        self._tried.add(process.version)
        flaw = self._taken.pop(process.node, {}).get(process.version)
        self.require(not flaw, f"{flaw}, but the last healthy replica gets it: {process}")
        if part := self._awaited.pop(process.node, None):
            is_fixed = getattr(process.version, part) == getattr(self.world.latest, part)
            self.require(is_fixed, f"the fix is delayed: {process.node} restarts without it")
            self.seen["law: a replica in a crash loop gets the next version at once"] += 1

    def at_rest(self):
        super().at_rest()
        wanted = self.world.wanted.nodes
        for node in self.processes.keys() - wanted.keys():
            self._taken.pop(node, None)
            self._awaited.pop(node, None)
            self._healthy.discard(self.processes.pop(node).identity)
        if not self.world.may_lack_machines:
            self.require(not self._awaited, f"the fix is delayed: {[*self._awaited]} stay down")
