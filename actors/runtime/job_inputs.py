"""Works out which version of its `inputs` each job has really seen.

A local job has links to the originals, which may change while it runs.  Any other machine gets one
copy, at its first start, which then serves all its retries and tasks.
"""

import threading
from collections.abc import Callable, Collection
from datetime import datetime

from msgspec.structs import replace

from cluster_reconciler.actors.records.groups import portable_digest
from cluster_reconciler.decider import ClusterState, Life, ManagedNode
from cluster_reconciler.executors.made_from import Fingerprinter, Sources, sources_of
from cluster_reconciler.messages import NodeAttemptId
from cluster_reconciler.messages.records import Fingerprints, JobRecord, MadeFrom

Inputs = dict[str, str | None]


class JobInputs:
    """Fingerprints what jobs get.  Its methods run in the threads that make provider calls."""

    def __init__(
        self,
        fingerprinter: Fingerprinter,
        linking: Collection[str],
        state: Callable[[], ClusterState],
        to_wall_time: Callable[[datetime], datetime],
    ) -> None:
        """`linking` names the providers that give their nodes links instead of copies."""
        self._fingerprinter, self._linking = fingerprinter, linking
        self._state, self._to_wall_time = state, to_wall_time
        self._copies: dict[NodeAttemptId, Inputs | None] = {}
        """What each machine that this reconciler created holds, or None before its first start."""
        self._checked: dict[NodeAttemptId, int] = {}
        """The number of each attempt's latest life whose end has been checked."""
        self._unhashed: dict[tuple[str, str], list[tuple[JobRecord, datetime]]] = {}
        """By an input's name and path, the jobs that ended before it was hashed."""
        self._lock = threading.Lock()

    def created(self, node: ManagedNode) -> None:
        """Note that the node's machine is new, and so has no inputs yet."""
        self._copies.setdefault(node.attempt, None)

    def destroyed(self, node: ManagedNode) -> None:
        """Forget the node's machine."""
        self._copies.pop(node.attempt, None)
        self._checked.pop(node.attempt, None)

    def at_start(self, node: ManagedNode, life: Life) -> Fingerprints:
        """Return what the command or setup that is about to start is given."""
        spec = node.record.desired
        sources = sources_of(spec, portable_digest(spec))
        if spec.provider in self._linking:
            return self._fingerprinter.now(sources, life.code, may_reuse=True)
        machine = life.place.attempt if life.place else node.attempt
        held = self._copies.get(machine, dict.fromkeys(sources.inputs))
        if held is not None:
            given = self._fingerprinter.now(replace(sources, inputs={}), life.code)
            return replace(given, inputs=held)
        given = self._fingerprinter.now(sources, life.code)
        self._copies[machine] = given.inputs
        return given

    def at_end(
        self, node: ManagedNode, life: Life, job: JobRecord
    ) -> list[tuple[JobRecord, Inputs]]:
        """Check the inputs of a command that has ended, once.  Return the records to correct."""
        spec = node.record.desired
        is_linked, sources = spec.provider in self._linking, sources_of(spec, None)
        machine = self._state().nodes.get(life.place.node) if life.place else node
        if machine and life.place and machine.attempt != life.place.attempt:
            machine = None
        since = life.began_at if is_linked else machine.started_at if machine else None
        if since is None or self._checked.get(node.attempt) == life.number:
            return []
        self._checked[node.attempt], since = life.number, self._to_wall_time(since)
        made = self._fingerprinter.after_job(
            job.node, sources, job.made_from, since, is_linked=is_linked
        )
        inputs = made.inputs or {}
        corrections = [(job, inputs)] if made != job.made_from else []
        for name, path in sources.inputs.items():
            if inputs.get(name):
                corrections += self._fill_in(name, path)
            else:
                with self._lock:
                    self._unhashed.setdefault((name, path), []).append((job, since))
        return corrections

    def _fill_in(self, name: str, path: str) -> list[tuple[JobRecord, Inputs]]:
        """Give an input's fingerprint to the jobs that ended too early, if it is older than all."""
        with self._lock:
            jobs = self._unhashed.pop((name, path), [])
        if not jobs:
            return []
        sources, unknown = Sources(inputs={name: path}), MadeFrom(inputs={name: None})
        earliest = min(since for _, since in jobs)
        made = self._fingerprinter.after_job("", sources, unknown, earliest, is_linked=False)
        return [(job, made.inputs or {}) for job, _ in jobs]
