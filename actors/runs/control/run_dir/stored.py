"""Reads a run's status from the files in its folder, without asking a reconciler."""

import os
import time
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import msgspec
from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.costs import estimate_spend_from_state_file
from cluster_reconciler.actors.runs.control.api.jobs import nodes_blocking_startup, with_job_counts
from cluster_reconciler.actors.runs.control.api.leaving import managed_run_power_off_advice
from cluster_reconciler.actors.runs.control.api.reports import (
    NodeView,
    RunInfo,
    RunState,
    RunStatus,
    SpendView,
)
from cluster_reconciler.actors.runs.control.run_dir import status_changes
from cluster_reconciler.actors.runs.control.run_dir.archive import is_archived, run_id_from_folder
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder, RunRecord
from cluster_reconciler.actors.runs.control.run_dir.moved_outputs import with_moved_outputs
from cluster_reconciler.messages.codes import WaitKind
lazy from cluster_reconciler.actors.runs.control.run_dir import killed, passes
lazy from cluster_reconciler.actors.runs.control.run_dir.recorded import RecordedSource

type RunFiles = RunFolder | RecordedSource
"""What a run has on disk: a folder in the state directory, or only the records of its jobs."""


def as_folder(files: RunFiles) -> RunFolder:
    """Return a `RunFolder` for the run.  If only job records are left, its path does not exist."""
    return files if isinstance(files, RunFolder) else RunFolder(files.path)


def saved_status_source(files: RunFiles) -> StoredSource | RecordedSource:
    """Return an object that reads the run's status from disk, without asking a reconciler."""
    return StoredSource(files) if isinstance(files, RunFolder) else files


class StoredSource:
    """Reads a run as its reconciler last stored it, whether it is up, was killed or has ended."""

    def __init__(self, folder: RunFolder) -> None:
        self._folder = folder

    def files(self) -> RunFolder:
        """Return the run's folder."""
        return self._folder

    def state_file(self) -> Path:
        """Return where the run's state file belongs.  A Python program may choose that place."""
        record = self._folder.record()
        if record and os.path.isfile(record.program):
            return Path(record.program)
        return self._folder.store

    def has_ended(self) -> bool:
        """Return whether the run is over, so that its folder has moved among the ended runs."""
        return is_archived(self._folder)

    def status(self, *, details: bool) -> RunStatus:  # noqa: ARG002 - only a reconciler has details
        """Return the stored status."""
        return self.last_status()

    def mark_stale_results(self, status: RunStatus) -> None:
        """Decline to check which job results are out of date, as there is no reconciler to ask.

        The result None tells the caller to do that check itself, using the job records.
        """

    def collect_logs(self, *, follows: bool) -> None:
        """Do nothing, since only a reconciler collects the nodes' output."""

    def info(self) -> RunInfo:
        """Return the run's name, state and other basic facts, without reading its saved status."""
        folder = self._folder
        record = folder.record()
        pid = folder.pid()
        if pid is None and folder.newer_format_error():
            run = self._info_of_unreadable_run("needs upgrade", pid)
        elif record is None:
            run = self._info_of_unreadable_run("damaged" if pid is None else "starting", pid)
        elif pid is None:
            run = self._info_without_reconciler(record)
        else:
            run = self._info_from_record(
                record, "stopping" if folder.is_ending() else "starting", pid
            )
        if not self.has_ended():
            return run
        return replace(
            run,
            id=run_id_from_folder(folder),
            state="ended",
            pid=None,
            unattended_left=None,
            left=0,
        )

    def _info_of_unreadable_run(self, state: RunState, pid: int | None) -> RunInfo:
        path = self._folder.path
        origin = self._folder.origin()
        number = path.name.rpartition("-")[0]
        run_id = int(number) if number.isdecimal() else None
        return RunInfo(origin.name or number, path.name, str(path), state, pid, run_id, origin.file)

    def _info_from_record(self, record: RunRecord, state: RunState, pid: int | None) -> RunInfo:
        """Build the run's summary for `ps` and `status` from the content of `run.json`."""
        folder = self._folder
        return RunInfo(
            record.label,
            folder.path.name,
            str(folder.path),
            state,
            pid,
            record.run_id,
            record.file,
            record.background,
            record.started_at,
            record.unattended,
            left=len(record.left),
            other_host=folder.remote_reconciler_host(),
            finishes_jobs=record.finishes_jobs,
            commands=record.commands,
            scheduled=record.scheduled,
        )

    def _info_without_reconciler(self, record: RunRecord) -> RunInfo:
        """Summarize a run whose reconciler is down, estimating its spend and remaining time."""
        folder = self._folder
        alone = 0.0
        left = None
        with suppress(OSError):
            alone = max(0.0, time.time() - folder.lock.stat().st_mtime)
            left = max(0.0, record.unattended - alone)
        spend = estimate_spend_from_state_file(self.state_file(), record.machines_last, alone)
        queue = folder.slurm_queue()
        run = self._info_from_record(record, "running", None)
        run = replace(run, spend=spend, next_pass=queue.next_pass if queue else "")
        if queue and not folder.is_ending():
            return run
        has_one_provider = len(record.providers.keys() - record.unused) == 1
        if left and spend and spend.ends_in is not None and has_one_provider:
            # The nodes cannot outlast their rented machines, which end after `spend.ends_in`.
            left = min(left, spend.ends_in)
        return replace(run, state="unattended", unattended_left=left, scheduled=False)

    def spend(self) -> SpendView | None:
        """Return the run's estimated spending, from its state file."""
        return self.info().spend or estimate_spend_from_state_file(self.state_file(), None, 0.0)

    def results(self, *, finds_outputs: bool = True) -> RunStatus | None:
        """Read the final status that the run saved when it began to shut down, or return None if it
        saved none.

        Only runs with jobs or outputs save one.  A later run may have moved the output folders, so
        their current paths are looked up.  Pass `finds_outputs=False` to skip that slow step.
        """
        status = self._read_status("results.json")
        if status is None:
            return None
        if finds_outputs and self.has_ended():
            status = with_moved_outputs(status)
        run = self.info()
        run = replace(run, wanted=status.run.wanted, spend=run.spend or status.run.spend)
        return replace(status, run=with_job_counts(run, status.nodes, groups=status.groups))

    def last_status(self) -> RunStatus:
        """Return the run's status as it was last saved to disk.

        Nodes that were active then may be gone by now.  They are shown as "unknown", or as
        "stopped" if the run has ended.
        """
        if results := self.results():
            if self.has_ended():
                return results
            nodes = killed.with_remaining_nodes_unknown(results.nodes, self.state_file())
            run = with_job_counts(results.run, nodes, groups=results.groups)
            return replace(results, run=run, nodes=nodes)
        last = self._read_status_with_changes()
        info = self.info()
        if last is None:
            return RunStatus(info, datetime.now(UTC))
        unseen = "stopped" if self.has_ended() else "unknown"
        nodes = tuple(
            node if node.state == "stopped" or node.result else node.without_live_state(unseen)
            for node in last.nodes
        )
        if any(node.is_job for node in nodes) and self._folder.pid() is None:
            nodes = killed.with_stored_results(nodes, self.state_file())
        has_all_results = all(node.result for node in nodes if node.is_job)
        return RunStatus(
            with_job_counts(replace(info, wanted=last.run.wanted), nodes, groups=last.groups),
            datetime.now(UTC),
            last.generation,
            finished=last.finished and has_all_results,
            failure=last.failure,
            groups=tuple(replace(group.without_live_state(), running=0) for group in last.groups),
            nodes=nodes,
            differences=last.differences,
            results_wait=last.results_wait,
            is_warm=last.is_warm and has_all_results,
        )

    def status_from_last_pass(self) -> RunStatus | None:
        """Return the status that the latest pass stored, updated with what Slurm says now.

        Return None if no pass runs and none will follow.
        """
        last = self._read_status_with_changes()
        info = self.info()
        if info.state not in {"starting", "running", "stopping"}:
            return None
        if last is None or info.state == "stopping":
            return self.last_status()
        queue = self._folder.slurm_queue() if info.pid is None else None
        nodes = queue.with_slurm_job_states(last.nodes) if queue else last.nodes
        running = [node.group for node in nodes if node.state == "running"]
        info = replace(info, state="running", wanted=last.run.wanted, running=len(running))
        leaving = last.leaving
        # `jobs` is None if Slurm did not answer.  It is then unknown whether the run goes on once
        # the user logs out, so give no advice on that.
        if queue and queue.jobs is None:
            leaving = None
        elif info.scheduled:
            leaving = managed_run_power_off_advice(
                "Slurm", nodes, passes.why_passes_are_stuck(self._folder.path, queue)
            )
        return replace(
            last,
            run=with_job_counts(info, nodes, groups=last.groups),
            at=datetime.now(UTC),
            nodes=nodes,
            groups=tuple(replace(g, running=running.count(g.group)) for g in last.groups),
            started=last.started or not nodes_blocking_startup(nodes),
            found=None,
            leaving=leaving,
        )

    def queued_nodes(self) -> list[NodeView]:
        """Return the nodes that were in a scheduler's queue when the status was last stored."""
        last = self._read_status_with_changes()
        nodes = last.nodes if last else ()
        return [node for node in nodes if node.machine and node.wait_kind == WaitKind.QUEUE]

    def raw_status(self) -> RunStatus | None:
        """Return the status as it was saved, or None if there is none.

        This is quicker than `last_status`, which also updates the status from the state file.
        """
        return self._read_status("results.json") or self._read_status_with_changes()

    def unconnected_nodes(self) -> list[NodeView]:
        """Return the nodes to which the running reconciler cannot open a connection yet."""
        last = self._read_status_with_changes() if self._folder.pid() else None
        return [n for n in last.nodes if n.wait_kind == WaitKind.CONNECTION] if last else []

    def _read_status_with_changes(self) -> RunStatus | None:
        """Read `status.json` and apply the changes logged since.  Return None if unreadable."""
        changes = status_changes.read_change_lines(self._folder.path)
        whole = self._read_status("status.json")
        return whole and status_changes.apply_status_changes(whole, changes)

    def _read_status(self, name: str) -> RunStatus | None:
        with suppress(OSError, ValueError, msgspec.DecodeError):
            return msgspec.json.decode((self._folder.path / name).read_bytes(), type=RunStatus)
        return None
