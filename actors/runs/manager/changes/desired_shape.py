"""Applies all changes to a run's desired shape, from `--watch`, `apply` and `scale`."""

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import cached_property
from hashlib import sha256

import msgspec
from msgspec.structs import asdict, replace

from cluster_reconciler.actors.reports.changes import outage_warning
from cluster_reconciler.actors.runs.control.api.reports import Quote, RunPlan
from cluster_reconciler.actors.runs.control.client.selection import hint
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir import pass_waits
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.manager import later_steps
from cluster_reconciler.actors.runs.manager.changes import live_settings, no_restart, provider_lists
from cluster_reconciler.actors.runs.manager.changes.new_versions import (
    VersionChange,
    version_changes,
)
from cluster_reconciler.actors.runs.manager.changes.newer_results import result_plan_lines
from cluster_reconciler.actors.runs.manager.changes.previews import (
    ApplyPreview,
    RecentApplyPreviews,
)
from cluster_reconciler.actors.runs.manager.changes.provisioning_errors import (
    ProvisioningErrorMonitor,
)
from cluster_reconciler.actors.runs.manager.changes.user_files import in_place_lines
from cluster_reconciler.actors.runs.manager.costs.quotes import quote_change, refuse_unlimited_cost
from cluster_reconciler.actors.runs.manager.ending import RunEnding
from cluster_reconciler.actors.runs.manager.phase import RunPhaseTracker
from cluster_reconciler.actors.runs.manager.run_results import has_jobs
from cluster_reconciler.actors.runs.manager.verdicts import jobs_outdated_by_rerun
from cluster_reconciler.actors.runs.resume.repair import detect_project_move
from cluster_reconciler.actors.runs.resume.returning_rows import (
    ReusableRowResults,
    find_reusable_row_results,
)
from cluster_reconciler.actors.runs.shape_files.comparison import (
    describe_change,
    describe_node_changes,
    plan_shape_file_changes,
    shape_change_errors,
)
from cluster_reconciler.actors.runs.shape_files.faults import Advice
from cluster_reconciler.actors.runs.shape_files.former_settings import replacement_shape
from cluster_reconciler.actors.runs.shape_files.plans import PlanReport
from cluster_reconciler.actors.runs.shape_files.shape_file import (
    LoadedShape,
    Loading,
    shape_with_next_generation,
)
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.shape_edits import scaled_shape
from cluster_reconciler.actors.runtime.snapshots import CodeOrImageChange
from cluster_reconciler.actors.system.text import counted, printable, short_name_list
from cluster_reconciler.decider import RetryPolicy, expand_shape
from cluster_reconciler.decider.lives.overtaken import (
    jobs_with_changed_inputs,
    unprune_outdated_trials,
)
from cluster_reconciler.decider.lives.pins import is_running_job, update_pins
from cluster_reconciler.decider.notices import OutageNotice
from cluster_reconciler.decider.orders.removals import without_nodes
from cluster_reconciler.decider.outages import outage_notices
from cluster_reconciler.executors.capabilities import capabilities_by_kind
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.providers import started_files
from cluster_reconciler.executors.support.durations import Unattended
from cluster_reconciler.executors.support.unattended_jobs import UnattendedJobs
from cluster_reconciler.messages import ClusterShape, LogicalNodeId, NodeStage, ShapeError, WaitKind
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.unedited import is_unedited

_NodeChanges = tuple[PlanReport, dict[str, CodeOrImageChange], list[str]]
"""A revised plan, the edits of each group's code, and the lines that describe both to the user."""


def node_counts_by_group(shape: ClusterShape) -> dict[str, int]:
    """Map each group's name to its number of nodes."""
    return {group.group_id: group.count for group in shape.groups}


def with_group_counts(shape: ClusterShape, counts: Mapping[str, int]) -> ClusterShape:
    """Return the shape with these group counts.  A group with a `matrix` keeps its count."""
    counts = {**counts, **{g.group_id: g.count for g in shape.groups if g.has_matrix}}
    groups = (
        replace(group, count=counts.get(group.group_id, group.count)) for group in shape.groups
    )
    return replace(shape, groups=tuple(groups))


def with_scaled_counts(new: ClusterShape, old: ClusterShape, running: ClusterShape) -> ClusterShape:
    """Carry the node counts set with the `scale` command over to an edited shape file.

    `old` and `new` are the file before and after the edit, and `running` is what the cluster runs
    now.  Return `new` with the counts of `running`, except for groups whose count the edit changed.
    """
    same = dict(node_counts_by_group(new).items() & node_counts_by_group(old).items())
    return with_group_counts(
        new, {g: count for g, count in node_counts_by_group(running).items() if g in same}
    )


def successor_shape(running: ClusterShape, new: ClusterShape) -> ClusterShape:
    """Return the shape `new`, adjusted to replace the `running` one.

    Nodes that the user has stopped stay stopped, and the version number (`generation`) is raised if
    anything has changed.
    """
    same = replace(new.with_orders_of(running).with_rows({}), generation=running.generation)
    generation = running.generation if same == running else running.generation + 1
    return replace(same, generation=max(new.generation, generation))


def takeover_shape(stored: ClusterShape, new: ClusterShape) -> ClusterShape:
    """Return the `successor_shape` of a stored run.  Gaining new defaults is no change to it."""
    groups = new.groups if is_unedited(stored.groups, new.groups) else stored.groups
    return successor_shape(replace(stored, groups=groups), new)


def describe_count_differences(file: ClusterShape, running: ClusterShape) -> list[str]:
    """Return a line for each group whose running count differs from the count in the file."""
    written = node_counts_by_group(file)
    return [
        f"{group} is scaled to {count}, the file says {written[group]}"
        for group, count in node_counts_by_group(running).items()
        if written.get(group, count) != count and group not in running.added_rows()
    ]


def describe_api_changes(file: ClusterShape, running: ClusterShape) -> list[str]:
    """Return a line for each difference between the shape file and the running shape, except node
    counts.

    Such differences arise only when a Python program changes the run through the API.
    """
    file = file.with_added_rows(running.added_rows())
    old, new = ({g.group_id: replace(g, count=0) for g in s.groups} for s in (file, running))
    words = {name: "changed" for name in old if old[name] != new.get(name)}
    words |= dict.fromkeys(old.keys() - new, "removed") | dict.fromkeys(new.keys() - old, "added")
    texts = [f"the program has {words[name]} group {name}" for name in sorted(words)]
    changed = {"budget": file.budget != running.budget, "limits": file.limits != running.limits}
    return texts + [f"the program has changed the {key}" for key in changed if changed[key]]


class ShapeFileApplier:
    """Compares shape files with a running cluster, and applies them.

    It is thread-safe.  Hold `lock` from comparing a file until applying it.
    """

    def __init__(
        self,
        cluster: RunningCluster,
        phase: RunPhaseTracker,
        file: LoadedShape,
        start: LoadedShape | None = None,
        folder: RunFolder | None = None,
        unattended: Unattended | None = None,
    ) -> None:
        """Begin tracking what `cluster` is supposed to run.

        `file` is the shape file as the user wrote it.  `start` is the configuration that the
        cluster actually started with, including values chosen at startup such as provider defaults.
        `unattended` is the value of the option `--unattended`.
        """
        self._unattended_option = unattended
        self.cluster, self._phase, self._start = cluster, phase, start
        self._providers, self._folder = (start or file).providers, folder
        self.file = self.started = file
        """`file` is the shape file that was applied last.  `started` is the shape file that the
        reconciler started with, plus any later changes to provider settings.
        """
        self.lock = threading.RLock()
        self.changed: Callable[[], None] = lambda: None
        """A callback that runs after a shape file has been applied."""
        self.before_repeat: Callable[[], None] = lambda: None
        """A callback that runs before a new `up` reruns the finished jobs on the run's idle
        machines.  It is called without holding `lock`.
        """
        self.ending = RunEnding(lambda: self.file.shape)
        self.stays_warm = False
        """Whether the run stays up after its jobs have ended, keeping idle machines for reuse until
        their `idle_timeout`.
        """
        self.provisioning = ProvisioningErrorMonitor()
        self.previews = RecentApplyPreviews()

    @property
    def unattended_jobs(self) -> UnattendedJobs:
        """Return what jobs do without a reconciler.  Only those of a stored run can finish."""
        return self._start.unattended_jobs if self._start else UnattendedJobs.TIMED

    @property
    def has_passes(self) -> bool:
        """Return whether the reconciler runs as a series of short Slurm jobs (passes).

        This is also true while a test job is still checking that Slurm can run the reconciler.
        """
        return self.file.has_passes and self._folder is not None and self._folder.has_passes()

    def stalled_waits(self) -> dict[str, pass_waits.UnfinishedWait]:
        """Return the nodes that have been stuck for several passes, and what each waits for.

        The result is empty unless the reconciler runs as short Slurm jobs (passes).
        """
        if self._folder is None or not self.file.has_passes:
            return {}
        return pass_waits.stalled_waits(self._folder.path)

    @cached_property
    def is_from_run_subcommand(self) -> bool:
        """Return whether the `run` subcommand started this run.  The user then has no shape file to
        edit.
        """
        record = self._folder.record() if self._folder else None
        return bool(record and record.is_command)

    @property
    def is_budget_spent(self) -> bool:
        """Return whether the cluster is draining because its budget is used up."""
        return self.cluster.internals.is_budget_spent

    def refuse_if_ending(self) -> None:
        """Raise RequestRefused if the run has begun to shut down.

        The caller must hold `self.lock` from this check until its change is made.  Otherwise a
        shutdown could begin in between, and the change would be silently lost.
        """
        if self._phase.is_ending:
            raise RequestRefused("the run is ending, so it cannot be changed")

    @property
    def retry_policy(self) -> RetryPolicy:
        """Return the current retry policy: the file's, unless a Python program has set another."""
        updated, written = self.cluster.internals.updated_retry, self.file.retry
        return replace(updated, seed=written.seed) if updated else written

    def plan_file_changes(self, loading: Loading, *, keeps_scales: bool) -> PlanReport:
        """Work out what would change if the shape file in `loading` were applied to the running
        cluster.

        With `keeps_scales`, node counts that were set by the `scale` command are preserved.  Raises
        RequestRefused for a change that cannot be made to a running cluster.
        """
        new, running = loading.loaded, self.cluster.shape
        if new is None or shape_change_errors(self.file, new):
            return plan_shape_file_changes(Loading(self.file.file, self.file, (), ()), loading)
        if new.controller != self.file.controller:
            raise RequestRefused(
                "`controller` has changed, but an active run cannot move its reconciler to "
                "another host; undo the edit, or end the run with `down` and start it again"
            )
        live_settings.refuse_provider_move(self._providers, running, new)
        if self.has_passes and new.has_passes:
            live_settings.refuse_edits_passes_cannot_apply(self.file, new)
        shape = self.shape_after_applying(new, keeps_scales=keeps_scales)
        old = replace(self.started, shape=running, retry=self.retry_policy)
        new = replace(new, shape=shape, generation=shape.generation)
        placed = None
        if any(map(running.has_had_list, running.groups)):
            placed = provider_lists.task_placements(self.cluster.internals.state().nodes)
        report = plan_shape_file_changes(
            Loading(old.file, old, (), ()), replace(loading, loaded=new), placed
        )
        if self.has_passes:
            report = live_settings.with_immediate_poll_interval(report)
        made = {provider.kind for provider in self.cluster.internals.providers}
        lacking = {*report.refused_providers, *(shape.provider_names() - made)}
        report = replace(report, refused_providers=tuple(sorted(lacking)))
        displaced = live_settings.nodes_on_removed_hosts(self.cluster, old, new)
        return self._with_successes_kept(
            live_settings.with_moves_off_removed_hosts(report, displaced, shape)
        )

    def _with_successes_kept(self, report: PlanReport) -> PlanReport:
        """Return the plan with successful jobs marked "kept" if they need not run again.

        A job keeps its result if the edit changes only its resources, or how its command is
        watched, stopped and retried, as with `time_limit`.
        """
        groups = {group.group_id: group for group in report.groups if group.keeps_successes}
        nodes = self.cluster.status(details=False).nodes if groups else ()
        succeeded = self.cluster.internals.succeeded_jobs() if groups else set()
        unfinished = {n.group for n in nodes if n.node not in succeeded}
        done = {
            n.node
            for n in nodes
            if n.group in groups and n.node in succeeded
            if not (groups[n.group].together and n.group in unfinished)
        } & _restarted_nodes(report)
        return no_restart.with_nodes_kept(report, done) if done else report

    def shape_after_applying(
        self, new: LoadedShape, *, keeps_scales: bool, restart: bool = True
    ) -> ClusterShape:
        """Return the shape that applying this file would give the cluster.

        Raises RequestRefused.
        """
        running, providers = self.cluster.shape, self.cluster.internals.providers
        refuse_unlimited_cost(new.shape, providers)
        shape = replacement_shape(running, new)
        if keeps_scales:
            shape = with_scaled_counts(shape, self.file.shape, running)
        shape = successor_shape(running, shape)
        if shape == running or (restart and not (running.pinned or running.pruned)):
            return shape
        # Some jobs keep their old settings, for example with `apply --no-restart`.  Work out which
        # ones.  This is only a prediction, because the driver decides again when it gets the shape.
        nodes, old = self.cluster.internals.state().nodes, expand_shape(running)
        try:
            pinned = update_pins(nodes, old, expand_shape(shape, old), pins_begun=not restart)
            return unprune_outdated_trials(nodes, old, pinned, pins_begun=not restart).shape
        except ShapeError as error:
            raise RequestRefused(error.reason) from None

    def _reusable_results(self, new: LoadedShape) -> ReusableRowResults | None:
        """Find recorded successes for the matrix rows that the shape file `new` adds, if any."""
        return (
            find_reusable_row_results(self.cluster.shape, new, self._folder)
            if self._folder
            else None
        )

    def reuse_results_of_added_rows(self, new: LoadedShape) -> None:
        """Reuse the recorded successes of the matrix rows that the shape file `new` adds, so that
        those rows do not run again.

        Call it before `apply_file`.
        """
        with self.lock:
            self.refuse_if_ending()
            if returning := self._reusable_results(new):
                returning.send_to_cluster(self.cluster)

    def apply_file(
        self,
        new: LoadedShape,
        *,
        keeps_scales: bool,
        update: Callable[[ClusterShape], None] | None = None,
    ) -> bool:
        """Apply a shape file to the cluster, and return whether the shape has changed.

        `keeps_scales` preserves node counts that were set with the `scale` command.  If given,
        `update` is called instead of `Cluster.update_desired`, even for an unchanged shape.  The
        cluster's errors propagate.
        """
        with self.lock, self.cluster.internals.hosts.pause_checks():
            self.refuse_if_ending()
            shape = self.shape_after_applying(new, keeps_scales=keeps_scales)
            started = live_settings.with_live_settings(self.started, new)
            # Update the providers first, because new nodes need the new hosts.  This is undone
            # below if the shape is refused.
            live_settings.update_providers(self.cluster, self.started, started)
            is_new = shape != self.cluster.shape
            if is_new or update:
                corrected = self._nodes_to_retry_now(shape)
                try:
                    (update or self.cluster.update_desired)(shape)
                except BaseException:
                    live_settings.update_providers(self.cluster, started, self.started)
                    raise
                if corrected:
                    self.cluster.restart(corrected)
            self.started = started
            if self._start is not None:
                self._start = live_settings.update_unattended_finish(
                    self.cluster, self._start, self.file, new, self._unattended_option
                )
            if new.retry != self.retry_policy:
                self.cluster.update_retry(new.retry)
            self.file = replace(new, shape=shape_with_next_generation(self.file.shape, new))
            self.changed()
            return is_new

    def _nodes_to_retry_now(self, shape: ClusterShape) -> list[str]:
        """Return the failed nodes that are waiting to retry and whose settings `shape` changes.

        The change may fix the failure, so the caller restarts them without the remaining delay.
        """
        status = self.cluster.status(details=False)
        if not status.counts.backing_off:
            return []
        old = self.cluster.shape.expand()
        new = shape.expand()
        soon = status.at + timedelta(seconds=2)  # Skip nodes that are about to restart anyway.
        waiting = (n for n in status.nodes if n.stage is NodeStage.DESTROYED and n.desired)
        late = (n.node for n in waiting if n.until is not None and n.until > soon)
        changed = (node for node in late if node in new and new[node] != old.get(node))
        # Skip jobs and other nodes with `boot.lifecycle` settings, because the decider itself ends
        # their retry delay when their command changes.
        return [node for node in changed if new[node].boot.lifecycle is None]

    def scaled_shape(self, counts: Mapping[str, int]) -> ClusterShape:
        """Return a copy of the current shape with these node counts, by group name.

        The cluster is not changed.  Raises RequestRefused.
        """
        try:
            return scaled_shape(self.cluster.shape, counts)
        except ShapeError as error:
            raise RequestRefused(error.reason) from None

    def check_counts_after_removal(self, names: Sequence[str], counts: Mapping[str, int]) -> None:
        """Raise ShapeError unless removing these nodes leaves their groups with `counts`."""
        after = node_counts_by_group(without_nodes(self.cluster.shape, names))
        left: dict[str, int] = {group: after[group] for group in map(group_of, names)}
        if left != counts:
            words = " ".join(f"{group}={count}" for group, count in left.items())
            raise ShapeError(
                f"the `scale` counts conflict with --remove: removing {short_name_list(names)} "
                f"leaves {words}; pass exactly those counts"
            )

    def refuse_unstartable_changes(self, shape: ClusterShape) -> None:
        """Raise RequestRefused if a new or edited group of `shape` could never get a machine.

        This queries the providers, so do not hold `lock`.
        """
        later_steps.refuse_unstartable_edit(
            shape, self.cluster.shape, self.cluster.internals.providers
        )

    def start_login_node_work(self) -> str:
        """Start the work that must be done on Slurm's login node, such as building Python
        environments.  Return a description of what is unfinished, or "".

        The reconciler cannot move into a Slurm job until this work is done.
        """
        works = capabilities_by_kind(
            self.cluster.internals.providers, lambda can: can.work_on_login
        )
        return "; ".join(filter(None, (work() for work in works.values())))

    def quote(self, shape: ClusterShape) -> Quote | None:
        """Return what changing to this shape would cost.  Raises RequestRefused.

        This queries the providers, so do not hold `lock`.
        """
        self.refuse_unstartable_changes(shape)
        return quote_change(self.cluster, self.started, shape.canonical())

    def preview(
        self, loading: Loading, values: Mapping[str, str], *, restart: bool = True
    ) -> ApplyPreview:
        """Return the changes that `apply` would make with this file.  Raises RequestRefused.

        `values` are the caller's variables for `plain-env:`.
        """
        with self.lock:
            report = self.plan_file_changes(loading, keeps_scales=False)
            running = self.cluster.shape
            file = self.file
        if report.faults or loading.loaded is None:
            raise RequestRefused("\n".join(map(str, report.faults)))
        if report.refused_providers:
            raise RequestRefused(
                f"cannot add provider {', '.join(report.refused_providers)} to a running "
                "reconciler; for a background run, declare the provider in "
                f"{printable(file.file)}, and run `restart --reconciler`, which leaves the nodes "
                "running"
            )
        # Register this shape file, so that it does not count as source code in a `copy` folder.
        # `apply` may be given another file than the one that started the run.
        started_files.remember_started_shape_file(loading.file)
        at_once, later = describe_setting_changes(report)
        new = loading.loaded.shape
        shape = self.shape_after_applying(loading.loaded, keeps_scales=False, restart=restart)
        try:
            services = self.cluster.internals.versions
            versions = services.new_versions(shape, applies=restart, values=values)
        except ShapeError as error:
            raise RequestRefused(error.reason) from None
        renewed = version_changes(self.cluster, versions, shape) if restart else {}
        report, edited, of_nodes = (
            self._changes_with_restart(report, shape, renewed)
            if restart
            else self._changes_without_restart(report, shape)
        )
        if (report.changed or edited or renewed) and (faults := loading.loaded.hazard_faults()):
            raise RequestRefused("\n".join(map(str, faults)))
        repeated = self._successful_jobs_to_rerun(report)
        if has_jobs(running) or has_jobs(shape):
            self._refuse_if_project_moved(loading.loaded)
        scaled_counts = dict(
            node_counts_by_group(running).items() - node_counts_by_group(file.shape).items()
        )
        undone = describe_count_differences(new, with_group_counts(new, scaled_counts))
        returning = self._reusable_results(loading.loaded)
        ordered = shape.canonical()
        cancelled = sorted({*ordered.cancelled}.intersection(ordered.stopped) - {*ordered.pruned})
        pruned = sorted({*ordered.pruned}.intersection(ordered.stopped))
        lines = (
            *of_nodes,
            *map(printable, result_plan_lines(self.cluster, shape) if restart else ()),
            *([f"= {returning}"] if returning else ()),
            *(f"~ {text}" for text in at_once),
            *self.side_effect_warnings(shape, report),
            *(f"! this undoes `scale`: {text}" for text in undone),
            *(f"! {node} stays stopped" for node in self.ending.stopped_by_user(ordered)),
            *([f"! still cancelled: {short_name_list(cancelled)}"] if cancelled else ()),
            *([f"! still pruned: {short_name_list(pruned)}"] if pruned else ()),
        )
        encode = msgspec.json.Encoder(enc_hook=ProviderEntry.to_stored).encode
        source = (file.retry, loading.loaded, sorted(edited), sorted(renewed))
        plan = RunPlan(
            loading.file,
            sha256(encode((running, *source, bool(repeated)))).hexdigest(),
            report.changed or bool(edited or renewed),
            report.summary,
            **asdict(report.counts),
            lines=lines,
            needs_restart=later,
            warnings=tuple(map(str, report.warnings)),
            advice=tuple(str(each) for each in report.warnings if isinstance(each, Advice)),
            restarted=report.restarted,
            edited_code=tuple(edited),
            repeated=repeated,
            restart=restart,
            new_versions=tuple(renewed),
        )
        disturbed = frozenset(_restarted_nodes(report)).union(
            (node.node for node in report.nodes if node.change == "removed"),
            (node for edit in edited.values() for node in edit.nodes if restart),
            (node for change in renewed.values() for node in change.nodes),
            running.pruned.keys() - shape.pruned.keys(),
            self._invalidated_jobs(shape),
        )
        # Include the code's fingerprints in the preview's hash, but not in `plan.token`.  Otherwise
        # a growing log file in the `copy` folder would keep invalidating the token.
        code = [edited[group].fingerprint for group in sorted(edited)]
        digest = sha256(encode((source, code, versions))).digest()
        return ApplyPreview(plan, running, digest, disturbed, versions)

    @contextmanager
    def approved_plan(
        self, loading: Loading, values: Mapping[str, str], token: str | None, *, restart: bool
    ) -> Iterator[ApplyPreview]:
        """Yield the changes that applying this file makes, and hold `lock` while they are made.

        `token` identifies the preview that the user has approved, if any.  Raises RequestRefused if
        that approval no longer holds, for example because more nodes are affected or the price has
        risen.
        """
        with self.lock:
            current = self.preview(loading, values, restart=restart)
            if token in {None, current.plan.token}:
                yield current
                return
        shown = self.previews.find(token, restart=restart)
        if shown and loading.loaded and shown.approval_covers(current):
            # Providers may be slow, so ask for the price without the lock, and then plan again.
            quote = self.quote(
                self.shape_after_applying(loading.loaded, keeps_scales=False, restart=restart)
            )
            if not shown.covers_price(quote):
                raise RequestRefused(
                    "cannot apply the changes: their price has risen since they were previewed; "
                    "repeat the command"
                )
            with self.lock:
                current = self.preview(loading, values, restart=restart)
                if shown.approval_covers(current):
                    yield current
                    return
        raise RequestRefused(
            "cannot apply the changes: the run or its shape file was modified after they "
            "were previewed; repeat the command"
        )

    def _refuse_if_project_moved(self, new: LoadedShape) -> None:
        """Raise RequestRefused if `new` is the run's shape file after its folder has moved.

        A reconciler keeps the paths that it started with, so each new path would count as an edit,
        and the records of the jobs would name the old project.
        """
        folder = self._folder
        record = folder.record() if folder else None
        if folder and record and (move := detect_project_move(folder, record, new)):
            raise RequestRefused(
                f"the project has moved from {printable(move.old)} while the run was up, so its "
                f"jobs would run again; move it back, or end the run with "
                f"{hint(folder, 'down', anywhere=True)} and use `up --resume`, which keeps results"
            )

    def _changes_with_restart(
        self, report: PlanReport, shape: ClusterShape, renewed: Mapping[str, VersionChange]
    ) -> _NodeChanges:
        """Work out what a plain `apply` of `shape` does to the nodes."""
        nodes = self.cluster.internals.state().nodes
        reverted = no_restart.reverted_jobs(self.cluster.shape, shape, nodes)
        reverted |= no_restart.reverted_replicas(self.cluster.shape, shape, nodes)
        if reverted:
            report = no_restart.with_nodes_kept(report, reverted)
        edited, unchecked = self._code_edits_needing_restart(report, shape)
        again: set[str] = {node for edit in edited.values() for node in edit.nodes}
        kept = {node.node for node in report.nodes if node.change == "kept"}
        again |= {node for change in renewed.values() for node in change.nodes if node in kept}
        more = sum(node.node in again and not node.restarted for node in report.nodes)
        report = replace(report, restarted=report.restarted + more)
        again |= _restarted_nodes(report)
        others = tuple(node for node in report.nodes if node.node not in reverted)
        lines = [*_plan_lines(replace(report, nodes=others), edited, renewed), *unchecked]
        if unchanged := sorted(reverted - again):
            lines.append(
                f"= {_abbreviated_names(unchanged)}: kept, already started with these settings"
            )
        untouched = {*map(group_of, kept)} - {*map(group_of, again)}
        lines += in_place_lines(self.cluster, shape, untouched)
        if count := sum(is_running_job(node) for name, node in nodes.items() if name in again):
            way = f"`apply --no-restart` lets {'it' if count == 1 else 'them'} finish"
            lines.append(f"! {counted(count, 'running job')} would start again; {way}")
        return report, edited, lines

    def _changes_without_restart(self, report: PlanReport, shape: ClusterShape) -> _NodeChanges:
        """Work out what `apply --no-restart` of `shape` does to the nodes."""
        every, cancelled = self.cluster.internals.state().nodes, {*shape.cancelled}
        nodes = {name: node for name, node in every.items() if name not in cancelled}
        report = no_restart.without_restarts(report, nodes)
        edits, unchecked = self._code_edits_needing_restart(report, shape)
        jobs = {group.group_id for group in shape.job_groups()}
        edited = {
            group: replace(edit, of_files=edit.of_snapshot, of_settings=False)
            for group, edit in edits.items()
            if group in jobs and (edit.of_snapshot or edit.image)
        }
        services = (
            f"! {printable(group)} keeps its old code; `apply` without --no-restart updates it"
            for group in edits
            if group not in jobs
        )
        lines = no_restart.no_restart_plan_lines(report, edited, nodes)
        return report, edited, [*lines, *services, *unchecked]

    def _code_edits_needing_restart(
        self, report: PlanReport, shape: ClusterShape
    ) -> tuple[dict[str, CodeOrImageChange], list[str]]:
        """Find the nodes that the plan `report` would keep, but that must restart because their
        source code was edited.

        Return a `CodeOrImageChange` for each affected group, which lists those nodes, and a plan
        line for each image that could not be checked.  `shape` is the planned shape.
        """
        kept = {node.node for node in report.nodes if node.change == "kept"}
        groups = {node.group_id for node in report.nodes if node.node in kept}
        unchecked: list[str] = []
        try:
            edited = self.cluster.internals.edits(shape, unchecked=unchecked.append)
        except ShapeError:
            # Report no code edits, because the old `copy` folder is gone and cannot be compared.
            return {}, []
        needed: dict[str, CodeOrImageChange] = {
            group: replace(edit, nodes=[node for node in edit.nodes if node in kept])
            for group, edit in edited.items()
            if group in groups
        }
        return needed, [f"! {text}" for text in unchecked]

    def _successful_jobs_to_rerun(self, report: PlanReport) -> tuple[str, ...]:
        """Return the successful jobs that this plan would run again."""
        again = _restarted_nodes(report)
        repeated = again.intersection(self.cluster.internals.succeeded_jobs()) if again else ()
        nodes = self.cluster.status(details=False).nodes if repeated else ()
        return tuple(n.node for n in nodes if n.node in repeated)

    def _pruned_trials_to_rerun(self, shape: ClusterShape) -> list[LogicalNodeId]:
        """Return the pruned trials that would run again with `shape`."""
        trials = self.cluster.shape.pruned.keys() - shape.pruned.keys()
        return [name for name in expand_shape(shape).nodes if name in trials] if trials else []

    def _requeued_nodes(self, report: PlanReport) -> list[str]:
        """Return the nodes that this plan would send to the back of a scheduler's queue."""
        replaced = {n.node for n in report.nodes if n.change == "replaced"}
        nodes = self.cluster.status(details=False).nodes if replaced else ()
        queued = (n for n in nodes if n.lease_id and n.wait_kind is WaitKind.QUEUE)
        return [n.node for n in queued if n.node in replaced]

    def _invalidated_jobs(self, shape: ClusterShape) -> list[LogicalNodeId]:
        """Return the started jobs that would run again because `shape` changes a job that they
        depend on.
        """
        if not any(group.after for group in shape.groups):
            return []
        old = expand_shape(self.cluster.shape)
        return jobs_with_changed_inputs(
            self.cluster.internals.state().nodes, old, expand_shape(shape, old)
        )

    def _outage_notices(self, shape: ClusterShape) -> list[OutageNotice]:
        """Return the risks that `shape` takes a service down by removing some of its nodes."""
        counts = node_counts_by_group(self.cluster.shape)
        if all(g.boot.is_job or g.count >= counts.get(g.group_id, 0) for g in shape.groups):
            return []
        moment = self.cluster.internals.take_snapshot()
        new = expand_shape(shape.with_orders_of(moment.desired.shape), moment.desired)
        return [*outage_notices(moment.state, moment.desired, new, moment.now)]

    def side_effect_warnings(self, shape: ClusterShape, report: PlanReport) -> list[str]:
        """Return warnings about the side effects of applying `shape`.

        Jobs may run again, and nodes may lose their place in a scheduler's queue.  Adding jobs to a
        run that has only services may make it shut down once those jobs finish.
        """
        lines = []
        if repeated := self._successful_jobs_to_rerun(report):
            jobs = counted(len(repeated), "succeeded job")
            lines.append(f"! {jobs} would run again: {_abbreviated_names(repeated)}")
        if trials := self._pruned_trials_to_rerun(shape):
            jobs = counted(len(trials), "pruned job")
            lines.append(f"! {jobs} would run again from scratch: {_abbreviated_names(trials)}")
        if queued := self._requeued_nodes(report):
            positions = "its place" if len(queued) == 1 else "their places"
            nodes = counted(len(queued), "node")
            lines.append(
                f"! {nodes} would lose {positions} in the queue: {_abbreviated_names(queued)}"
            )
        if shape.former:
            state = self.cluster.internals.state()
            lines += provider_lists.removed_provider_lines(report, shape, state.nodes)
        if any(group.providers for group in shape.service_groups()):
            lines += provider_lists.over_parallel_warnings(
                shape, self.cluster.internals.state().nodes
            )
        if entries := provider_lists.entries_gaining_failover(self.cluster.shape, shape):
            nodes_now = self.cluster.internals.state().nodes
            lines += provider_lists.failover_rerun_warnings(report, entries, nodes_now)
        if steps := self._invalidated_jobs(shape):
            later = counted(len(steps), "later job")
            lines.append(
                f"! {later} would run again after the changed ones: {_abbreviated_names(steps)}"
            )
        if repeated and (stale := jobs_outdated_by_rerun(self.cluster, shape, {*repeated, *steps})):
            later = counted(len(stale), "later job")
            lines.append(
                f"! {later} would not run again, and may be stale: {_abbreviated_names(stale)}"
            )
        lines += (f"! {outage_warning(notice)}" for notice in self._outage_notices(shape))
        return lines + self.ending.warnings_about(shape, self.cluster.shape)


def _restarted_nodes(report: PlanReport) -> set[str]:
    """Return the nodes whose command the plan starts again, on the same machine or a new one."""
    return {node.node for node in report.nodes if node.restarted or node.change == "replaced"}


def _abbreviated_names(nodes: Sequence[str]) -> str:
    return ", ".join(map(printable, nodes[:5])) + (", ..." if len(nodes) > 5 else "")


def _plan_lines(
    report: PlanReport,
    edited: Mapping[str, CodeOrImageChange],
    renewed: Mapping[str, VersionChange],
) -> Iterator[str]:
    """Yield the lines that tell the user what applying a shape file would do to the nodes.

    Each group whose source code was `edited`, or whose version is `renewed`, gets an extra line.
    """
    quiet = {
        g.group_id for g in report.groups if g.group_id in {*edited, *renewed} and not g.changes
    }
    shown = (
        n for n in report.nodes if n.group_id not in quiet or n.change != "kept" or n.restarted
    )
    yield from describe_node_changes(replace(report, nodes=tuple(shown)))
    for group, edit in edited.items():
        effect = f"restarts {counted(len(edit.nodes), 'node')}" if edit.nodes else ""
        effect = effect or "applies to the nodes that start from now on"
        cause = edit.describe("the files of `copy` were edited")
        subject = "that" if edit.of_settings else "the new code"
        yield f"~ {printable(group)}: {cause}; {subject} {effect}"
    yield from (change.plan_line(group) for group, change in renewed.items())


def describe_setting_changes(report: PlanReport) -> tuple[tuple[str, ...], ...]:
    """Describe the plan's changed settings in two tuples: those that take effect immediately, and
    those that need a restart of the reconciler.
    """
    return tuple(
        tuple(
            describe_change(setting) for setting in report.settings if setting.takes_effect == when
        )
        for when in ("at_once", "at_a_new_start")
    )
