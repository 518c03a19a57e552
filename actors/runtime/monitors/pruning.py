"""Gathers the facts about the trials in groups with `prune`, and sends the decider's requests.

`decider/trials.py` makes the decision.  Each round starts from the jobs' records, which keep the
values at the rungs, so a later reconciler continues where this one stopped.
"""

import time
from collections.abc import Callable
from functools import cache

from msgspec.structs import replace

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.results.records.pruning_notes import (
    describe_pruning_obstacles,
    unequal_epochs_text,
)
from cluster_reconciler.actors.results.records.recorder import Recorder
from cluster_reconciler.actors.runtime.monitors.trial_numbers import (
    LogCurveReader,
    MetricSource,
    SummaryCurveReader,
)
from cluster_reconciler.actors.runtime.monitors.trial_origins import OriginReader
from cluster_reconciler.decider.pruning import (
    is_progress_final,
    recorded_progress,
    update_trial_progress,
)
from cluster_reconciler.decider.trials import (
    PruningDecision,
    SweepTrial,
    TryKey,
    decide_pruning,
    has_comparable_metrics,
    latest_try_key,
    may_prune_trial,
)
from cluster_reconciler.executors.origins import Listing, names_in
from cluster_reconciler.executors.support.background import BackgroundRunner
from cluster_reconciler.messages import ClusterShape, LogicalNodeId, OrderNodes, RunNodeGroupSpec
from cluster_reconciler.messages.records import JobRecord, Obstacle, TaskKey, task_key

PAUSE_MIN_S = 0.5
PAUSE_MAX_S = 15.0
CPU_SHARE = 0.01
"""The share of a core for the rounds.  A large sweep gets longer pauses, and so is pruned later."""
CLOSE_S = 2.0


class _SweepTracker:
    """Tracks the metrics of one group's trials for pruning, until the group's settings change."""

    def __init__(self, source: MetricSource, view: DriverView, recorder: Recorder) -> None:
        self.source = source
        self._basis = source.settings_digest()
        self._view = view
        self._recorder = recorder
        self._origins = OriginReader(recorder)
        self._trials: dict[TryKey, SweepTrial] = {}
        self._readers: dict[TryKey, LogCurveReader | SummaryCurveReader] = {}
        self._decision = PruningDecision()

    def read_metrics(self, jobs: list[JobRecord], listed: Listing) -> None:
        """Read the trials' new metrics, and record their values at the rungs, which are the
        training steps at which trials are compared.
        """
        trials = {}
        readers = {}
        for trial in filter(has_comparable_metrics, map(self._trial_from_record, jobs)):
            job, key = trial.job, latest_try_key(trial.job)
            trials[key] = trial
            if is_progress_final(job, trial.progress):
                continue
            reader = readers[key] = self._readers.get(key) or self._new_curve_reader()
            progress = update_trial_progress(
                self.source.prune, job, trial.progress, reader.read(job, listed)
            )
            if progress.rungs != trial.progress.rungs:
                self._recorder.record_pruning_metrics(job, progress.rungs)
            trials[key] = replace(trial, progress=progress)
        self._trials = trials
        self._readers = readers

    def _trial_from_record(self, job: JobRecord) -> SweepTrial:
        """Combine a job's record, node and metrics so far into a trial that pruning can compare."""
        known = self._trials.get(latest_try_key(job))
        progress = known.progress if known else recorded_progress(job, self._basis)
        node = self._view.node(LogicalNodeId(job.node))
        return SweepTrial(job, node, job.start == self._recorder.start_id, progress)

    def _new_curve_reader(self) -> LogCurveReader | SummaryCurveReader:
        """Create a reader of one trial's metric, from its log or else from its `summary` file."""
        if self.source.log_patterns:
            return LogCurveReader(
                self.source, self._recorder.run_folder, self._recorder.record_folders()
            )
        return SummaryCurveReader(self.source)

    def pruning_requests(self, shape: ClusterShape) -> tuple[OrderNodes, ...]:
        """Return the decider's pruning requests, based on the metrics that were read last."""
        desired = self._view.desired
        previous, self._decision = self._decision, PruningDecision()
        trials = [trial for trial in self._trials.values() if trial.progress.rungs.values]
        # `_origins.read` is slow, so skip the decision if no trial can be pruned anyway.
        if any(may_prune_trial(trial, desired) for trial in trials):
            origins = self._origins.read([trial.job for trial in trials], shape)
            self._decision = decide_pruning(self.source.prune, trials, origins, desired, previous)
        return self._decision.requests

    def warnings(self) -> dict[str, str]:
        """Return warnings, by topic, about why the trials cannot be compared properly.

        Trials from earlier calls of `up` are ignored.
        """
        prune = self.source.prune
        jobs = [
            replace(trial.job, rungs=trial.progress.rungs)
            for trial in self._trials.values()
            if trial.is_of_this_start
        ]
        is_printed = bool(self.source.log_patterns)
        causes = describe_pruning_obstacles(
            prune, jobs, is_printed=is_printed, only_uncompared=True
        )
        texts = {o.value: text for o, text in causes.items() if o is not Obstacle.RETRIED}
        if text := unequal_epochs_text(prune, jobs):
            texts["epochs"] = text
        return texts


class TrialPruner:
    """Periodically compares the trials of each group with `prune`, and stops the poor ones."""

    def __init__(
        self,
        view: DriverView,
        recorder: Recorder,
        tell: Callable[[OrderNodes], object],
        background: BackgroundRunner,
    ) -> None:
        self._view = view
        self._recorder = recorder
        self._tell = tell
        self._warn = background.warn
        self._shape = view.desired.shape
        """The run's shape.  During a shutdown it stays the shape from before."""
        self._tasks: dict[str, list[TaskKey]] = {}
        self._sweeps: dict[str, _SweepTracker] = {}
        self._warnings: dict[str, str] = {}
        self._is_closed = False
        self._loop = background.repeat(
            "the comparison of trials for early stopping",
            self._run_round,
            thread="pruning",
            after=None,
        )

    def start(self) -> None:
        """Begin to compare the trials."""
        self._loop.start(PAUSE_MIN_S)

    def close(self) -> None:
        """Stop comparing trials, after recording the metrics of the trials that ended last."""
        self._is_closed = True
        self._loop.join(CLOSE_S)

    def _run_round(self) -> float | None:
        """Compare the trials, and return the seconds until the next round, if there is one."""
        is_last, began = self._is_closed, time.thread_time()
        if is_last:
            self._recorder.flush()
        self.step()
        pause = min(max(PAUSE_MIN_S, (time.thread_time() - began) / CPU_SHARE), PAUSE_MAX_S)
        return None if is_last else pause

    def step(self) -> None:
        """Read the trials' new metrics, and send the resulting pruning decisions to the driver."""
        shape = self._view.desired.shape
        if shape.groups and shape is not self._shape:
            self._shape = shape
            self._tasks = {}
        latest = self._recorder.latest_job_records()
        # Flush the logs only after reading `latest`.  If `latest` shows that a job has ended, that
        # job's last lines are then sure to be in its log file.
        self._recorder.flush_logs()
        listed = cache(names_in)
        earlier = self._sweeps
        self._sweeps = {}
        for group in self._shape.groups:
            if sweep := self._tracker_for_group(group, earlier.get(group.group_id)):
                self._sweeps[group.group_id] = sweep
        warnings = {}
        for name, sweep in self._sweeps.items():
            sweep.read_metrics([*filter(None, map(latest.get, self._tasks[name]))], listed)
            if not (self._view.draining or self._is_closed):
                for request in sweep.pruning_requests(self._shape):
                    self._tell(request)
            for topic, text in sweep.warnings().items():
                # Keep the warning's first wording.  A text that changed with each further trial
                # would be shown again each time.
                key = f"prune {name} {topic}"
                known = self._warnings.get(key) if sweep is earlier.get(name) else None
                warnings[key] = known or f"pruning in {name}: {text}"
        for key in self._warnings | warnings:
            self._warn(key, warnings.get(key))
        self._warnings = warnings

    def _tracker_for_group(
        self, group: RunNodeGroupSpec, known: _SweepTracker | None
    ) -> _SweepTracker | None:
        """Return the tracker of the group's trials, or None if they cannot be pruned now.

        The `known` tracker is reused unless the group's settings have changed.
        """
        lifecycle = group.boot.lifecycle
        if lifecycle is None or lifecycle.prune is None:
            return None
        name = group.group_id
        if name not in self._tasks:
            rows = self._shape.tasks_of(group).items()
            self._tasks[name] = [task_key(name, node, row) for node, row in rows]
        in_workdir = any(alone.shape.options.get("workdir") for alone in group.on_each_provider())
        source = MetricSource(lifecycle.prune, lifecycle, self._shape.run_id, in_workdir)
        if source.log_patterns and self._recorder.run_folder is None:
            # Skip this group for now.  Its metrics come from the logs, which are opened only after
            # the cluster has started.
            return None
        if known is not None and known.source == source:
            return known
        return _SweepTracker(source, self._view, self._recorder)
