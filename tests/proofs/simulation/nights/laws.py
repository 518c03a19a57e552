"""The laws of a night, beside those of jobs.

- With "finish", no result is destroyed unfetched, unless the user or the provider does it.
- A checkpoint that is put back is whole, is of that node or its gang, and is not older than one
  that was reported as saved, unless a try that began with that one has exited with an error.
- A try that has failed without a new copy is never free.  Nor is one that loses its work at a
  wall time.
- Looking changes nothing: if a look has made no copy, a job continues from its whole fetched
  checkpoints, as an unwatched one does.
"""

from collections import defaultdict

from cluster_reconciler import messages as msg
from cluster_reconciler.decider import Insert, JobResult, Restart
from cluster_reconciler.decider.plan import Conclude
from cluster_reconciler.messages.addresses import group_of
from tests.proofs.simulation.jobs.laws import Laws, _is_gang, _named

SEEN = (
    "law: a result that waits", "law: a checkpoint put back", "law: a gang's checkpoints",
    "law: a try after a failure", "law: a free try", "machine: stops itself",
    "machine: destroys itself", "machine: is started again", "machine: is given up",
    "copy: is pruned", "copy: late", "copy: repeated", "save: is cut short",
    "save: only looks whole", "law: an older copy after a failure",
    "law: a look without a copy", "law: a wall time in vain",
    "answer: finishes", "answer: waits", "answer: stopped",
)  # fmt: skip
"""What many nights must have met."""


class NightLaws(Laws):
    def __init__(self, world, shape):
        self._saved = {}
        """By node: the version of its newest copy that was reported."""
        self._whole = {}
        """The same for its fetches."""
        self._saved_by_file = {}
        """The same, at the time of each state file."""
        self._brought_by_file = {}
        """`_brought` at that time."""
        self.copied_from = set()
        """The machines of which a copy was made."""
        self._only_looked_at = set()
        """The whole versions that were fetched in doubt from a machine without a copy."""
        self._rejected = set()
        """The versions with which a try began that then exited with an error."""
        self._dropped = set()
        """Nodes that have been out of the shape, and so may begin from scratch."""
        self._brought, self._exited = set(), set()
        """Machines that were fetched from, and those whose last command had not been killed."""
        self._forgotten = set()
        """The folders from before the latest takeover with a lost or old state file."""
        self._ahead = set()
        """Machines that have run more than an old state file says.  Only they can tell."""
        self._abandoned, self._unanswered = set(), set()
        self._failed, self._copied, self._left_alone = (defaultdict(set) for _ in range(3))
        """By job or gang: the numbers of its lives with a failure, a copy, and an orphan."""
        self._is_disturbed = False
        """A change, an order or a forgetful takeover may have renewed tries."""
        super().__init__(world, shape)

    # -- the user and the state file --------------------------------------------------------------

    def wants(self, shape):
        before = self._specs
        super().wants(shape)
        self._is_disturbed |= bool(before) and before != self._specs
        self._dropped |= {n for n in before if not _has_checkpoints(self._specs.get(n))}

    def ordered(self, order, done):
        super().ordered(order, done)
        self._is_disturbed = True

    def abandoned(self, identity):
        self._abandoned.add(identity)

    def planned(self, plan):
        super().planned(plan)
        for action in plan.actions:
            is_done = type(action) is Conclude and action.result is JobResult.SUCCEEDED
            if is_done or (type(action) in (Insert, Restart) and action.node in self._dropped):
                self._saved.pop(action.node, None)
                if not is_done and _has_checkpoints(action.desired):
                    self._dropped.discard(action.node)

    def shown(self, identity, life):
        """What the status says of a node."""
        if type(life.fetch) is msg.NotFetched:
            self._unanswered.add(identity)
        name = life.saved_to
        if is_only_looked_at := self._is_only_looked_at(identity, life):
            name = life.fetched_to
        folder = self._world.disks.home.get(name)
        is_new = name not in self._forgotten
        if folder and folder.maker == identity and life.result is None and is_new:
            version = folder.files[identity.node].version
            self._saved[identity.node] = max(version, self._saved.get(identity.node, 0))
            if is_only_looked_at:
                self._only_looked_at.add(version)
                self._whole[identity.node] = version

    def _is_only_looked_at(self, identity, life):
        """A gang cannot go back after a failure, so it prefers even a copy of an earlier machine."""
        is_doubted = type(life.fetch) is msg.Fetched and life.fetch.may_be_whole is True
        if not is_doubted or identity in self.copied_from:
            return False
        lifecycle = self._world.provider.lives._latest[identity].session.boot.lifecycle
        return lifecycle.is_job and not lifecycle.together

    def written(self, stored):
        super().written(stored)
        self._saved_by_file[id(stored)] = dict(self._saved)
        self._brought_by_file[id(stored)] = set(self._brought)

    def killed(self, stored):
        """A report that came after the last write is lost with its process."""
        known = self._saved_by_file.get(id(stored), {})
        self._saved = {node: version for node, version in known.items() if node in self._saved}

    def forgotten(self, stored):
        super().forgotten(stored)
        self._saved, self._is_disturbed = {}, True
        self._forgotten = {*self._world.disks.home}
        self._unanswered |= self._brought - self._brought_by_file.get(id(stored), set())
        for entry in stored.attempts if stored else ():
            identity = msg.AttemptIdentity(stored.shape.run_id, entry.node, entry.attempt)
            latest = self._world.provider.lives._latest.get(identity)
            if latest and entry.life and entry.life.number < latest.number:
                self._ahead.add(identity)

    # -- results ----------------------------------------------------------------------------------

    def stop_failed(self, identity):
        if identity not in self._world.provider.machines or not self._keeps_disk(identity):
            super().stop_failed(identity)
        else:
            self.stop_unanswered(identity)

    def given_up(self, identity):
        self.seen["machine: is given up"] += 1
        self._unreadable.add(identity)

    def timed_out(self, identity):
        self.seen["machine: destroys itself"] += 1
        self._check_result(identity)

    def stop_unanswered(self, identity):
        if identity in self._ahead:
            self._strangers.add(identity)

    def destroyed(self, identity):
        self._check_result(identity)
        super().destroyed(identity)

    def _keeps_disk(self, identity):
        return self._world.provider.machines[identity].keeps_disk

    def _check_result(self, identity):
        life = self._world.provider.lives._latest.get(identity)
        if not (self._world.life.finishes and life and life.session.boot.lifecycle.is_job):
            return
        if life.session.life.is_setup or life.end is None or not life.end.is_success:
            return
        self.seen["law: a result that waits"] += 1
        if identity in self._abandoned:
            self.seen["excuse: the user has abandoned the outputs"] += 1
            self._unreadable.add(identity)
        elif identity in self._owing and not self._excused(identity in self._strangers):
            self.broken.append(f"{_named([identity])} is destroyed with its result")

    # -- checkpoints ------------------------------------------------------------------------------

    def brought(self, life, files, *, is_cut):
        """A fetch has filled the node's folder."""
        if life.identity in self._brought:
            self._unanswered.add(life.identity)
        self._brought.add(life.identity)
        if life.end and life.end.exit_code in range(129):
            self._exited.add(life.identity)
        if not is_cut:
            self.copied(life)
            self._whole[life.identity.node] = files[life.identity.node].version

    def failed_with(self, version):
        self._rejected.add(version)

    def put_back(self, life, folders, files):
        node, lifecycle = life.identity.node, life.session.boot.lifecycle
        gang = {one for one in self._specs if group_of(one) == group_of(node)}
        who = _named([life.identity])
        self.seen["law: a checkpoint put back"] += bool(files)
        self.seen["law: a gang's checkpoints"] += bool(files.keys() - {node})
        for name, folder in folders.items():
            maker = folder.maker.node if folder else node
            if maker != node and not (lifecycle.together and group_of(maker) == group_of(node)):
                self.broken.append(f"{who} gets the checkpoints of another node in {name}")
        if not self._is_wanted(life):
            return
        for writer in (gang if lifecycle.shares_checkpoints else {node}) - self._dropped:
            file, least = files.get(writer), self._saved.get(writer, 0)
            self.seen["law: a look without a copy"] += least in self._only_looked_at
            if file and file.version < least and least in self._rejected and not lifecycle.together:
                self.seen["law: an older copy after a failure"] += 1
            elif (file.version if file else 0) < least:
                what = f"{file.version if file else 'nothing'} of {writer} from {[*folders]}"
                why = ", only because it was looked at" * (least in self._only_looked_at)
                self.broken.append(f"{who} gets an older checkpoint than {least}: {what}{why}")
            elif file and file.torn_on in self._unanswered | self._unreadable - self._world.live:
                self.seen["excuse: a cut fetch came, and its answer did not"] += 1
            elif file and file.torn_on in self._exited and not self._has_copy(writer):
                self.seen["excuse: after an exit, a cut fetch replaces a whole fetch"] += 1
            elif file and file.torn_on and not self._excused(file.torn_on in self._strangers):
                self.broken.append(f"{who} gets a torn checkpoint of {writer} from {[*folders]}")

    def _has_copy(self, node):
        """Whether no whole fetch has come since its newest copy."""
        return self._whole.get(node, 0) < self._saved.get(node, 0)

    def _is_wanted(self, life):
        """A start that was under way at a change gets what was decided before it."""
        return self._wish_of(life) == self._wishes[life.identity.node]

    # -- tries ------------------------------------------------------------------------------------

    def copied(self, life):
        self._copied[_unit(life)].add(life.number)

    def was_in_vain(self, life):
        """A wall time has torn its last save, so it is a failure unless there is a copy."""
        self.seen["law: a wall time in vain"] += 1
        self._failed[_unit(life)].add(life.number)

    def vanished(self, identity):
        super().vanished(identity)
        life = self._world.provider.lives._latest.get(identity)
        if life and life.end is None and not life.session.life.is_setup:
            self._failed[_unit(life)].add(life.number)

    def ended(self, life):
        super().ended(life)
        if life.end.cause is msg.EndCause.ORPHANED:
            self._left_alone[_unit(life)].add(life.number)
        elif not (life.end.is_success or life.end.cause is msg.EndCause.STOPPED):
            self._failed[_unit(life)].add(life.number if not life.session.life.is_setup else 0)

    def began(self, life):
        super().began(life)
        boot, unit = life.session.boot, _unit(life)
        if (
            self._is_disturbed
            or boot.env
            or life.session.life.is_setup
            or not boot.lifecycle.is_job
        ):
            return
        failed = self._failed[unit] - self._left_alone[unit] - {0, life.number}
        self.seen["law: a try after a failure"] += bool(failed)
        self.seen["law: a free try"] += len(failed) >= boot.lifecycle.tries
        if len(counted := failed - self._copied[unit]) >= boot.lifecycle.tries:
            why = f"lives {sorted(counted)} have failed without a copy"
            self.broken.append(f"{_named([life.identity])} gets a try too many: {why}")


def _has_checkpoints(spec):
    return spec is not None and bool(spec.boot.lifecycle and spec.boot.lifecycle.checkpoints)


def _unit(life):
    return group_of(life.identity.node) if _is_gang(life.session.boot) else life.identity.node
