"""Works out which version of its `inputs` each job has really seen.

A local job has links to the originals, which may change while it runs.  Any other machine gets one
copy, at its first start, which then serves all its retries and tasks.
"""

import os
import threading
from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import datetime
from time import monotonic

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.records.groups import portable_digest
from cluster_reconciler.actors.records.summary import is_absent
from cluster_reconciler.decider import Life, ManagedNode
from cluster_reconciler.decider.state import lifecycle_of
from cluster_reconciler.executors.input_hashes import InputFiles, Scan
from cluster_reconciler.executors.made_from import (
    WAIT_S,
    Fingerprinter,
    InputUse,
    own_files_of,
    sources_of,
)
from cluster_reconciler.messages import NodeAttemptId
from cluster_reconciler.messages.records import MIXED, OWN_FILES, STAMPED, Fingerprints, JobRecord

Inputs = dict[str, str | None]
POLL_S = 0.2
OWN_WAIT_S = 20.0
"""How long a task waits for the hashes of its own files.  Slower ones are added after its end."""


class _Check(Struct, frozen=True):
    """A request to hash a job's input again after `ended`, the monotonic time of its exit."""

    job: JobRecord
    name: str
    use: InputUse
    ended: float


class JobInputs:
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
        self._copies: dict[NodeAttemptId, Inputs | None] = {}
        """The inputs that this reconciler has sent to each machine."""
        self._own: dict[NodeAttemptId, str | None] = {}
        """The fingerprint of the own files that each task had at its first start, if known."""
        self._taken_over: dict[NodeAttemptId, datetime | None] = {}
        """The machines that may hold inputs from an earlier reconciler, with their start times."""
        self._checked: dict[NodeAttemptId, int] = {}
        """Maps each attempt to the number of the last life that `at_end` has handled."""
        self._pending: dict[InputFiles, list[_Check]] = {}
        """Maps each input to its open checks.  One thread serves each entry."""
        self._is_closed = threading.Event()
        self._lock = threading.Lock()

    def begin(self) -> None:
        """Remember which machines an earlier process left running, since their input data is
        unknown.

        Call this before the cluster handles its first message.
        """
        for node in self._view.nodes().values():
            # Without a stored start time, the node bears the time of the takeover.
            is_dated = node.started_at != node.retry.ambiguous_since
            self._taken_over[node.attempt] = node.started_at if is_dated else None
            if node.life and node.life.began_at:
                self._own[node.attempt] = None

    def destroyed(self, node: ManagedNode) -> None:
        """Discard the cached input hashes of a node whose machine has been destroyed."""
        self._copies.pop(node.attempt, None)
        self._own.pop(node.attempt, None)
        self._checked.pop(node.attempt, None)

    def at_start(self, node: ManagedNode, life: Life) -> Fingerprints:
        """Return the fingerprints of the code, variables and data for a command about to start."""
        given = self._shared_at_start(node, life)
        if files := own_files_of(node.record.desired):
            own = self._own_at_start(node, files)
            return replace(given, inputs=(given.inputs or {}) | {OWN_FILES: own})
        return given

    def absent_summary(self, node: ManagedNode) -> str:
        """Return the job's `summary` if it has a local `workdir` without such a file, or ""."""
        spec, summary = node.record.desired, lifecycle_of(node).summary
        workdir = os.path.expanduser(spec.shape.options.get("workdir", ""))
        is_local = workdir and spec.provider in self._linking
        return summary if summary and is_local and is_absent(workdir, summary) else ""

    def _own_at_start(self, node: ManagedNode, files: InputFiles) -> str | None:
        """Return the fingerprint of a task's own files.

        A later try may find those of the first, so a change in between makes its result stale.
        """
        scan = self._fingerprinter.scan(files, OWN_WAIT_S)
        now = scan.fingerprint if scan else None
        first = self._own.setdefault(node.attempt, now)
        if first is None or now is None:
            return None
        return now if now == first else f"{first}{MIXED}{now}"

    def _shared_at_start(self, node: ManagedNode, life: Life) -> Fingerprints:
        spec = node.record.desired
        sources = sources_of(spec, portable_digest(spec))
        if spec.provider in self._linking:
            return self._fingerprinter.now(sources, life.code, may_reuse=True)
        sources = replace(sources, workdir="")  # That folder is on another machine.
        machine = life.place.attempt if life.place else node.attempt
        unknown: Inputs = dict.fromkeys(sources.inputs)
        held = unknown if machine in self._taken_over else self._copies.get(machine)
        if held is not None:
            given = self._fingerprinter.now(replace(sources, inputs={}), life.code)
            return replace(given, inputs=held)
        given = self._fingerprinter.now(sources, life.code)
        self._copies[machine] = given.inputs
        return given

    def at_end(self, node: ManagedNode, life: Life, job: JobRecord, results: str) -> None:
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
        if own := own_files_of(spec):
            inputs[OWN_FILES] = own
        for name, files in inputs.items():
            since = self._got_inputs_at(node, life, name)
            if since is None:
                continue
            before = (job.made_from.inputs or {}).get(name)
            if before and (not is_linked or MIXED in before or STAMPED in before):
                continue  # A copy cannot change, and either mark comes from an earlier check.
            use = InputUse(
                node=job.node,
                source=files.location,
                fingerprint=before,
                since=self._to_wall_time(since),
                is_linked=is_linked,
                results=results,
            )
            scan = self._fingerprinter.scan(files, WAIT_S, may_reuse=True)
            if scan and scan.began >= ended:
                self._settle(_Check(job, name, use, ended), scan)
                continue
            with self._lock, suppress(RuntimeError):  # Without a thread, the record stays as it is.
                if files not in self._pending:
                    _in_thread(self._check_later, files)
                check = _Check(job, name, replace(use, is_late=True), ended)
                self._pending.setdefault(files, []).append(check)

    def close(self, seconds: float) -> None:
        """Check the inputs of all ended jobs that are still unchecked, for at most `seconds`."""
        with self._lock:
            self._is_closed.set()
            unchecked = [files for files, checks in self._pending.items() if checks]
        deadline = monotonic() + seconds
        scans = dict[InputFiles, Scan | None]()

        def scan(files: InputFiles) -> None:
            scans[files] = self._fingerprinter.last_scan(files)

        with suppress(RuntimeError):
            for thread in [_in_thread(scan, files) for files in unchecked]:
                thread.join(deadline - monotonic())
        for files in unchecked:
            for check in self._pending[files]:
                self._settle(check, scans.get(files))

    def _got_inputs_at(self, node: ManagedNode, life: Life, name: str) -> datetime | None:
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

    def _check_later(self, files: InputFiles) -> None:
        """Keep hashing the input `files` until all ended jobs that used it have been checked."""
        while not self._is_closed.wait(POLL_S):
            scan = self._fingerprinter.scan(files, None, may_reuse=True)
            with self._lock:
                if self._is_closed.is_set():
                    return
                for check in self._pending.pop(files):
                    if scan and scan.began < check.ended:
                        self._pending.setdefault(files, []).append(check)
                    else:
                        self._settle(check, scan)
                if files not in self._pending:
                    return

    def _settle(self, check: _Check, scan: Scan | None) -> None:
        """Update an input's hash in a job's record from `scan`.  Do nothing if that is None."""
        if scan is None:
            return
        fingerprint = self._fingerprinter.after_job(check.use, scan)
        if check.name == OWN_FILES and check.use.fingerprint and MIXED not in (fingerprint or ""):
            return  # A file that has joined its shard since has not reached the task.
        if fingerprint != check.use.fingerprint:
            self._correct(check.job, {check.name: fingerprint})


def _in_thread(work: Callable[[InputFiles], None], files: InputFiles) -> threading.Thread:
    thread = threading.Thread(target=work, args=(files,), name="late-hashes", daemon=True)
    thread.start()
    return thread
