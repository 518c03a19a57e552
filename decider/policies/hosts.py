"""Tracks the hosts that each group avoids, by the rules in `lives/hosts.py`."""

from collections.abc import Collection, Iterator

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.decider.life import Life
from cluster_reconciler.decider.lives.hosts import (
    Judge,
    is_judged,
    unused_host,
    without_failures_on,
)
from cluster_reconciler.decider.lives.results import is_current
from cluster_reconciler.decider.notices import HostAvoided, HostCleared, HostLeft, PolicyNotice
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.revision import UNCHANGED, NodeRevision, Revision, Situation
from cluster_reconciler.decider.state import ClusterState, ManagedNode, hardware_of, is_live
from cluster_reconciler.messages import LogicalNodeId, NodeAttemptId, NodeGroupId
from cluster_reconciler.messages.pools import is_pool, served_by


class _Avoided(Struct, frozen=True, gc=False):
    """Records why and since when a group avoids a host."""

    verdict: HostAvoided
    since: NodeAttemptId
    """The id of the first attempt created after the group began to avoid the host.  Attempts from
    this id on are placed on the host only if no other host is possible.
    """
    is_reported: bool


class HostPolicy:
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
        """The avoided hosts by group.  An inner dict is never changed, only replaced."""

    def note(self, old: ManagedNode | None, new: ManagedNode, desired: ExpandedShape) -> None:
        """Update the per-host statistics if a job has just succeeded or failed."""
        life, node_id, group = new.life, new.record.logical_node_id, new.record.group_id
        if life is None or not _counts(new, life, desired):
            return
        if (judge := self._judges.get(group)) is None:
            judge = self._judges[group] = Judge({})
        judge.note(node_id, _evidence(old) if old else Life(), _evidence(new))
        judge.due.add(node_id)
        self._changed.add(group)

    def avoid_failing(self, situation: Situation) -> Revision:
        """Update the hosts that each group avoids, and move or refund the jobs that it concerns."""
        if situation.is_draining:
            return UNCHANGED  # Keep the verdicts, so that the final status names the bad hosts.
        if situation.desired is not self._desired:
            self._follow_shape(situation.state, situation.desired)
        if not self._changed:
            return UNCHANGED
        groups = sorted(self._changed)
        self._changed = set()
        notices = [notice for group in groups for notice in self._judge(group, situation.state)]
        leaving = [change for group in groups for change in self._leaving(group, situation)]
        return Revision(notices=notices, nodes=leaving)

    def _follow_shape(self, state: ClusterState, desired: ExpandedShape) -> None:
        added = desired.added_since(self._desired)
        if not added:
            self._begin_anew(state, desired)
            return
        self._desired = desired
        for node in filter(None, map(state.nodes.get, added)):
            self.note(None, node, desired)

    def _judge(self, group: NodeGroupId, state: ClusterState) -> list[PolicyNotice]:
        """Update the hosts that the group avoids, and return what the user should hear of that."""
        judge = self._judges[group]
        before = self._avoided.get(group, {})
        avoided = {}
        notices: list[PolicyNotice] = []
        for host, standing in sorted(judge.standings().items()):
            entry = before.get(host)
            is_reported = judge.has_better(host)  # Until then, the host may not be at fault.
            if entry and entry.verdict.standing is standing and entry.is_reported == is_reported:
                avoided[host] = entry
                continue
            verdict = HostAvoided(host, group, standing, frozenset(judge.witnesses(host)))
            since = state.next_attempt_id if entry is None else entry.since
            avoided[host] = _Avoided(verdict, since, is_reported)
            if is_reported:
                notices.append(verdict)
        for host, entry in before.items():
            if entry.is_reported and host not in avoided:
                notices.append(HostCleared(host, group))
        self._avoided[group] = avoided
        return notices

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

    def _leaving(self, group: NodeGroupId, situation: Situation) -> Iterator[NodeRevision]:
        """Yield the group's jobs and reused machines that must leave a host that looks faulty."""
        state = situation.state
        desired = situation.desired
        judge = self._judges[group]
        avoided = self._avoided[group]
        due = sorted(judge.due)
        judge.due = set()
        if avoided and group in desired.pools:
            yield from _leaving_machines(desired.machines_of(group), avoided, state)
        for node_id in due:
            node = state.nodes.get(node_id)
            if node is None or (life := node.life) is None or node_id not in desired.nodes:
                continue
            host = unused_host(node, life)
            revised = judge.revised(node, life, obeys_zero_retries=state.rules.obeys_zero_retries)
            if not revised and host in avoided and node.attempt < avoided[host].since:
                revised = replace(life, leaves=True)
            if revised is not None:
                yield NodeRevision(replace(node, life=revised), HostLeft(life, revised, host))

    def resume(self, situation: Situation, hosts: Collection[str]) -> Revision:
        """Forget the job failures on these hosts, so that jobs may run there again."""
        groups = {group for host in hosts for group in self.groups_that_avoid(host)}
        self._desired = None
        nodes = [
            NodeRevision(replace(node, life=life))
            for node in situation.state.nodes.values()
            if node.life is not None and node.record.group_id in groups
            if (life := without_failures_on(node, node.life, hosts)) != node.life
        ]
        return Revision(nodes=nodes, needs_cycle=True)

    # -- queries ----------------------------------------------------------------------------------
    # The driver's view asks these while the index may change, so they iterate only over copies.

    def verdicts(self) -> list[HostAvoided]:
        """Return the hosts that groups avoid, each with the reason."""
        by_group = dict(self._avoided).values()
        return [entry.verdict for hosts in by_group for entry in hosts.values()]

    def waiting_jobs(self, state: ClusterState) -> dict[str, list[LogicalNodeId]]:
        """Return the jobs whose next try waits for another host, by the host that they avoid."""
        waiting: dict[str, list[LogicalNodeId]] = {}
        for node_id, node in state.nodes.items() if self._judges else ():
            if node.life and node.life.setbacks and is_live(node) and not node.record.connection:
                avoided_by_all = self._avoided.get(node.record.group_id, ())
                for host in self.avoided_by(node, state).difference(avoided_by_all):
                    waiting.setdefault(host, []).append(node_id)
        return waiting

    def avoided_by(self, node: ManagedNode, state: ClusterState) -> frozenset[str]:
        """Return the hosts on which this node should not run."""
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
        """Return the node groups for whose jobs this host is, or may be, faulty."""
        judges = dict(self._judges).items()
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


def _leaving_machines(
    pool: Collection[LogicalNodeId], avoided: dict[str, _Avoided], state: ClusterState
) -> Iterator[NodeRevision]:
    """Yield the nodes in `pool` that give up their machine because jobs keep failing on its host.

    A task already running on such a machine may still finish.
    """
    for node in filter(None, map(state.nodes.get, pool)):
        life, host = node.life or Life(), hardware_of(node)
        # After a takeover, a busy machine has no endpoint, so use the stored host.
        host = host or life.host
        is_avoided = host in avoided and node.attempt < avoided[host].since
        if is_avoided and is_live(node) and not life.leaves:
            leaving = replace(life, leaves=True)
            yield NodeRevision(replace(node, life=leaving), HostLeft(life, leaving, host))


def _counts(node: ManagedNode, life: Life, desired: ExpandedShape) -> bool:
    has_host = bool(life.host or life.setbacks or hardware_of(node))
    return has_host and is_judged(node) and is_current(node, desired)
