"""Works out which version of its `inputs` each job has really seen.

A local job has links to the originals, which may change while it runs.  Any other machine gets one
copy, at its first start, which then serves all its retries and tasks.
"""

import threading
from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import datetime

from msgspec.structs import replace

from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.records.groups import portable_digest
from cluster_reconciler.decider import Life, ManagedNode
from cluster_reconciler.executors.made_from import Fingerprinter, sources_of
from cluster_reconciler.messages import NodeAttemptId
from cluster_reconciler.messages.records import Fingerprints, JobRecord

Inputs = dict[str, str | None]


class JobInputs:
    """Hashes the code and data that each job receives, so that later changes can be detected.

    Its methods run in the threads that make provider calls.
    """

    def __init__(
        self,
        fingerprinter: Fingerprinter,
        linking: Collection[str],
        driver: Driver,
        to_wall_time: Callable[[datetime], datetime],
        correct: Callable[[JobRecord, Inputs], None],
    ) -> None:
        """Prepare to track which code and data each job of the cluster receives.

        `linking` names the providers that link to input data instead of copying it.  `correct(job,
        hashes)` updates the input hashes in a job's record, and may be called from any thread.
        """
        self._fingerprinter, self._linking = fingerprinter, linking
        self._driver = driver
        self._to_wall_time, self._correct = to_wall_time, correct
        self._copies: dict[NodeAttemptId, Inputs | None] = {}
        """The inputs that this reconciler has sent to each machine."""
        self._taken_over: dict[NodeAttemptId, datetime | None] = {}
        """The machines that may hold inputs from an earlier reconciler, with their start times."""
        self._checked: dict[NodeAttemptId, int] = {}
        """For each attempt, the number of the last execution that `at_end` has checked."""
        self._unhashed: dict[tuple[str, str], list[tuple[JobRecord, datetime]]] = {}
        """By an input's name and path, the jobs that ended before it was hashed."""
        self._lock = threading.Lock()

    def begin(self) -> None:
        """Remember which machines an earlier process left running, since their input data is
        unknown.

        Call this before the cluster handles its first message.
        """
        for node in self._driver.state.nodes.values():
            # Without a stored start time, the node bears the time of the takeover.
            is_dated = node.started_at != node.retry.ambiguous_since
            self._taken_over[node.attempt] = node.started_at if is_dated else None

    def destroyed(self, node: ManagedNode) -> None:
        """Discard the cached input hashes of a node whose machine has been destroyed."""
        self._copies.pop(node.attempt, None)
        self._checked.pop(node.attempt, None)

    def at_start(self, node: ManagedNode, life: Life) -> Fingerprints:
        """Return the fingerprints of the code, variables and data for a command about to start."""
        spec = node.record.desired
        sources = sources_of(spec, portable_digest(spec))
        if spec.provider in self._linking:
            return self._fingerprinter.now(sources, life.code, may_reuse=True)
        machine = life.place.attempt if life.place else node.attempt
        unknown: Inputs = dict.fromkeys(sources.inputs)
        held = unknown if machine in self._taken_over else self._copies.get(machine)
        if held is not None:
            given = self._fingerprinter.now(replace(sources, inputs={}), life.code)
            return replace(given, inputs=held)
        given = self._fingerprinter.now(sources, life.code)
        self._copies[machine] = given.inputs
        return given

    def at_end(self, node: ManagedNode, life: Life, job: JobRecord) -> None:
        """Recheck a job's input data after the job exits, and update the hashes in its record.

        Hashes that are still missing are computed in the background.
        """
        since = self._got_inputs_at(node, life)
        if since is None or self._checked.get(node.attempt) == life.number:
            return
        self._checked[node.attempt], since = life.number, self._to_wall_time(since)
        spec = node.record.desired
        sources = sources_of(spec, None)
        made = self._fingerprinter.after_job(
            job.node, sources, job.made_from, since, is_linked=spec.provider in self._linking
        )
        inputs = made.inputs or {}
        if made != job.made_from:
            self._correct(job, inputs)
        for key in (item for item in sources.inputs.items() if not inputs.get(item[0])):
            with self._lock, suppress(RuntimeError):  # Without a thread, the input stays unknown.
                if key not in self._unhashed:
                    threading.Thread(
                        target=self._fill_in, args=key, name="late-hashes", daemon=True
                    ).start()
                self._unhashed.setdefault(key, []).append((job, since))

    def _got_inputs_at(self, node: ManagedNode, life: Life) -> datetime | None:
        """Return the earliest time at which the job can have got its inputs, if that is known."""
        if node.record.desired.provider in self._linking:
            return life.began_at
        machine = self._driver.state.nodes.get(life.place.node) if life.place else node
        if machine is None or (life.place and machine.attempt != life.place.attempt):
            return None
        return self._taken_over.get(machine.attempt, machine.started_at)

    def _fill_in(self, name: str, path: str) -> None:
        """Hash the input data at `path`, and update the records of jobs that ended without that
        hash.

        A job is skipped if the data has changed since the job received it.
        """
        while True:
            with self._lock:
                if not (jobs := self._unhashed.pop((name, path))):
                    return
                self._unhashed[name, path] = []
            scan = self._fingerprinter.scan(path, None, may_reuse=True)
            for job, since in jobs:
                if scan and scan.changed_at < since.timestamp():
                    self._correct(job, {name: scan.fingerprint})
