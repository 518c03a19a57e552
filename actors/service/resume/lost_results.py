"""Restores job successes from the run's events when its store is damaged or outdated."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import UTC, datetime

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.api.jobs import with_rows_of
from cluster_reconciler.actors.control.api.reports import RunEvent
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.control.run_dir.journal import EventReader
from cluster_reconciler.actors.reports.events import EventKind
from cluster_reconciler.actors.store.file import RunStore, Stored, StoreRefused, warning_of
from cluster_reconciler.actors.store.first_state import RESERVED_IDS
from cluster_reconciler.actors.store.rerun import EarlierJob, continued
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.messages import ClusterShape, Step
from cluster_reconciler.messages.lifecycle import folder_name

_UNDOING = {EventKind.INSERTED, EventKind.RESTARTED, EventKind.REAPED, EventKind.GIVEN_UP}


class _Success(Struct):
    attempt: int
    is_fetched: bool = False
    is_destroyed: bool = False
    """Whether the job's machine was destroyed, which happens only after its result is stored."""


def restore_results(folder: RunFolder, shape: ClusterShape, inform: Callable[[str], None]) -> None:
    """Repair a damaged or outdated state file, so that jobs which the event log shows as succeeded
    do not run again.

    If the file is lost entirely, a new one is built from `shape`, the configuration that the run
    last used.  Call this with `folder` locked, before the cluster reads the state file.
    """
    store = RunStore(folder.store)
    stored = None
    is_refused = False
    try:
        stored = store.read()
        loss = store.loss if stored else f"{store.path} is missing"
    except StoreRefused as refused:
        loss, is_refused = f"{refused}; it is kept as {store.backup_path().name}", True
    if stored is not None and stored.draining:
        return
    events = EventReader(folder.path).read()
    base = stored or Stored(shape)
    # Only the store's change log survived, which has no matrix rows.
    if shape.rows and not base.shape.rows:
        base = replace(base, shape=shape)
    if shape.rows and loss:
        base = replace(base, shape=with_rows_of(folder.last_status(), base.shape))
    lost = _lacking(base, _successes(events))
    if not loss and any(success.is_destroyed for success in lost.values()):
        loss = f"{store.path} is older than the run's events"
    if loss and lost:
        with suppress(OSError):  # The cluster reports both the loss and the disk error.
            if is_refused:
                with suppress(FileNotFoundError):
                    store.move_to(store.backup_path())
            store.write(_with(base, lost, folder))
            inform(warning_of(loss))
            inform(f"the events prove the success of {counted(len(lost), 'more job')}")
    elif loss and stored is None and not is_refused and any(event.attempt for event in events):
        inform(warning_of(loss))  # The cluster cannot tell this from a first start.


def _successes(events: Iterable[RunEvent]) -> dict[str, _Success]:
    """Return the jobs that have succeeded according to the run's event log, by node name.

    A success is left out if a later event, such as a shape change or lost outputs, may have undone
    it.
    """
    successes: dict[str, _Success] = {}
    for event in events:
        if event.kind in {EventKind.GENERATION, EventKind.DROPPED}:
            successes.clear()  # The jobs may have been changed, or asked to run again.
        elif event.node is None or event.attempt is None:
            continue
        elif event.kind == EventKind.SUCCEEDED:
            successes[event.node] = _Success(event.attempt)
        elif (success := successes.get(event.node)) is None:
            continue
        elif event.kind in _UNDOING or event.step == Step.OUTPUTS_LOST:
            del successes[event.node]
        else:
            success.is_fetched |= event.kind == EventKind.FETCHED
            success.is_destroyed |= event.kind == EventKind.DESTROYED
    return successes


def _lacking(stored: Stored, successes: dict[str, _Success]) -> dict[str, _Success]:
    """Return the job successes that the event log has but the saved state lacks.

    Jobs whose outputs may still be on their machines are skipped.  Marking them as finished would
    prevent the download.
    """
    known: dict[str, int] = {entry.node: entry.attempt for entry in stored.resting}
    for entry in stored.attempts:
        has_result = entry.life and entry.life.result
        known[entry.node] = entry.attempt if has_result else entry.attempt - 1
    specs = {str(node): spec for node, spec in stored.shape.expand().items()} if successes else {}
    lacking = {}
    for node, success in successes.items():
        if success.attempt <= known.get(node, 0) or node not in specs:
            continue
        lifecycle = specs[node].boot.lifecycle
        if not (lifecycle and lifecycle.is_job):
            continue
        if success.is_destroyed or success.is_fetched or not lifecycle.outputs:
            lacking[node] = success
    return lacking


def _with(stored: Stored, lost: dict[str, _Success], folder: RunFolder) -> Stored:
    """Return a copy of the saved state `stored` in which the jobs in `lost` are recorded as
    succeeded.

    `lost` has the successes that appear in the run's event log but are missing from its state file.
    """
    status = folder.last_status()
    outputs_to = {group.group: group.outputs_to for group in status.groups}
    values = {node.node: node.values for node in status.nodes}

    def job(node: str, success: _Success) -> EarlierJob:
        root = success.is_fetched and outputs_to.get(node.rpartition("-")[0])
        outputs = f"{root}/{folder_name(node)}" if root else ""
        return EarlierJob(success.attempt, True, None, outputs, values=values.get(node, {}))

    jobs = {node: job(node, success) for node, success in lost.items()}
    rebuilt = continued(stored.shape, jobs, datetime.now(UTC))
    shift = max(stored.specs, default=0)
    done = {entry.node: replace(entry, spec=entry.spec + shift) for entry in rebuilt.resting}
    resting = [entry for entry in stored.resting if entry.node not in done]
    # An attempt keeps its lease and its bill until its machine is known to be gone.
    attempts = tuple(
        replace(entry, life=done.pop(entry.node).life, ending=True)
        if entry.node in done and entry.attempt == done[entry.node].attempt
        else entry
        for entry in stored.attempts
    )
    return replace(
        stored,
        attempts=attempts,
        resting=(*resting, *done.values()),
        specs=stored.specs | {key + shift: spec for key, spec in rebuilt.specs.items()},
        next_attempt=max(stored.next_attempt, rebuilt.next_attempt + RESERVED_IDS),
    )
