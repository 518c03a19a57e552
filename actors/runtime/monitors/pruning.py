"""Reads the numbers of the trials in groups with `prune`, and cancels the poor ones.

`decider/pruning.py` has the rule.  Each round starts from the jobs' records, which keep the values
at the rungs, so a later reconciler continues where this one stopped.
"""

import threading
import time
from collections.abc import Callable, Iterator
from functools import cache

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.records.recorder import Recorder
from cluster_reconciler.actors.runtime.monitors.cohorts import Cohorts
from cluster_reconciler.actors.runtime.monitors.trial_numbers import (
    Curve,
    Lack,
    PrintedTrial,
    Source,
    SummaryTrial,
    values_of,
)
from cluster_reconciler.actors.system.text import one_line
from cluster_reconciler.decider import ManagedNode
from cluster_reconciler.decider.life import RUNNING
from cluster_reconciler.decider.orders.verdicts import may_be_pruned
from cluster_reconciler.decider.pruning import goes_on, to_prune
from cluster_reconciler.decider.state import life_of
from cluster_reconciler.executors.origins import Listing, names_in
from cluster_reconciler.messages import ClusterShape, LogicalNodeId, OrderNodes, RunNodeGroupSpec
from cluster_reconciler.messages.lifecycle import Prune
from cluster_reconciler.messages.records import JobRecord, Rungs, RungValues, TaskKey, task_key

PAUSE_MIN_S = 0.5
PAUSE_MAX_S = 15.0
CPU_SHARE = 0.01
"""The share of a core for the rounds.  A large sweep gets longer pauses, and so is pruned later."""
CLOSE_S = 2.0

Warn = Callable[[str, str | None], None]
_TryKey = tuple[str, int, int]


def _try_of(job: JobRecord) -> _TryKey:
    return job.id, job.attempt, job.life


class _Try:
    """Holds what has been read of one try of a trial."""

    def __init__(self, job: JobRecord, basis: str) -> None:
        is_usable = job.rungs is not None and job.rungs.basis == basis
        self.rungs = job.rungs if job.rungs and is_usable else Rungs(basis)
        self.inherited = self.rungs.values
        """The values that an earlier reconciler has read."""
        self.reader: PrintedTrial | SummaryTrial | None = None
        self.lack: Lack | None = None
        self.goes_on = False


class _Sweep:
    """Follows the trials of one group, for as long as its settings stay the same."""

    def __init__(self, source: Source, view: DriverView, recorder: Recorder) -> None:
        self.basis = source.basis()
        self.source = source
        self._view = view
        self._recorder = recorder
        self._cohorts = Cohorts(recorder)
        self._tries: dict[_TryKey, _Try] = {}
        self._losers: set[_TryKey] = set()
        self._lacking: dict[Lack, list[str]] = {}

    def read(self, jobs: list[JobRecord], listed: Listing) -> list[JobRecord]:
        """Record the new values at the rungs, and return the jobs that count in a comparison."""
        counting = [*filter(self._counts, jobs)]
        known = self._tries
        self._tries = {}
        self._lacking = {}
        for job in counting:
            key = _try_of(job)
            own = self._tries[key] = known.get(key) or _Try(job, self.basis)
            self._update(job, own, listed)
            if own.lack and job.outcome == "succeeded" and job.start == self._recorder.start_id:
                self._lacking.setdefault(own.lack, []).append(job.node)
        return [job for job in counting if self._tries[_try_of(job)].rungs.values]

    def _counts(self, job: JobRecord) -> bool:
        """Return whether the job's try stands: it was not given up, and has not failed."""
        if job.outcome != "started":
            return job.outcome == "succeeded" or job.pruned is not None
        node = self._node_of(job)
        return node is not None and (life_of(node).phase is RUNNING or life_of(node).has_succeeded)

    def _node_of(self, job: JobRecord) -> ManagedNode | None:
        """Return the job's node, unless that has gone on to another try."""
        node = self._view.node(LogicalNodeId(job.node))
        if node is None or node.life is None or job.start != self._recorder.start_id:
            return None
        return node if (node.attempt, node.life.number) == (job.attempt, job.life) else None

    def _update(self, job: JobRecord, own: _Try, listed: Listing) -> None:
        # What a pruned trial reports while it stops must not change the verdicts on the others.
        if own.rungs.is_final or (job.pruned and own.rungs.values):
            own.reader = None
            return
        own.reader = own.reader or self._new_reader()
        curve = own.reader.read(job, listed)
        found = values_of(self.source.prune, curve, own.inherited)
        values: RungValues = {}
        if not isinstance(found, Lack):
            values = found
        elif found in {Lack.NUMBER, Lack.STEP}:  # A file may be missing for a moment, or for good.
            values = own.rungs.values
        own.lack = found if isinstance(found, Lack) and not values else None
        if isinstance(curve, Curve):
            own.goes_on = goes_on(values, curve.series.steps, curve.latest_step)
        # A trial is recorded as pruned while it still runs.
        is_final = job.outcome == "succeeded" or bool(job.pruned and job.ended_at)
        rungs = Rungs(self.basis, values, is_final)
        if rungs != own.rungs:
            own.rungs = rungs
            self._recorder.add_rungs(job, rungs)

    def _new_reader(self) -> PrintedTrial | SummaryTrial:
        if self.source.patterns:
            return PrintedTrial(self.source, self._recorder.run_folder, self._recorder.homes())
        return SummaryTrial(self.source)

    def orders(self, jobs: list[JobRecord], shape: ClusterShape) -> Iterator[OrderNodes]:
        """Yield an order for each trial that has lost in this round and in the one before.

        The second round lets the news of a trial's end, or the rest of its log, arrive first.
        """
        lost_before = self._losers
        self._losers = set()
        running = {job.node: job for job in jobs if self._may_be_pruned(job)}
        going_on = {name for name, job in running.items() if self._tries[_try_of(job)].goes_on}
        for cohort in self._cohorts.of(jobs, shape) if running else ():
            trials = {job.node: self._tries[_try_of(job)].rungs.values for job in cohort}
            judged = filter(running.__contains__, trials)
            losers = to_prune(self.source.prune, trials, judged, going_on)
            for name, cause in losers.items():
                job = running[name]
                self._losers.add(_try_of(job))
                if _try_of(job) in lost_before:
                    yield OrderNodes(
                        "cancel", (name,), attempt=job.attempt, pruned=cause, life=job.life
                    )

    def _may_be_pruned(self, job: JobRecord) -> bool:
        node = self._node_of(job) if job.outcome == "started" else None
        # Until a takeover has reached the machine, the trial may be far beyond its known numbers.
        return node is not None and node.record.ready and may_be_pruned(node, self._view.desired)

    def warning(self, lack: Lack) -> str | None:
        """Return the warning about the trials that have succeeded with this lack, if any have."""
        nodes = self._lacking.get(lack)
        if not nodes:
            return None
        cause, remedy = _words_for(lack, self.source.prune, is_printed=bool(self.source.patterns))
        return f"prune cannot judge {nodes[0]}, which has ended {cause}; {remedy}"


def _words_for(lack: Lack, prune: Prune, *, is_printed: bool) -> tuple[str, str]:
    if lack is Lack.RUNG:
        return f"without {prune.number} at the first rung, step {prune.after}", "lower prune.after"
    if lack is Lack.RISING_STEP:
        remedy = 'count the epochs, as with step = "epoch {}"'
        if not is_printed:
            remedy = "count its summary's step across the epochs, or give each row a column epoch"
        return "with a step that has started over", remedy
    missing = prune.number if lack is Lack.NUMBER else f"a step for {prune.number}"
    remedy = "compare its log with the patterns in scalars"
    if not is_printed:
        remedy = f"its summary needs rows with the columns step and {prune.number}"
    return f"without reporting {missing}", remedy


class Pruning:
    """Runs the rounds for all groups with `prune`, in a thread of its own."""

    def __init__(
        self, view: DriverView, recorder: Recorder, tell: Callable[[OrderNodes], object], warn: Warn
    ) -> None:
        self._view = view
        self._recorder = recorder
        self._tell = tell
        self._warn = warn
        self._shape = view.desired.shape
        """The run's shape.  During a shutdown it stays the shape from before."""
        self._tasks: dict[str, list[TaskKey]] = {}
        self._sweeps: dict[str, _Sweep] = {}
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="pruning", daemon=True)

    def start(self) -> None:
        """Start the rounds, or warn that the system has no thread for them."""
        try:
            self._thread.start()
        except RuntimeError as error:
            self._warn("prune", f"no trial is pruned: {error}; use `restart --reconciler`")

    def close(self) -> None:
        """End the rounds with one that records the values of the trials that ended last."""
        self._closed.set()
        if self._thread.is_alive():
            self._thread.join(CLOSE_S)

    def _run(self) -> None:
        pause = PAUSE_MIN_S
        is_last = False
        while not is_last:
            is_last = self._closed.wait(pause)
            began = time.thread_time()
            try:
                if is_last:
                    self._recorder.flush()
                self.step()
                self._warn("prune", None)
            except Exception as error:  # noqa: BLE001 - the next round may work
                self._warn("prune", f"no trial is pruned for now: {one_line(repr(error))}")
            pause = min(max(PAUSE_MIN_S, (time.thread_time() - began) / CPU_SHARE), PAUSE_MAX_S)

    def step(self) -> None:
        """Read the trials' new numbers, and send the orders that follow from them."""
        shape = self._view.desired.shape
        if shape.groups and shape is not self._shape:
            self._shape = shape
            self._tasks = {}
        latest = self._recorder.latest()
        self._recorder.flush_logs()  # After `latest`: a job's last lines arrive before its end.
        listed = cache(names_in)
        earlier = self._sweeps
        self._sweeps = {}
        for group in self._shape.groups:
            if sweep := self._sweep_of(group, earlier.get(group.group_id)):
                self._sweeps[group.group_id] = sweep
        for name, sweep in self._sweeps.items():
            jobs = sweep.read([*filter(None, map(latest.get, self._tasks[name]))], listed)
            if not (self._view.draining or self._closed.is_set()):
                for order in sweep.orders(jobs, self._shape):
                    self._tell(order)
        for name in earlier | self._sweeps:
            sweep = self._sweeps.get(name)
            for lack in Lack:
                self._warn(f"prune {name} {lack}", sweep.warning(lack) if sweep else None)

    def _sweep_of(self, group: RunNodeGroupSpec, known: _Sweep | None) -> _Sweep | None:
        lifecycle = group.boot.lifecycle
        if lifecycle is None or lifecycle.prune is None:
            return None
        name = group.group_id
        if name not in self._tasks:
            rows = self._shape.tasks_of(group).items()
            self._tasks[name] = [task_key(name, node, row) for node, row in rows]
        in_workdir = any(alone.shape.options.get("workdir") for alone in group.on_each_provider())
        source = Source(lifecycle.prune, lifecycle, self._shape.run_id, in_workdir)
        if source.patterns and self._recorder.run_folder is None:
            return None  # The logs are opened after the cluster has started.
        if known is not None and known.source == source:
            return known
        return _Sweep(source, self._view, self._recorder)
