"""The results of a run's jobs.  A drain forgets them, so they are taken and stored before it."""

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from cluster_reconciler.actors.control.folder import RunFolder
from cluster_reconciler.actors.control.jobs import jobs_of
from cluster_reconciler.actors.control.reports import NodeView, RunStatus
from cluster_reconciler.actors.driver.events import ClusterEvent, EventKind, cause_of
from cluster_reconciler.actors.driver.life_events import lost_outputs
from cluster_reconciler.actors.store.file import RunStore, StoreRefused
from cluster_reconciler.decider import JobResult, Life
from cluster_reconciler.messages import ClusterShape, LogicalNodeId, NotFetched
from cluster_reconciler.messages.lifecycle import folder_name

_RESULTS = {EventKind.SUCCEEDED: "succeeded", EventKind.GIVEN_UP: "failed"}


def has_jobs(shape: ClusterShape) -> bool:
    """Whether a node of it is meant to end."""
    return any(g.count and g.boot.lifecycle and g.boot.lifecycle.is_job for g in shape.groups)


def has_results(shape: ClusterShape) -> bool:
    """Whether its end has more to report than that the machines are gone."""
    lifecycles = (group.boot.lifecycle for group in shape.groups)
    return any(one.is_job or one.outputs for one in lifecycles if one)


def at_the_end(status: RunStatus, lives: Mapping[LogicalNodeId, Life]) -> RunStatus:
    """The status as a drain begins.  A job whose outputs may still be on its machine has a `result`
    and the state `finishing`.  What else has no result is `stopped`."""
    gangs = {group.group for group in status.groups if group.together}

    def ended(node: NodeView) -> NodeView:
        life = lives.get(LogicalNodeId(node.node))
        if node.result:
            return replace(node, state=node.result)
        node = replace(node, state="stopped", waits_for=None, until=None)
        if life is None or not node.is_job:
            return node
        if life.outcome is JobResult.FAILED:
            lost = lost_outputs(life.fetch.reason) if type(life.fetch) is NotFetched else None
            node = replace(node, result="failed", error=lost or cause_of(life.verdict))
        elif life.result or (life.has_succeeded and node.group not in gangs):
            node = replace(node, result="succeeded", error=None)
        if node.result and life.end is not None:
            ran = life.end.ran.total_seconds() if life.end.ran else node.duration
            node = replace(node, state="finishing", exit_code=life.end.exit_code, duration=ran)
        return node

    return replace(status, nodes=tuple(map(ended, status.nodes)), converged=False)


def stored_results(folder: RunFolder) -> RunStatus | None:
    """For a run whose reconciler was killed.  The store may know more than the last status."""
    found, status = folder.results(), folder.last_status()
    if not jobs_of(status) and not any(group.outputs_to for group in status.groups):
        return None
    try:
        stored = RunStore(folder.store).read()
    except StoreRefused:
        stored = None
    if stored is None or stored.draining or not stored.shape.groups:
        return found or at_the_end(status, {})
    lives = {one.node: one.life for one in (*stored.resting, *stored.attempts) if one.life}
    resting = {one.node for one in stored.resting if one.life and one.life.result}
    nodes = (
        node if node.result == "skipped" or node.node in resting else replace(node, result=None)
        for node in status.nodes
    )
    return at_the_end(replace(status, nodes=tuple(nodes)), lives)


class Outcome:
    """Completes the results with what happens during the drain.  One thread may call `hear` while
    another uses the rest."""

    def __init__(self) -> None:
        self.status: RunStatus | None = None
        """None: no drain has begun, or the run has neither jobs nor outputs."""
        self.listens = False
        self._ends: dict[str, ClusterEvent] = {}
        self._fetched: set[str] = set()
        self._lost: dict[str, str] = {}
        self._resting: set[str] = set()

    def begin(self, status: RunStatus | None) -> None:
        """These are the results as far as they are known."""
        self.status, self.listens = status, True
        self._resting = {n.node for n in status.nodes if n.state == n.result} if status else set()

    def is_noise(self, event: ClusterEvent) -> bool:
        """The drain removes each job that has its result, which would read as if it was stopped."""
        return event.kind is EventKind.REAPED and event.node in self._resting

    def hear(self, event: ClusterEvent) -> None:
        """Any event of the cluster."""
        if not self.listens or event.node is None:
            return
        if event.kind in _RESULTS:
            self._ends[event.node] = event
        elif event.kind is EventKind.FETCHED:
            self._fetched.add(event.node)
        elif event.kind is EventKind.WARNING and event.text.startswith(lost_outputs("")):
            self._lost[event.node] = event.text

    def settle(self, left: Collection[str]) -> None:
        """The drain is over, and has left the machines of these nodes."""
        if (status := self.status) is None:
            return
        places = {group.group: group.outputs_to for group in status.groups}

        def settled(node: NodeView) -> NodeView:
            if node.node in self._fetched and (place := places.get(node.group)):
                node = replace(node, outputs=f"{place}/{folder_name(node.node)}")
            if not node.result and (end := self._ends.get(node.node)):
                error = end.text.partition(": ")[2] or None
                node = replace(node, state="finishing", result=_RESULTS[end.kind], error=error)
                node = replace(node, exit_code=end.exit_code)
            if node.result == "succeeded" and node.node in self._lost:
                node = replace(node, result="failed", error=self._lost[node.node])
            is_owed = node.node in left and places.get(node.group) and not node.outputs
            return replace(node, state=node.result) if node.result and not is_owed else node

        lost = (f"{node}: {text}" for node, text in self._lost.items())
        self.status = replace(
            status, nodes=tuple(map(settled, status.nodes)), unfetched=(*status.unfetched, *lost)
        )
