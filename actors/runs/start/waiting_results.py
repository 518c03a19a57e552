"""Asks schedulers and shared disks what became of jobs while no reconciler ran."""

from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime

from msgspec.structs import replace

from cluster_reconciler.actors.reports.reasons import short_failure_cause
from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.manager import run_identity
from cluster_reconciler.actors.runs.resume.state_file import read_stored_state
from cluster_reconciler.actors.store.file import Stored
from cluster_reconciler.decider.folding.lives import is_retry_certain
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.outages import JobStates
from cluster_reconciler.executors.provider import ProviderError, scheduler_wait
from cluster_reconciler.executors.support.durations import in_seconds
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages import AttemptIdentity, LifeEnd, WaitKind
from cluster_reconciler.messages.lives import ANY_LIFE
from cluster_reconciler.messages.pools import is_pooled_task


def with_unattended_job_updates(folder: RunFolder, status: RunStatus) -> RunStatus:
    """Return `status` updated with the jobs that started or ended while no reconciler was running.

    The `result` field is left unset, because the outputs have not been fetched yet.
    """
    ends: dict[str, LifeEnd] = {}
    waits: dict[str, str] = {}
    faults: list[str] = []
    stored = read_stored_state(folder)
    try:
        for found in _read_job_updates(folder, stored):
            ends.update((identity.node, end) for identity, end in found.ends.items())
            waits.update((identity.node, text) for identity, text in found.waits.items())
            faults += found.faults
    except ProviderError as error:
        faults.append(f"the jobs cannot be looked up, so states may be out of date: {error}")
    # Promise a retry only if Slurm will start a reconciler that submits it.
    goes_on = status.run.next_pass and status.run.state == "running"
    retried = _jobs_to_be_retried(stored, ends) if stored and goes_on else set()
    nodes = tuple(
        _with_outcome(node, ends[node.node], is_retried=node.node in retried)
        if node.node in ends
        else _with_queue_state(node, waits.get(node.node))
        for node in status.nodes
    )
    good = [node.node for node in nodes if node.node in ends and ends[node.node].is_success]
    bad = [node.node for node in nodes if node.node in ends and not ends[node.node].is_success]
    by_outcome = {
        "succeeded": good,
        "failed": [name for name in bad if name not in retried],
        "failed, and will be retried": [name for name in bad if name in retried],
    }
    outcomes = (f"{word}: {join_first_few(names)}" for word, names in by_outcome.items() if names)
    news = [f"results that wait to be collected, {text}" for text in outcomes]
    return replace(status, nodes=nodes, warnings=(*status.warnings, *faults, *news))


def _jobs_to_be_retried(stored: Stored, ends: dict[str, LifeEnd]) -> set[str]:
    """Return the names of the jobs in `ends` that have failed and will run again."""
    now = datetime.now(UTC)
    return {
        name
        for name, node in stored.nodes_with_lives(now).items()
        if name in ends and is_retry_certain(node, ends[name], now)
    }


def _read_job_updates(folder: RunFolder, stored: Stored | None) -> Iterator[JobStates]:
    """Ask each provider what has become of the run's jobs while no reconciler was running."""
    record = folder.record()
    if (
        record is None
        or stored is None
        or (loaded := run_identity.config_from_run_record(record)) is None
    ):
        return
    for name in loaded.providers:
        lives = {}
        for entry in stored.attempts:
            if not (
                entry.lease
                and entry.lease.metadata.is_free_of_charge
                and entry.life
                and entry.life.runs
            ):
                continue
            spec = stored.spec_of(entry)
            if spec.provider != name or is_pooled_task(spec):
                continue
            if spec.boot.is_job and not entry.life.is_setup:
                identity = AttemptIdentity(stored.shape.run_id, entry.node, entry.attempt)
                lives[identity] = entry.lease, entry.life.number
        if not lives:
            continue
        with closing(loaded.make_provider(name)) as provider:
            if (reader := Capabilities.of(provider).ends) is not None:
                news = reader.read_ends({identity: lease for identity, (lease, _) in lives.items()})
                ends = {
                    identity: end
                    for identity, end in news.ends.items()
                    if end.life in {lives[identity][1], ANY_LIFE}
                }
                yield replace(news, ends=ends)


def _with_queue_state(node: NodeView, wait: str | None) -> NodeView:
    """Update a node's status with news from its scheduler's queue.

    `wait` is the reason why the job is still queued, "" if it has started, or None if unknown.
    """
    if wait:
        return replace(node, waits_for=scheduler_wait(wait, WaitKind.QUEUE).what)
    if wait is None or not node.starts_alone:
        return node
    return replace(node, state="running", waits_for=None, wait_kind=None, starts_alone=False)


def _with_outcome(node: NodeView, end: LifeEnd, *, is_retried: bool) -> NodeView:
    """Return a node's status with the exit code, error and duration of its ended command."""
    return replace(
        node,
        state="finishing" if end.is_success else "failed",
        error=None if end.is_success else short_failure_cause(end.reason),
        waits_for="its retry, which the next pass submits" if is_retried else node.waits_for,
        exit_code=end.exit_code,
        duration=in_seconds(end.ran),
        starts_alone=False,
    )
