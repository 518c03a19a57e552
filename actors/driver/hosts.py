"""Tracks the hosts that each group avoids, by the rules in `decider/lives/hosts.py`."""

from collections.abc import Collection, Iterator

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.reports.event_kinds import EventKind
from cluster_reconciler.actors.reports.hosts import why_avoided, why_leaving, why_waiting
from cluster_reconciler.decider import ClusterState, ExpandedShape, Life, ManagedNode
from cluster_reconciler.decider.lives.hosts import (
    Judge,
    Standing,
    is_judged,
    unused_host,
    without_failures_on,
)
from cluster_reconciler.decider.lives.results import is_current
from cluster_reconciler.decider.state import hardware_of, is_live
from cluster_reconciler.messages import LogicalNodeId, NodeAttemptId, NodeGroupId
from cluster_reconciler.messages.pools import is_pool, served_by


class _Avoided(Struct, frozen=True):
    standing: Standing
    since: NodeAttemptId
    """The id of the first attempt created after the group began to avoid the host.  Attempts from
    this id on are placed on the host only if no other host is possible.
    """
    text: str
    is_reported: bool


class FailingHosts:
    """Detects hosts on which a group's jobs keep failing, and steers the group's jobs to other
    hosts.

    It works incrementally.  It reconsiders whether to move a job only when the job changes, or when
    the verdict on the job's host does.
    """

    def __init__(self) -> None:
        self._desired: ExpandedShape | None = None
        self._judges: dict[NodeGroupId, Judge] = {}
        self._changed: set[NodeGroupId] = set()
        self._avoided: dict[NodeGroupId, dict[str, _Avoided]] = {}
        """The avoided hosts by group.  Inner dicts are replaced whole, as other threads read them.
        """

    def note(self, old: ManagedNode | None, new: ManagedNode, desired: ExpandedShape) -> None:
        """Update the per-host statistics if a job has just succeeded or failed.

        The driver must call this whenever a node changes, with the node's `old` and `new` states.
        """
        life, node_id, group = new.life, new.record.logical_node_id, new.record.group_id
        if life is None or not _counts(new, life, desired):
            return
        if (judge := self._judges.get(group)) is None:
            judge = self._judges[group] = Judge({})
        judge.note(node_id, _evidence(old) if old else Life(), _evidence(new))
        judge.due.add(node_id)
        self._changed.add(group)

    def judge(self, state: ClusterState, desired: ExpandedShape) -> Iterator[tuple[EventKind, str]]:
        """Update each group's list of hosts to avoid, based on where its jobs have failed.

        Yield (event kind, message) for each change that the user should hear about.  The driver
        must call this, and then `revisions`, before it plans each planning cycle.
        """
        if desired is not self._desired:
            if added := desired.added_since(self._desired):
                self._desired = desired
                for node in filter(None, map(state.nodes.get, added)):
                    self.note(None, node, desired)
            else:
                self._begin_anew(state, desired)
        for group in sorted(self._changed):
            judge, before, now = self._judges[group], self._avoided.get(group, {}), {}
            for host, standing in sorted(judge.standings().items()):
                entry, is_reported = before.get(host), judge.has_better(host)
                if entry is None or (entry.standing, entry.is_reported) != (standing, is_reported):
                    kind, text = why_avoided(host, group, standing, judge.witnesses(host))
                    since = state.next_attempt_id if entry is None else entry.since
                    entry = _Avoided(standing, since, text, is_reported)
                    if is_reported:  # Until some job has succeeded, the host may not be at fault.
                        yield kind, text
                now[host] = entry
            for host in (
                host for host, entry in before.items() if entry.is_reported and host not in now
            ):
                yield EventKind.PROGRESS, f"host {host} gets jobs of {group} again"
            self._avoided[group] = now

    def _begin_anew(self, state: ClusterState, desired: ExpandedShape) -> None:
        """Rebuild from scratch the statistics of which jobs succeeded and failed on which hosts.

        If the user has changed or restarted a job, its earlier results are left out.
        """
        self._avoided = {group: hosts for group, hosts in self._avoided.items() if hosts}
        lives: dict[NodeGroupId, dict[LogicalNodeId, Life]] = {name: {} for name in self._avoided}
        for node_id, node in state.nodes.items() if desired.lives else ():
            if node.life is not None and _counts(node, node.life, desired):
                lives.setdefault(node.record.group_id, {})[node_id] = _evidence(node)
        self._judges = {group: Judge(group_lives) for group, group_lives in lives.items()}
        self._desired, self._changed = desired, {*lives}

    def revisions(
        self, state: ClusterState, desired: ExpandedShape
    ) -> list[tuple[ManagedNode, str]]:
        """Return the jobs that must leave their host because it looks faulty.

        Each item is (updated node for the caller to store, explanation for the user).
        """
        moves: list[tuple[ManagedNode, str]] = []
        changed, self._changed = self._changed, set()
        for group in sorted(changed):
            judge, avoided = self._judges[group], self._avoided[group]
            due, judge.due = judge.due, set()
            if avoided and group in desired.pools:
                moves += _leaving(desired.members[desired.pools[group]], avoided, state)
            for node_id in sorted(due):
                node = state.nodes.get(node_id)
                if node is None or (life := node.life) is None or node_id not in desired.nodes:
                    continue
                host = unused_host(node, life)
                revised = judge.revised(
                    node, life, obeys_zero_retries=state.rules.obeys_zero_retries
                )
                if not revised and host in avoided and node.attempt < avoided[host].since:
                    revised = replace(life, leaves=True)
                if revised is not None:
                    moves.append((replace(node, life=revised), why_leaving(life, revised, host)))
        return moves

    def resumed(self, hosts: Collection[str], state: ClusterState) -> list[ManagedNode]:
        """Forget the job failures on these hosts, so that jobs may run there again.

        Return the new state of each affected node, for the caller to store.
        """
        groups = {group for host in hosts for group in self.groups_that_avoid(host)}
        self._desired = None
        return [
            replace(node, life=life)
            for node in state.nodes.values()
            if node.life is not None and node.record.group_id in groups
            if (life := without_failures_on(node, node.life, hosts)) != node.life
        ]

    def warnings(self, state: ClusterState) -> tuple[str, ...]:
        """Return status warnings about the hosts that groups or individual jobs avoid.

        Any thread may call this with a copy of the state.
        """
        waiting: dict[str, list[LogicalNodeId]] = {}
        for node_id, node in state.nodes.items() if self._judges else ():
            if node.life and node.life.setbacks and is_live(node) and not node.record.connection:
                for host in self.avoided_by(node, state).difference(
                    self._avoided.get(node.record.group_id, ())
                ):
                    waiting.setdefault(host, []).append(node_id)
        by_group = self._avoided.copy().values()
        avoided = (entry.text for hosts in by_group for entry in hosts.copy().values())
        return (*avoided, *(why_waiting(*item) for item in sorted(waiting.items())))

    def avoided_by(self, node: ManagedNode, state: ClusterState) -> frozenset[str]:
        """Return the hosts on which this node should not run.  Any thread may call this."""
        group = node.record.group_id
        judge = self._judges.get(group)
        suspected = judge.suspect_hosts(node.life) if judge and node.life else ()
        for_tasks = self._of_tasks(served_by(group), state) if is_pool(node.record.desired) else ()
        return frozenset((*self._avoided.get(group, ()), *for_tasks, *suspected))

    def _of_tasks(self, group: NodeGroupId, state: ClusterState) -> Iterator[str]:
        """Yield the hosts that the group's next tasks should avoid, because tasks have failed
        there.

        One failed task can be enough to list a host, while that task awaits its retry.
        """
        yield from self._avoided.get(group, ())
        if (judge := self._judges.get(group)) is not None:
            for task in filter(None, map(state.nodes.get, judge.failed_jobs())):
                if (life := task.life) and life.returned and not life.place and is_live(task):
                    yield from judge.suspect_hosts(life)

    def groups_that_avoid(self, host: str) -> list[NodeGroupId]:
        """Return the node groups for whose jobs this host is, or may be, faulty.

        This method is safe to call from any thread.
        """
        judges = self._judges.copy().items()
        return [
            g for g, judge in judges if host in self._avoided.get(g, ()) or judge.is_suspect(host)
        ]


def _evidence(node: ManagedNode) -> Life:
    """Return the node's record of successes and failures, as used to judge whether its host is
    faulty.

    Some nodes only set up a machine for other tasks to share.  For those, the record is adjusted so
    that the outcome of the setup counts like the outcome of a job.
    """
    life = node.life or Life()
    return replace(life, is_setup=False) if is_pool(node.record.desired) else life


def _leaving(
    pool: Collection[LogicalNodeId], avoided: dict[str, _Avoided], state: ClusterState
) -> Iterator[tuple[ManagedNode, str]]:
    """Find the nodes in `pool` that must give up their machine because jobs keep failing on its
    host.

    Yield (node marked as leaving, explanation for the user).  A task already running on such a
    machine may still finish.
    """
    for node in filter(None, map(state.nodes.get, pool)):
        life, host = node.life or Life(), hardware_of(node)
        # After a takeover, a busy machine has no endpoint, so use the stored host.
        host = host or life.host
        is_avoided = host in avoided and node.attempt < avoided[host].since
        if is_avoided and is_live(node) and not life.leaves:
            leaving = replace(life, leaves=True)
            yield replace(node, life=leaving), why_leaving(life, leaving, host)


def _counts(node: ManagedNode, life: Life, desired: ExpandedShape) -> bool:
    has_host = bool(life.host or life.setbacks or hardware_of(node))
    return has_host and is_judged(node) and is_current(node, desired)
