"""Works out which version of its `inputs` each job has really seen.

A local job has links to the originals, which may change while it runs.  Any other machine gets one
copy, at its first start, which then serves all its retries and tasks.
"""

import os
import threading
from collections.abc import Callable, Collection
from datetime import datetime
from functools import partial
from time import monotonic

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.results.records.groups import portable_command_digest
from cluster_reconciler.actors.results.records.summary import is_summary_absent
from cluster_reconciler.decider import Life, ManagedNode
from cluster_reconciler.decider.state import lifecycle_of
from cluster_reconciler.executors.made_from import (
    WAIT_S,
    Fingerprinter,
    InputUse,
    per_task_files_of,
    sources_of,
)
from cluster_reconciler.executors.sources.input_hashes import InputFiles, InputHashScan
from cluster_reconciler.executors.sources.listings import Listing
from cluster_reconciler.executors.sources.workdir_code import hash_named_files
from cluster_reconciler.executors.support.background import NO_LIMIT, BackgroundRunner, Loop, Round
from cluster_reconciler.messages import NodeAttemptId
from cluster_reconciler.messages.records import MIXED, OWN_FILES, STAMPED, Fingerprints, JobRecord

Inputs = dict[str, str | None]
POLL_S = 0.2
OWN_WAIT_S = 20.0
"""How long a task waits for the hashes of its own files.  Slower ones are added after its end."""


class _InputRecheck(Struct, frozen=True):
    """A request to hash a job's input again after `ended`, the monotonic time of its exit."""

    job: JobRecord
    name: str
    use: InputUse
    ended: float


def _workdir(node: ManagedNode) -> str:
    return os.path.expanduser(node.record.desired.shape.options.get("workdir", ""))


class JobInputHasher:
    """Hashes the code and data that each job receives, so that later changes can be detected.

    Its methods run in the threads that make provider calls.
    """

    def __init__(
        self,
        fingerprinter: Fingerprinter,
        linking: Collection[str],
        view: DriverView,
        to_wall_time: Callable[[datetime], datetime],
        correct: Callable[[JobRecord, Inputs], None],
        background: BackgroundRunner,
    ) -> None:
        """Prepare to track which code and data each job of the cluster receives.

        `linking` names the providers that link to input data instead of copying it.  `correct(job,
        hashes)` updates the input hashes in a job's record, and may be called from any thread.
        """
        self._fingerprinter = fingerprinter
        self._linking = linking
        self._view = view
        self._to_wall_time = to_wall_time
        self._correct = correct
        self._background = background
        self._copies: dict[NodeAttemptId, Inputs | None] = {}
        """The inputs that this reconciler has sent to each machine."""
        self._own: dict[NodeAttemptId, str | None] = {}
        """The fingerprint of the own files that each task had at its first start, if known."""
        self._setups: dict[NodeAttemptId, tuple[Listing, str]] = {}
        """What each machine's `setup` ran with in a local `workdir`: the hashes of the files that
        the setup names, and the fingerprint of the whole folder.

        If one of those files is edited, a restart repeats the setup.  A job that starts without
        that repetition is recorded as made from both versions of the folder.
        """
        self._taken_over: dict[NodeAttemptId, datetime | None] = {}
        """The machines that may hold inputs from an earlier reconciler, with their start times."""
        self._checked: dict[NodeAttemptId, int] = {}
        """Maps each attempt to the number of the last life that `recheck_at_end` has handled."""
        self._pending: dict[InputFiles, list[_InputRecheck]] = {}
        """Maps each input to its open checks.  One thread serves each entry."""
        self._is_closed = False
        self._lock = threading.Lock()

    def note_inherited_machines(self) -> None:
        """Remember which machines an earlier process left running, since their input data is
        unknown.

        Call this before the cluster handles its first message.
        """
        for node in self._view.nodes().values():
            # Treat the machine's start time as unknown if the state file did not have it.  In that
            # case, `started_at` and `ambiguous_since` both hold the time of the takeover.
            is_dated = node.started_at != node.retry.ambiguous_since
            self._taken_over[node.attempt] = node.started_at if is_dated else None
            if node.life and node.life.began_at:
                self._own[node.attempt] = None

    def discard_cached_input_hashes(self, node: ManagedNode) -> None:
        """Discard the cached input hashes of a node whose machine has been destroyed."""
        self._copies.pop(node.attempt, None)
        self._own.pop(node.attempt, None)
        self._setups.pop(node.attempt, None)
        self._checked.pop(node.attempt, None)

    def note_start(self, node: ManagedNode, life: Life) -> None:
        """Remember the files that the node's `setup` names, if it has a local `workdir`."""
        spec, setup = node.record.desired, lifecycle_of(node).setup
        if not (setup and spec.provider in self._linking and _workdir(node)):
            return
        # Hash only the scripts before the setup runs, because it may write the other files that it
        # names.  Those are hashed when the command starts.
        files = hash_named_files(_workdir(node), setup, scripts_only=life.is_setup)
        if life.is_setup:
            given = self._shared_fingerprints(node, life)
            self._setups[node.attempt] = files, given.workdir or ""
        elif ran := self._setups.get(node.attempt):
            self._setups[node.attempt] = files | ran[0], ran[1]

    def has_old_setup(self, node: ManagedNode) -> bool:
        """Return whether a `workdir` file has changed since the machine's `setup` used it."""
        files, _ = self._setups.get(node.attempt, ({}, ""))
        now = hash_named_files(_workdir(node), lifecycle_of(node).setup) if files else {}
        return any(now.get(path, digest) != digest for path, digest in files.items())

    def fingerprint_at_start(self, node: ManagedNode, life: Life) -> Fingerprints:
        """Return the fingerprints of the code, variables and data for a command about to start."""
        given = self._shared_fingerprints(node, life)
        if (ran := self._setups.get(node.attempt)) and self.has_old_setup(node):
            given = replace(given, workdir=f"{ran[1]}{MIXED}{given.workdir or ''}")
        if files := per_task_files_of(node.record.desired):
            own = self._task_files_fingerprint(node, files)
            return replace(given, inputs=(given.inputs or {}) | {OWN_FILES: own})
        return given

    def missing_summary_file_name(self, node: ManagedNode) -> str:
        """Return the name of the job's metrics file if its local `workdir` lacks it, or else ""."""
        spec, summary = node.record.desired, lifecycle_of(node).summary
        workdir = _workdir(node)
        is_local = workdir and spec.provider in self._linking
        return summary if summary and is_local and is_summary_absent(workdir, summary) else ""

    def _task_files_fingerprint(self, node: ManagedNode, files: InputFiles) -> str | None:
        """Return the hash of the input files that only this task gets, such as its row's files.

        A retry may still see the files that were sent for the first try.  If they have changed
        since, both hashes are combined, which makes the result stale.
        """
        scan = self._fingerprinter.hash_input(files, OWN_WAIT_S)
        now = scan.fingerprint if scan else None
        first = self._own.setdefault(node.attempt, now)
        if first is None or now is None:
            return None
        return now if now == first else f"{first}{MIXED}{now}"

    def _shared_fingerprints(self, node: ManagedNode, life: Life) -> Fingerprints:
        """Return the hashes of the code, variables and inputs that the group's tasks share."""
        spec = node.record.desired
        sources = sources_of(spec, portable_command_digest(spec))
        if spec.provider in self._linking:
            return self._fingerprinter.current_fingerprints(sources, life.code, may_reuse=True)
        # Do not hash the `workdir`, because it is on another machine.
        sources = replace(sources, workdir="")
        machine = life.place.attempt if life.place else node.attempt
        unknown: Inputs = dict.fromkeys(sources.inputs)
        held = unknown if machine in self._taken_over else self._copies.get(machine)
        if held is not None:
            given = self._fingerprinter.current_fingerprints(replace(sources, inputs={}), life.code)
            return replace(given, inputs=held)
        given = self._fingerprinter.current_fingerprints(sources, life.code)
        self._copies[machine] = given.inputs
        return given

    def recheck_at_end(self, node: ManagedNode, life: Life, job: JobRecord, results: str) -> None:
        """Recheck a job's input data after the job exits, and update the hashes in its record.

        Data that is slow to scan is checked in the background, for many jobs at once.  `results` is
        the folder of the job's records, or "".
        """
        if self._checked.get(node.attempt) == life.number:
            return
        self._checked[node.attempt] = life.number
        spec = node.record.desired
        is_linked = spec.provider in self._linking
        ended = monotonic()
        inputs = sources_of(spec, None).input_files()
        if own := per_task_files_of(spec):
            inputs[OWN_FILES] = own
        for name, files in inputs.items():
            since = self._input_received_time(node, life, name)
            if since is None:
                continue
            before = (job.made_from.inputs or {}).get(name)
            if before and (not is_linked or MIXED in before or STAMPED in before):
                # Do not hash this input again.  If it is not linked, the node has its own copy,
                # which edits cannot affect.  `MIXED` or `STAMPED` in the hash means that the input
                # was already rechecked.
                continue
            use = InputUse(
                node=job.node,
                source=files.location,
                fingerprint=before,
                since=self._to_wall_time(since),
                is_linked=is_linked,
                results=results,
            )
            scan = self._fingerprinter.hash_input(files, WAIT_S, may_reuse=True)
            if scan and scan.began >= ended:
                self._update_recorded_hash(_InputRecheck(job, name, use, ended), scan)
                continue
            with self._lock:
                if files not in self._pending:
                    self._start_hashing(partial(self._recheck_pending, files), after=POLL_S)
                check = _InputRecheck(job, name, replace(use, is_late=True), ended)
                self._pending.setdefault(files, []).append(check)

    def close(self, seconds: float) -> None:
        """Check the inputs of all ended jobs that are still unchecked, for at most `seconds`."""
        with self._lock:
            self._is_closed = True
            unchecked = [files for files, checks in self._pending.items() if checks]
        deadline = monotonic() + seconds
        scans = dict[InputFiles, InputHashScan | None]()

        def scan(files: InputFiles) -> None:
            """Hash one input's files as they are after the jobs, and put the result in `scans`."""
            scans[files] = self._fingerprinter.hash_input_after_job(files)

        for hashing in [self._start_hashing(partial(scan, files)) for files in unchecked]:
            hashing.join(deadline - monotonic())
            hashing.stop()
        for files in unchecked:
            for check in self._pending[files]:
                self._update_recorded_hash(check, scans.get(files))

    def _input_received_time(self, node: ManagedNode, life: Life, name: str) -> datetime | None:
        """Return the earliest time at which the job can have got this input, if that is known."""
        if name == OWN_FILES:
            if self._own.get(node.attempt):
                return life.began_at
            return self._taken_over.get(node.attempt, node.started_at)
        if node.record.desired.provider in self._linking:
            return life.began_at
        machine = self._view.node(life.place.node) if life.place else node
        if machine is None or (life.place and machine.attempt != life.place.attempt):
            return None
        return self._taken_over.get(machine.attempt, machine.started_at)

    def _start_hashing(self, step: Round, after: float = 0.0) -> Loop:
        # Set no deadline, because the fingerprinter has its own warning about slow inputs.
        name = "the check of finished jobs' inputs"
        return self._background.repeat(
            name, step, thread="late-hashes", after=after, limit_s=NO_LIMIT
        )

    def _recheck_pending(self, files: InputFiles) -> float | None:
        """Hash the input `files` for the ended jobs.  Return None once all are checked."""
        if self._is_closed:
            return None
        scan = self._fingerprinter.hash_input(files, None, may_reuse=True)
        with self._lock:
            if self._is_closed:
                return None  # type: ignore[unreachable]
            later = []
            for check in self._pending[files]:
                if scan and scan.began < check.ended:
                    later.append(check)
                else:
                    self._update_recorded_hash(check, scan)
            self._pending[files] = later
            if later:
                return POLL_S
            del self._pending[files]
            return None

    def _update_recorded_hash(self, check: _InputRecheck, scan: InputHashScan | None) -> None:
        """Update an input's hash in a job's record from `scan`.  Do nothing if that is None."""
        if scan is None:
            return
        fingerprint = self._fingerprinter.fingerprint_after_job(check.use, scan)
        if check.name == OWN_FILES and check.use.fingerprint and MIXED not in (fingerprint or ""):
            # The task's own files have not changed, or the hash would contain `MIXED`.  Keep the
            # recorded hash, because the new one might include files that the task never received.
            return
        if fingerprint != check.use.fingerprint:
            self._correct(check.job, {check.name: fingerprint})
