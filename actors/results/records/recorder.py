"""Writes the lasting records of a run's jobs, on a background thread.

After a crash, the next reconciler rebuilds missing records from the state file.  So the run waits
for this thread only where that file cannot help: before a command starts, to record its code and
data, and before the file drops finished jobs.  These waits are limited, in case the disk hangs.

A result is identified by the content of its files, but the recorder only samples large outputs.
So the fetch of a job without a `matrix` hashes all its files, and other large results are
identified by the id of their fetch.
"""

import os
import threading
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache, partial
from pathlib import Path
from queue import Empty, SimpleQueue
from time import monotonic

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.reports.life_status import JobStatusBuilder
from cluster_reconciler.actors.reports.money import spend_of
from cluster_reconciler.actors.results.records.commits import (
    UncommittedCodeFiles,
    copy_uncommitted_changes,
)
from cluster_reconciler.actors.results.records.finder import (
    record_file_names,
    recorded_folders,
)
from cluster_reconciler.actors.results.records.format import StartRecord, new_start_id
from cluster_reconciler.actors.results.records.groups import group_record
from cluster_reconciler.actors.results.records.job_inputs import Inputs, JobInputHasher
from cluster_reconciler.actors.results.records.job_records import Describe, JobRecords
from cluster_reconciler.actors.results.records.start_files import RunRecordWriter
from cluster_reconciler.actors.results.records.step_inputs import StepInputs
from cluster_reconciler.actors.results.records.writer import KEPT, read_start_record
from cluster_reconciler.actors.store.file import RunStore, Stored, StoreRefused
from cluster_reconciler.actors.system.text import one_line
from cluster_reconciler.decider import ClusterState, ExpandedShape, Life, ManagedNode, expand_shape
from cluster_reconciler.decider.account import Account
from cluster_reconciler.decider.lives.results import are_results_still_valid
from cluster_reconciler.decider.state import DESTROYED, has_unfetched_outputs, life_of, lifecycle_of
from cluster_reconciler.executors.made_from import Fingerprinter
from cluster_reconciler.executors.node.reasons import full_disk_advice
from cluster_reconciler.executors.operations.checked_provider import describe_error
from cluster_reconciler.executors.sources.named_inputs import group_copy_exclusions
from cluster_reconciler.executors.support.background import NO_LIMIT, BackgroundRunner
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages import (
    ClusterShape,
    CommandStopped,
    DestroyLease,
    LifeEnd,
    LogicalNodeId,
    NodeAttemptId,
    NodeManagerCommand,
    OperationOutcome,
    StartBootstrap,
)
from cluster_reconciler.messages.accounts import JobAccount
from cluster_reconciler.messages.control import OutdatedSetups
from cluster_reconciler.messages.lives import Software
from cluster_reconciler.messages.pools import is_job, is_pool_machine_holder
from cluster_reconciler.messages.records import (
    Fingerprints,
    JobRecord,
    PrintedNumbers,
    Rungs,
    TableDigest,
    TaskKey,
)

WAIT_S = 2.0
"""How long to wait for the disk while the run is up."""
END_S = 20.0
"""How long to wait for a disk that makes no progress when the run ends."""
SYNC_S = 1.0
"""The longest time for which a written record stays unsynced, and the time between retries."""
REWRITE_TASK_SHARE = 0.1
"""The share of its tasks that a run gains before its record is written again."""
REWRITE_SPEND_SHARE = 0.01
"""The share of `budget.total` that a run spends before its record is written again."""
RECORDING = "the recording of the jobs' results"


class _FlushRequest(Struct, frozen=True):
    """A request for the writer thread to set `done` after writing the queued job records."""

    done: threading.Event
    syncs: bool
    is_last: bool


class Recorder:
    """Keeps a lasting record of each job of a run.  Any thread may use it, except as noted.

    A run that has no project folder, such as a nameless one in Python, keeps them only in memory.
    """

    def __init__(
        self,
        view: DriverView,
        store: RunStore | None,
        describe: Describe,
        to_wall_time: Callable[[datetime], datetime],
        background: BackgroundRunner,
        linking: Collection[str] = (),
    ) -> None:
        self._view = view
        self._background, self._warn = background, background.warn
        self._deadline = background.timed(RECORDING, advice="check the disk of the jobs' outputs")
        self._store = store.path if store and store.project else None
        self._desired = view.desired
        self._stored_shape = view.desired.shape
        self._described = view.desired
        """The shape that the start's record has, which may lack the newest added rows."""
        self._start = _build_start_record(store, view.desired.shape)
        self._jobs = JobRecords(
            self._start,
            view.desired,
            describe,
            to_wall_time,
            self._deadline.renew,
            store.inherited if store else None,
        )
        self._files: RunRecordWriter | None = None
        self.fingerprinter = Fingerprinter(self._warn_once, partial(self._warn, "inputs"))
        self._inputs = JobInputHasher(
            self.fingerprinter,
            linking,
            view,
            to_wall_time,
            lambda job, inputs: self._queue_for_job(
                job.node, partial(self._update_input_hashes, job, inputs)
            ),
            background,
        )
        self.expected: dict[str, JobRecord] = {}
        """The records of earlier successes that the driver is about to take in, by node."""
        self.edited: frozenset[str] = frozenset()
        """The jobs that the latest `up` on kept machines repeats only because they are stale."""
        self.first_scalars: dict[str, dict[str, str]] = {}
        """The `scalars` with which each job's command last started, by node."""
        self.tables: dict[NodeAttemptId, dict[str, TableDigest]] = {}
        """The hashes of the `results_file` that each attempt gets, by earlier step."""
        self.flush_logs: Callable[[], None] = lambda: None
        self.run_folder: Path | None = None
        """The folder with the logs that `flush_logs` writes, once anything writes them."""
        self.settle_numbers: Callable[[], None] = lambda: None
        """Puts the numbers that the ended jobs have printed into their records."""
        self._owes_lines = False
        """Whether a job with `scalars` has ended, and its last lines may not be on disk yet."""
        self._software: list[tuple[str, Software]] = []
        """The distinct lists of software that the jobs have reported, each with their group."""
        self._owes_software = False
        self._noted_spend: object = None
        self._copy_warning = ""
        self._seen: dict[LogicalNodeId, object] = {}
        self._work: SimpleQueue[Callable[[], object] | _FlushRequest] = SimpleQueue()
        self._loop = background.repeat(
            RECORDING, self._run_round, thread="recorder", after=None, limit_s=NO_LIMIT
        )
        self._sync_at: float | None = None
        self._has_saved_logs = False
        self._to_add: deque[tuple[JobRecord, str]] = deque()
        self._unwritten: set[str] = set()
        """The ended jobs whose records are being written, or could not be written."""
        self._incomplete: set[str] = set()
        """The jobs whose records lack a detail, because adding it has raised an exception."""
        self._is_stuck = self._is_closed = False
        self.is_refused = False
        """Whether the run ends because it gets no machine."""
        self._to_wall_time = to_wall_time
        self._began_at = view.now
        self._stopping_at: datetime | None = None
        """When the run's shutdown began, perhaps under an earlier reconciler."""

    def begin(self, now: datetime) -> None:
        """Record the run's initial jobs.  Call this before the state file is first written."""
        self._began_at = now
        stored = None
        if self._store and not self._desired.shape.groups:
            with suppress(StoreRefused):
                stored = RunStore(self._store).read()
        if stored is not None:
            self._desired = expand_shape(stored.shape)
            self._stopping_at = self._start.stopping_at or now
        self._work.put(partial(self._load_inherited_records, self._desired.shape))
        if stored is not None:
            costs = {entry.node: entry.cost for entry in (*stored.resting, *stored.attempts)}
            nodes = stored.nodes_with_lives(now).items()
            self._queue_node_updates(
                [(node, costs.get(name)) for name, node in nodes if is_job(node.record.desired)]
            )
        self._inputs.note_inherited_machines()
        self.queue_record_updates(self._view.nodes())
        if self._start.groups or self._desired.shape.job_groups():
            self._queue_node_updates([])
            if stored is not None:
                self._queue_shutdown_record(self._view.nodes(), self._shutdown_time_or_now())
            self.flush(syncs=stored is not None)

    @property
    def start_id(self) -> str:
        """Return the id of this `up`, which marks the job records that were made during it."""
        return self._start.id

    def latest_job_records(self) -> dict[TaskKey, JobRecord]:
        """Return each task's latest job record.  Call `flush` first to include recent changes."""
        return self._jobs.latest.copy()

    def ended_task_outcomes(self) -> dict[TaskKey, JobAccount]:
        """Return the outcome and details of each ended task, even if its record cannot be saved.

        While the disk hangs, the records are out of date, and none is returned.
        """
        self.flush()
        return {} if self._is_stuck else self._jobs.ended_task_outcomes()

    def scalar_patterns_by_group(self) -> dict[str, dict[str, str]]:
        """Return the patterns of each group that has `scalars`, also during the shutdown."""
        lifecycles = ((g.group_id, g.boot.lifecycle) for g in self._desired.shape.job_groups())
        return {name: own.scalars for name, own in lifecycles if own and own.scalars}

    def add_printed_metrics(self, found: Iterable[tuple[JobRecord, PrintedNumbers]]) -> None:
        """Add the numbers from jobs' logs to their records.  This also works after `close`."""

        def add_to_records() -> None:
            """Store each job's printed metrics from `found` in that job's record."""
            for job, printed in found:
                self._jobs.add_printed_metrics(job, printed)

        if not self._is_closed:
            self._work.put(add_to_records)
        elif not self._loop.is_active:
            add_to_records()
            self._write_pending_records(syncs=True)

    def record_pruning_metrics(self, job: JobRecord, rungs: Rungs) -> None:
        """Record a trial's metric at each step at which `prune` compares the trials."""
        self._queue_for_job(job.node, partial(self._jobs.record_pruning_metrics, job, rungs))

    def note_restart(self, names: Iterable[str]) -> None:
        """Record that the user restarted these nodes or groups, so old results are not reused."""
        if self._loop.is_active:
            self._work.put(partial(self._jobs.withdraw_earlier_successes, frozenset(names)))

    def record_folders(self) -> set[str]:
        """Return the folders that hold this run's job records, each in a `.results/` subfolder."""
        if not (files := self._files):
            return set()
        return {*files.homes.values(), *recorded_folders(files.start, files.start.project)}

    @property
    def start_record(self) -> StartRecord | None:
        """Return the description of this start, or None if the run keeps no records."""
        return self._files.start if self._files else None

    def step_inputs_of(self, node: ManagedNode) -> StepInputs:
        """Return the earlier jobs' outputs for `node`.  Changes to them are noted in its record."""

        def note_altered(group: str) -> None:
            note = partial(self._jobs.record_altered_input, node, group)
            self._queue_for_job(node.record.logical_node_id, note)

        return StepInputs(self.start_record, self._jobs.latest, note_altered)

    def queue_record_updates(self, touched: Iterable[LogicalNodeId]) -> None:
        """Queue updates to the job records for any changes in the `touched` nodes or the shape.

        Call this only on the reconciler's thread.
        """
        view = self._view
        changed: list[tuple[ManagedNode, float | None]] = []
        kept: dict[LogicalNodeId, JobRecord] = {}
        seen: dict[LogicalNodeId, object] = {}
        for name in touched:
            node = view.node(name)
            if node is None:
                if self._seen.pop(name, None) and name in view.desired.nodes:
                    spec = view.desired.nodes[name]
                    self._queue_for_job(
                        name, partial(self._jobs.withdraw_result, spec, is_edit=name in self.edited)
                    )
            elif (life := node.life) is not None and is_job(node.record.desired):
                if life.version and (job := self.expected.get(name)):
                    kept[name] = replace(job, attempt=node.attempt)
                cost = view.cost_of(name)
                facts = _change_detection_key(node, life, cost)
                if self._seen.get(name) != facts:
                    seen[name] = facts
                    changed.append((node, cost))
                    if life.end and lifecycle_of(node).scalars:
                        self._owes_lines = True
        is_new_shape = self._adopt_new_shape()
        # Queue the records of results that are reused from an earlier run.  This must follow
        # `_adopt_new_shape`, which gives each new group a folder for its records.
        for name, job in kept.items():
            self._queue_for_job(name, partial(self._jobs.set_latest_record, job))
            self.expected.pop(name, None)
        if changed or is_new_shape:
            self._queue_node_updates(changed)
        # Note the changes only now, so that they count again if this call has raised.
        self._seen |= seen
        self._queue_spend_if_due()
        if (before := view.before_drain) and self._stopping_at is None:
            self._queue_shutdown_record(before.nodes, before.at)

    def _queue_spend_if_due(self) -> None:
        """Queue a write of the spend to the run's record, if it has changed enough.

        The budget then still applies if the state file is lost.  Adding up the jobs' costs would
        not suffice: they omit unfinished tries and idle machines, and a run stops before its whole
        budget is spent.
        """
        budget = self._desired.shape.budget
        account = self._view.account
        shares = 0.0
        if budget and budget.total:
            shares = account.closed / budget.total // REWRITE_SPEND_SHARE
        facts = shares, account.used_up, account.rented_up_to
        if facts != self._noted_spend:
            self._noted_spend = facts
            self._work.put(
                partial(self._record_spend, account, max(self._view.now, self._began_at))
            )

    def _adopt_new_shape(self) -> bool:
        """Take the driver's new shape, if any, and return whether job records may be affected.

        The empty shape of a shutdown is not followed.
        """
        desired = self._view.desired
        if desired is self._desired or not desired.shape.groups:
            return False
        self._desired = desired
        self._stopping_at = None
        if not self._loop.is_active and not desired.shape.job_groups():
            return False
        self._queue_shape_if_due()
        return True

    def _queue_shutdown_record(
        self, nodes: Mapping[LogicalNodeId, ManagedNode], at: datetime
    ) -> None:
        """Record which jobs are skipped or outdated, before the shutdown removes their nodes."""
        self._stopping_at = at
        state = replace(self._view.state(), nodes=dict(nodes))
        self._work.put(partial(self._record_shutdown, state, self._desired, at))

    def _queue_shape_if_due(self) -> None:
        """Queue a rewrite of the run's recorded shape, unless it has only gained a few rows.

        The record lists every task, so rewriting it for each new row would be slow.  In the
        meantime, the new rows are safe in the state file.
        """
        added = self._desired.added_since(self._described)
        if not added or len(added) >= REWRITE_TASK_SHARE * len(self._desired.nodes):
            self._described = self._desired
            self._work.put(partial(self._record_shape, self._desired.shape))

    def before_provider_call(self, name: LogicalNodeId, command: NodeManagerCommand) -> None:
        """Record which code and data a job uses, before the provider call `command` starts it.

        If the job has already ended, check instead whether its inputs changed while it ran.
        """
        node = self._view.node(name)
        if node and type(command) is StartBootstrap and not command.adopt_only:
            self._inputs.note_start(node, life_of(node))
        if node is None or not (
            is_job(node.record.desired) or is_pool_machine_holder(node.record.desired)
        ):
            return
        life = life_of(node)
        is_command = is_job(node.record.desired) and not life.is_setup
        if type(command) is StartBootstrap and not command.adopt_only:
            given = self._inputs.fingerprint_at_start(node, life)
            if is_command:
                self.first_scalars[name] = lifecycle_of(node).scalars
                absent = self._inputs.missing_summary_file_name(node)
                tables = self.tables.get(node.attempt, {})
                self._queue_for_job(
                    name, partial(self._record_job_start, node, life, given, absent, tables)
                )
                self.flush()
        elif (
            is_command
            and life.end
            and (lifecycle_of(node).inputs or node.record.desired.boot.has_own_files)
        ):
            self.flush()
            if job := self._jobs.record_of(node):
                self._inputs.recheck_at_end(node, life, job, self._results_folder(job.group))
        if type(command) is DestroyLease:
            self._inputs.discard_cached_input_hashes(node)

    def outdated_workdir_setups(self) -> OutdatedSetups:
        """Return the machines whose `setup` names a file of a `workdir` that was edited since."""
        nodes = filter(self._inputs.has_old_setup, self._view.state().nodes.values())
        return tuple((node.record.logical_node_id, lifecycle_of(node).setup, "") for node in nodes)

    def after_provider_call(self, name: LogicalNodeId, outcome: OperationOutcome) -> None:
        """Record a stopped job's package versions and end time from the provider's answer.

        Do nothing unless `outcome` answers a request to stop the job's command.
        """
        if type(outcome) is CommandStopped and (end := outcome.end):
            self.record_package_versions(name, end)
            node = self._view.node(name)
            if node and is_job(node.record.desired) and node.life and node.life.was_killed:
                self._queue_for_job(
                    name, partial(self._jobs.record_stop_time, node, end, datetime.now(UTC))
                )

    def record_package_versions(self, name: LogicalNodeId, end: LifeEnd) -> None:
        """Save the package versions that a job ran with.  The run's state has only their hash.

        Call this before the driver receives `end`.
        """
        node = self._view.node(name)
        if end.software and node and is_job(node.record.desired):
            reported = node.record.group_id, end.software
            if reported not in self._software:
                self._queue_for_job(name, partial(self._save_package_versions, *reported))
                self._owes_software = True
                self._software.append(reported)

    def before_state_file_write(self, stored: Stored) -> None:
        """Flush the job records to disk if the run was edited or is shutting down.

        Call this before writing `stored` to the state file.  In those two cases `stored` may omit
        finished jobs, whose results a crash would otherwise lose.
        """
        # Save the logs before the state file.  Once that file says that a job has ended, a new
        # reconciler would not download the job's log again.
        if self._owes_lines:
            self._owes_lines = False
            with self._background.guarded("the writing of the last lines of a job's log"):
                self.flush_logs()
        # Also save the jobs' package versions before the state file, because a new reconciler would
        # not ask the nodes for them again.
        if self._owes_software:
            self._owes_software = False
            self.flush()
        if stored.draining or stored.shape is not self._stored_shape or not stored.shape.groups:
            self._stored_shape = stored.shape
            self.flush(syncs=True)

    def flush(self, *, syncs: bool = False) -> None:
        """Wait briefly for the queued job records to be written.

        This blocks, so do not call it on the reconciler's thread.
        """
        if not (self._is_stuck or self._is_closed):
            self._wait_for_writer(_FlushRequest(threading.Event(), syncs, is_last=False), WAIT_S)

    def close(self, state: ClusterState) -> None:
        """Write the remaining job records, and stop the writer thread.

        If the cluster was shut down, also record that the run has ended.
        """
        if self._is_closed:
            return
        self._is_closed = True
        is_over = self._view.draining
        self._inputs.close(END_S if is_over else WAIT_S / 4)
        if self._desired.added_since(self._described):
            self._work.put(partial(self._record_shape, self._desired.shape))
        if is_over:
            # Make sure that the shutdown is recorded.  Normally a change of some node triggers this
            # call, but the run may have no nodes.
            self.queue_record_updates(())
            self._work.put(partial(self._record_run_end, state))
        waiter = _FlushRequest(threading.Event(), True, is_last=True)
        # Wait as long as there is progress, because parsing many summaries can take minutes.
        if is_over:
            self._wait_for_writer(waiter, END_S, progress=self.latest_job_records)
            if self._unwritten or not waiter.done.is_set():
                self._warn_of_unrecorded_results()
        else:
            self._wait_for_writer(waiter, WAIT_S / 4)
        self.fingerprinter.close()

    def save_logs(self) -> str:
        """Save all jobs' logs beside their records.  Raises OSError.

        Call this after `close`, once the logs are complete.  It does nothing if the disk hangs.
        Return a warning if the project's copy has failed and the run has not said so, or else "".
        """
        if self._files is not None and self._is_closed and not self._loop.is_active:
            warning = self._files.save_logs(of_all=True)
            if warning != self._copy_warning:
                self._copy_warning = warning
                return warning
        return ""

    def _queue_node_updates(self, nodes: list[tuple[ManagedNode, float | None]]) -> None:
        """Have the writer thread update the records of these nodes, each given with its cost."""
        self._work.put(
            partial(
                self._jobs.update_from_nodes, nodes, self._desired, self._shutdown_time_or_now()
            )
        )
        # Start the thread lazily, because a run with only services does not need it.
        if not self._is_closed:
            self._loop.start()

    def _queue_for_job(self, name: str, update: Callable[[], object]) -> None:
        """Have the writer thread add a detail to a job's record, and name the job if that fails."""

        def update_or_warn() -> None:
            try:
                update()
            except Exception as error:  # noqa: BLE001 - the other jobs must be recorded
                self._incomplete.add(name)
                names = join_first_few(sorted(self._incomplete))
                self._warn(
                    "incomplete records", f"the record of {names} is incomplete{_blame(error)}"
                )

        self._work.put(update_or_warn)

    def _warn_of_unrecorded_results(self) -> None:
        """Name the jobs whose results a hang or an error has left unrecorded at the run's end."""
        nodes = self._view.nodes() | self._view.nodes_removed_by_shutdown()
        ended = {
            name
            for name, node in nodes.items()
            if is_job(node.record.desired) and life_of(node).end
        }
        waiting = {job.node for job, _ in self._jobs.changed.copy()} | self._unwritten
        known = {job.node for job in self.latest_job_records().values() if job.outcome != "started"}
        if names := join_first_few(sorted(ended - (known - waiting))):
            self._warn(
                "unrecorded",
                f"the result of {names} could not be recorded, so `results` may omit it and "
                "`up --resume` may run the job again; its downloaded outputs are kept",
            )

    def _warn_once(self, text: str) -> None:
        """Show the user a warning once, without keeping it in the run's status."""
        self._warn(text, text)
        self._warn(text, None)

    def _shutdown_time_or_now(self) -> datetime:
        """Return when the shutdown began, or the present time if there is no shutdown."""
        before = self._view.before_drain
        if self._stopping_at:
            return self._stopping_at
        # Never return a time before the recorder began.  `_view.now` is not valid until the driver
        # has handled its first message.
        return before.at if before else max(self._view.now, self._began_at)

    def _wait_for_writer(
        self, waiter: _FlushRequest, seconds: float, progress: Callable[[], object] = lambda: None
    ) -> None:
        """Wait until the writer thread has written the queued job records.

        Give up and mark the thread as stuck if `progress()` stays the same for `seconds`.
        """
        if self._loop.is_active:
            self._work.put(waiter)
            if not wait_unless_stalled(waiter.done, seconds, progress):
                self._is_stuck = True
            elif waiter.is_last:
                self._loop.join(seconds)

    # -- in the recorder's thread -----------------------------------------------------------------

    def _run_round(self) -> float | None:
        """Wait for queued updates, apply them and write the records.  Return None after `close`."""
        batch = []
        with suppress(Empty):
            due_at = self._sync_at
            batch.append(self._work.get(timeout=due_at and max(0, due_at - monotonic())))
            batch += [self._work.get_nowait() for _ in range(self._work.qsize())]
        waiters = [item for item in batch if isinstance(item, _FlushRequest)]
        is_last = any(waiter.is_last for waiter in waiters)
        with self._deadline:
            self._apply_updates(item for item in batch if not isinstance(item, _FlushRequest))
            is_due = self._sync_at is not None and monotonic() >= self._sync_at
            is_written = self._write_pending_records(
                syncs=is_due or any(waiter.syncs for waiter in waiters)
            )
        if is_due and is_written and not self._jobs.unrecorded:
            self._sync_at = None
        elif is_due or self._sync_at is None:
            self._sync_at = monotonic() + SYNC_S
        if self._jobs.latest and not self._has_saved_logs:
            # Try copying to the project folder as soon as the first job is recorded.  If that
            # fails, the user then gets a warning even in a short run.
            self._has_saved_logs = True
            self._save_ended_job_logs()
        self._is_stuck = False
        for waiter in waiters:
            waiter.done.set()
        if is_due and not is_last:
            self._save_ended_job_logs()
        return None if is_last else 0.0

    def _save_ended_job_logs(self) -> None:
        if self._files is not None:
            # After an OSError, `save_logs` tries again at the run's end, and reports it then.
            with self._background.guarded("the saving of the jobs' logs"), suppress(OSError):
                self._copy_warning = self._files.save_logs()
                self._warn("project copy", self._copy_warning or None)

    def _apply_updates(self, updates: Iterable[Callable[[], object]]) -> None:
        """Apply the queued updates, after trying again for the results that were not recorded."""
        jobs = self._jobs
        if was_failing := bool(jobs.unrecorded):
            retry = partial(jobs.update_from_nodes, (), jobs.desired, self._shutdown_time_or_now())
            updates = [retry, *updates]
        for update in updates:
            self._deadline.renew()
            try:
                update()
            except BaseException as error:  # noqa: BLE001 - the other jobs must be recorded
                if names := join_first_few(sorted(jobs.unrecorded)):
                    was_failing = True
                    self._warn(
                        "unrecorded", f"the result of {names} is not recorded yet{_blame(error)}"
                    )
                else:
                    self._warn("record", f"the run's record is incomplete{_blame(error)}")
        if was_failing and not jobs.unrecorded:
            self._warn("unrecorded", None)

    def _write_pending_records(self, *, syncs: bool) -> bool:
        """Write the changed job records to disk.  If that fails, warn and return False."""
        changed, self._jobs.changed = self._jobs.changed, []
        if self._files is None:
            return True
        self._to_add += changed
        self._unwritten |= {job.node for job, _ in changed if job.outcome != "started"}
        try:
            while self._to_add:
                self._files.add(*self._to_add[0])
                self._to_add.popleft()
            self._files.write(syncs=syncs)
        except BaseException as error:  # noqa: BLE001 - the next round writes them
            where = ", ".join(sorted(self.record_folders()))
            why = getattr(error, "strerror", None)
            cause = f"the records of results cannot be written in {where}: {why or repr(error)}"
            advice = f"check the disk.  They are written as soon as possible{full_disk_advice(why)}"
            self._warn("records", f"{cause}; {advice}")
            return False
        self._unwritten = set()
        self._warn("records", None)
        return True

    def _record_job_start(
        self,
        node: ManagedNode,
        life: Life,
        given: Fingerprints,
        absent: str,
        tables: Mapping[str, TableDigest],
    ) -> None:
        """Record that a job's command starts, and save its file lists and uncommitted changes.

        `given` has the hashes of the job's code and data.  `absent` names its summary file if its
        `workdir` does not have that file yet.
        """
        changes = UncommittedCodeFiles()
        if results := self._results_folder(node.record.group_id):
            self.fingerprinter.save_file_hashes(results, given)
            if life.code:
                changes = copy_uncommitted_changes(life.code, results)
        self._jobs.record_start(node, given, changes, absent, tables)

    def _save_package_versions(self, group: str, software: Software) -> None:
        """Write the package versions that a job of `group` ran with beside the job records."""
        if self._files is not None:
            self._files.queue_package_versions(group, software)
            self._write_pending_records(syncs=True)

    def _update_input_hashes(self, job: JobRecord, inputs: Inputs) -> None:
        """Correct the hashes of input data in a job's record, and save the inputs' file lists."""
        if results := self._results_folder(job.group):
            self.fingerprinter.save_file_hashes(results, Fingerprints(inputs=inputs))
        self._jobs.correct_input_hashes(job, inputs)

    def _results_folder(self, group: str) -> str:
        """Return the `.results/` folder that receives the group's job records, or "" if none."""
        home = self._files.homes.get(group, "") if self._files else ""
        return self._files.results_folder(home) if self._files and home else ""

    def _load_inherited_records(self, shape: ClusterShape) -> None:
        """Load the job records that this run inherits after a reconciler restart or `--resume`."""
        if self._store is None:
            return
        self._record_shape(shape)
        self._files = RunRecordWriter(self._store, self._start)
        jobs, faults = self._files.load()
        homes = {job.id: home for job, home in self._files.jobs()}
        for job in jobs:
            self._jobs.set_latest_record(job, homes.get(job.id, ""))
        self._jobs.changed.clear()
        for fault in faults:
            self._warn(fault, fault)

    def _record_shape(self, shape: ClusterShape) -> None:
        """Put the settings of the shape's job groups and its total budget into the run's record."""
        if self._store is not None and shape.groups:
            groups = tuple(
                group_record(group, shape, group_copy_exclusions(group, shape), self._start.project)
                for group in shape.job_groups()
            )
            total = shape.budget.total if shape.budget else None
            self._set_start_record(replace(self._start, groups=groups, budget_total=total))

    def _set_start_record(self, start: StartRecord) -> None:
        """Replace the record that describes this `up`, and queue it for writing if it changed."""
        if self._files is not None and start != self._start:
            self._files.update_start_record(start)
        self._start = start

    def _record_spend(self, account: Account, now: datetime) -> None:
        """Put the spend so far, and whether the budget has run out, into the run's record."""
        # Record only the cost of destroyed machines.  After a crash, the next reconciler finds the
        # machines that still exist, and adds their cost itself.
        spent = account.closed
        # Count running machines too if the budget is spent, since they are about to be destroyed.
        if account.used_up or account.rented_up_to:
            spent = account.spent(now)
        start = replace(
            self._start,
            spent=round(spent, 6) or None,
            is_spent=account.used_up > 0,
            spent_by_provider=account.closed_by_provider,
            rentals_ended=account.rented_up_to > 0,
        )
        self._set_start_record(start)

    def _record_run_end(self, state: ClusterState) -> None:
        """Finalize all job records, and record the run's end time and total spend."""
        desired = self._desired
        self._jobs.update_from_nodes((), desired, self._shutdown_time_or_now(), is_over=True)
        spend = spend_of(state, desired.shape, self._view.now)
        start = replace(self._start, ended_at=datetime.now(UTC))
        if self.is_refused and not self._jobs.latest:
            start = replace(start, is_refused=True)
        if spend is not None:
            start = replace(
                start,
                spent=spend.total,
                is_spent=spend.is_spent,
                spent_by_provider=spend.by_provider,
                rentals_ended=spend.rentals_ended,
            )
        self._set_start_record(start)

    def _record_shutdown(self, state: ClusterState, desired: ExpandedShape, at: datetime) -> None:
        """Record when the shutdown began, and which jobs were skipped or outdated by then."""
        # Build the statuses lazily, because only unfinished jobs need them.
        lives = cache(lambda: JobStatusBuilder(state, desired, at, {}))
        self._jobs.record_skips(lambda name, group: lives().why_skipped(name, group))
        # Record the shutdown's time and the outdated jobs.  Skip this if the shape is empty, which
        # means that an earlier reconciler began the shutdown and has recorded both.
        if desired.shape.groups:
            wanted = state.nodes.keys() & {*desired.nodes, *desired.stopped}
            jobs = (name for name in sorted(wanted) if is_job(state.nodes[name].record.desired))
            outdated = tuple(
                name for name in jobs if not are_results_still_valid(state.nodes[name], desired)
            )
            self._set_start_record(
                replace(self._start, stopping_at=self._to_wall_time(at), outdated=outdated)
            )


def _blame(error: BaseException) -> str:
    """Return the end of a warning about a record whose update has raised `error`."""
    return f", because of an internal error: {one_line(describe_error(error))}"


def wait_unless_stalled(
    done: threading.Event, seconds: float, progress: Callable[[], object]
) -> bool:
    """Wait for `done`.  Give up and return False if `progress()` stays the same for `seconds`."""
    before = progress()
    while not done.wait(seconds):
        if (now := progress()) == before:
            return False
        before = now
    return True


def _change_detection_key(node: ManagedNode, life: Life, cost: float | None) -> object:
    """Return the facts about a node whose change requires an update of its job's record."""
    is_gone = node.record.stage is DESTROYED
    ending = life.end, life.outcome, life.is_overtaken, has_unfetched_outputs(node), is_gone
    return node.attempt, life.number, life.saved_to, life.origin, cost, ending


def _build_start_record(store: RunStore | None, shape: ClusterShape) -> StartRecord:
    """Return a record of the run's name, project and start time.

    A run that continues after a crash gets the same record id as before.
    """
    now = datetime.now(UTC)
    run = (store and store.run) or str(shape.run_id)
    earlier = record_file_names(shape, store.project) if store and store.project else ()
    start = StartRecord(id=new_start_id(now, os.urandom(4).hex(), earlier), run=run, began_at=now)
    if store is None or not store.project:
        return start
    noted = read_start_record(store.path)
    if noted and not shape.groups:
        return noted
    folder, file = os.path.split(os.path.abspath(store.file))
    if noted is None or noted.ended_at:
        noted = replace(start, is_continuation=os.path.exists(f"{store.path}{KEPT}"))
    return replace(
        noted,
        stopping_at=None,
        outdated=(),
        run_id=shape.run_id,
        is_named=bool(store.run),
        project=store.project,
        default_provider=store.default_provider,
        file=file if store.file and folder == store.project else "",
    )
