"""The search itself: breadth first over places, each checked.

Only the places ahead are held as values. Of the others remain the canonical form, the parent, the
number of the move that led there, and the place to which a world without faults goes on.

What must hold. Of each step: no check of the driver or of the rig fails. Of each place: `check_world`,
and the executors remember no attempt for nothing. Of all places: a world without faults converges
from each (`ways`). What the driver keeps from cycle to cycle is held to a fresh reconciler after every
single step from every place, and so after every path.

What bounds it, and why nothing is lost:

- Of the results in the mailbox only those that a node waits for are kept: all others can only be
  refused, which is seen at once. News comes at any moment, also late and twice.
- Attempts need no bound: one that left nothing is the same as any other (`canonical`).
- Time goes from deadline to deadline, in small whole seconds. The simulation has other durations.
- Of an unknown session one news is kept, or a join and a closure (`moves`).
- Whatever a call fails with that made nothing is a refusal to its operation, so it is told as one.
- A call within an operation's second half is answered in the same moment.
- Faults, where they are counted, and `states_max`: what was not reached is said.
"""

import time
from array import array
from collections import deque
from itertools import islice

from msgspec import Struct

from cluster_reconciler.actors.testing.oracle import check_world
from cluster_reconciler.decider import ClusterState
from cluster_reconciler.messages import NodeStage
from tests.kits.decider.decider_words import T0
from tests.kits.driver.planning_counts import Compared, compared_by
from tests.proofs.search.canonical import canonical
from tests.proofs.search.moves import NEVER, is_home, moves
from tests.proofs.search.place import Place
from tests.proofs.search.rig import Rig

SAMPLES_MAX = 500
HOME = -1
UNKNOWN = -2


class Broken(AssertionError):
    def __init__(self, reason, path, *, way=False):
        super().__init__(reason)
        self.reason = reason
        self.path = path
        """The numbers of the moves from the empty cluster on; the last one breaks it."""
        self.way = way
        """A world without faults does not converge from where the path leads."""


class Found(Struct):
    states: int = 0
    transitions: int = 0
    depth: int = 0
    """Moves from the empty cluster to the farthest place."""
    left: int = 0
    """Places whose moves were not taken, because there were too many."""
    leftovers: int = 0
    """Places at which something of an attempt that is over still exists or runs."""
    ways_home: int = 0
    """Places from which a world without faults converges: all of them."""
    longest_way_home: int = 0
    kept_right: int = 0
    """Steps after which what the driver kept was right."""
    compared: Compared = Compared()
    fair: int = 0
    """Places from which the second node got its turn while each call of the first one hung."""


def start_of(setting):
    return setting.start or Place(
        (), 1, 0, T0, faults_left=setting.faults, kills_left=setting.kills
    )


class Search:
    """One search; `run` it once."""

    def __init__(self, setting, *, states_max):
        self.setting, self.states_max = setting, states_max
        self.rig, self.found = Rig(setting), Found()
        self.ahead = deque()
        """Places whose moves were not yet taken."""
        self.expanded = 0
        self.friendly = array("l")
        """By place: where a world without faults goes on, or HOME."""
        self.samples = []
        """Some places with their numbers, evenly spread."""
        self._sample_every = 1
        self._index = {}
        self._parent, self._number, self._depth = array("l"), array("H"), array("H")

    def run(self, progress=lambda _found, _seconds: None):
        """Every place, or at least `states_max` of them. Raises Broken."""
        begun, found = time.monotonic(), self.found
        start = start_of(self.setting)
        self._enter(start, HOME, 0, 0)
        self.ahead.append(start)
        while self.ahead and len(self._index) < self.states_max:
            place = self.ahead.popleft()
            if self.expanded % self._sample_every == 0:
                self.samples.append((self.expanded, place))
            if len(self.samples) > SAMPLES_MAX:
                self.samples = self.samples[::2]
                self._sample_every *= 2
            self.ahead.extend(self._expand(self.expanded, place))
            self.expanded += 1
            if self.expanded % 10_000 == 0 or not self.ahead:
                found.states, found.left = len(self._index), len(self.ahead)
                progress(found, time.monotonic() - begun)
        found.states, found.left, found.depth = len(self._index), len(self.ahead), self._depth[-1]
        found.kept_right = self.rig.kept_right
        found.compared = compared_by(self.rig.driver.planning)
        return found

    def number_of(self, place):
        """The place's number; None: it was not found."""
        return self._index.get(canonical(place, self.setting))

    def _enter(self, place, parent, number, depth):
        """The place's number, and whether it is new."""
        form = canonical(place, self.setting)
        known = self._index.get(form)
        if known is not None:
            return known, False
        at = self._index[form] = len(self._index)
        self._parent.append(parent)
        self._number.append(number)
        self._depth.append(depth)
        self.friendly.append(UNKNOWN)
        return at, True

    def _expand(self, at, place):
        number, best, leads, depth = 0, NEVER, UNKNOWN, self._depth[at] + 1
        if is_home(self.rig, place):
            best, leads = HOME, HOME
        try:
            for move in moves(self.rig, place):
                to, is_new = self._enter(move.to, at, number, depth)
                if is_new:
                    self._check(move.to)
                    yield move.to
                if move.friendly < best:
                    best, leads = move.friendly, to
                number += 1
        except AssertionError as error:
            raise Broken(str(error), (*self.path(at), number)) from error
        if leads == UNKNOWN:
            raise Broken("wedged: nothing happens any more", self.path(at), way=True)
        self.found.transitions += number
        self.friendly[at] = leads

    def _check(self, place):
        state = ClusterState(0, place.next_attempt, dict(place.nodes))
        live = {identity for identity, thing in place.things if thing.machines}
        if place.forgot:  # Of a task's place only its machine can be found.
            live -= {identity for identity, thing in place.things if thing.on}
        doubles = {identity for identity, thing in place.things if thing.doubled}
        check_world(state, self.setting.shapes[place.wanted], live, doubles)
        gone = NodeStage.DESTROYED
        going_on = {node.attempt for _, node in place.nodes if node.record.stage is not gone}
        over = [side for side in place.sides if side.identity.attempt not in going_on]
        kept = [side.identity for side in over if side.running is None]
        assert not kept, f"the executors remember attempts that are over: {kept}"
        self.found.leftovers += bool(over) or any(
            identity.attempt not in going_on for identity, _ in place.things
        )

    def path(self, at):
        """The numbers of the moves that lead to the place."""
        numbers = []
        while at > 0:
            numbers.append(self._number[at])
            at = self._parent[at]
        return tuple(reversed(numbers))


def nth_move(rig, place, number):
    return next(islice(moves(rig, place), number, None))
