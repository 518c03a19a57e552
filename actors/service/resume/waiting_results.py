"""Reads from a shared disk the results of jobs that ended while no reconciler ran.  It writes
nothing.
"""

from collections.abc import Iterator
from contextlib import closing

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.reports.reasons import cause_of
from cluster_reconciler.actors.service.resume import run_identity
from cluster_reconciler.actors.service.resume.earlier_run import stored_in
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages import AttemptIdentity, LifeEnd
from cluster_reconciler.messages.pools import is_pooled


def with_waiting_results(folder: RunFolder, status: RunStatus) -> RunStatus:
    """Return `status` updated with the jobs that ended while no reconciler was running.

    Such jobs write how they ended to a shared file system, from which this reads their state, exit
    code and duration.  The `result` field is left unset, because the outputs have not been fetched
    yet.
    """
    try:
        ends = dict(_ends(folder))
    except ProviderError as error:
        warning = f"the results on the shared disk cannot be read: {error}"
        return replace(status, warnings=(*status.warnings, warning))
    nodes = tuple(
        _with_end(node, ends[node.node]) if node.node in ends else node for node in status.nodes
    )
    good = [node.node for node in nodes if node.node in ends and ends[node.node].is_success]
    bad = [node.node for node in nodes if node.node in ends and not ends[node.node].is_success]
    outcomes = (
        f"{word}: {some(names)}" for word, names in (("succeeded", good), ("failed", bad)) if names
    )
    news = [f"results that wait on the shared disk, {text}" for text in outcomes]
    return replace(status, nodes=nodes, warnings=(*status.warnings, *news))


def _ends(folder: RunFolder) -> Iterator[tuple[str, LifeEnd]]:
    record = folder.record()
    stored = stored_in(folder)
    if record is None or stored is None or (loaded := run_identity.as_started(record)) is None:
        return
    for name in loaded.providers:
        lives = {}
        for entry in stored.attempts:
            if not (
                entry.lease and entry.lease.metadata.is_free and entry.life and entry.life.runs
            ):
                continue
            spec = stored.spec_of(entry)
            if spec.provider != name or is_pooled(spec):
                continue
            if spec.boot.lifecycle and spec.boot.lifecycle.is_job and not entry.life.is_setup:
                identity = AttemptIdentity(stored.shape.run_id, entry.node, entry.attempt)
                lives[identity] = entry.lease, entry.life.number
        if not lives:
            continue
        with closing(loaded.make_provider(name)) as provider:
            if (reader := Capabilities.of(provider).ends) is not None:
                ends = reader.read_ends({identity: lease for identity, (lease, _) in lives.items()})
                yield from ((n.node, end) for n, end in ends.items() if end.life == lives[n][1])


def _with_end(node: NodeView, end: LifeEnd) -> NodeView:
    return replace(
        node,
        state="finishing" if end.is_success else "failed",
        error=None if end.is_success else cause_of(end.reason),
        exit_code=end.exit_code,
        duration=None if end.ran is None else end.ran.total_seconds(),
        starts_alone=False,
    )
