"""Works out the records of a run's jobs from the states of their nodes."""

import os
from collections.abc import Callable, Container, Iterable, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from itertools import chain

from msgspec.structs import replace

from cluster_reconciler.actors.reports.accounts import (
    job_accounts_at_shutdown,
    summarize_job_outcome,
    without_earlier_success,
)
from cluster_reconciler.actors.results.records.commits import UncommittedCodeFiles
from cluster_reconciler.actors.results.records.details import (
    mask_text_values,
    with_origin,
    with_outputs_and_metrics,
)
from cluster_reconciler.actors.results.records.false_starts import (
    earlier_success_if_usable,
    were_all_tries_harmless,
)
from cluster_reconciler.actors.results.records.format import StartRecord, is_safe_relative_path
from cluster_reconciler.actors.results.records.groups import portable_command_digest
from cluster_reconciler.actors.results.records.homes import relative_if_inside
from cluster_reconciler.actors.results.records.live import find_live_summary_files
from cluster_reconciler.actors.results.records.summary import (
    NOT_FETCHED,
    read_summary,
    with_summary,
)
from cluster_reconciler.decider import ExpandedShape, Life, ManagedNode
from cluster_reconciler.decider.checkpoints import suspect_checkpoints_after_try
from cluster_reconciler.decider.lives.results import result_of
from cluster_reconciler.decider.state import (
    DESTROYED,
    has_unfetched_outputs,
    is_asked_to_restart,
    life_of,
    lifecycle_of,
)
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.made_from import recorded_settings_of
from cluster_reconciler.executors.node.secret_values import env_file_secrets, unlisted_secrets
from cluster_reconciler.executors.redaction import secret_references as references
from cluster_reconciler.executors.redaction.secret_words import (
    literal_secrets,
    node_secrets_to_mask,
    secrets_among,
)
from cluster_reconciler.executors.sources import code
from cluster_reconciler.executors.support.durations import in_seconds
from cluster_reconciler.messages import (
    LifeEnd,
    LogicalNodeId,
    LogicalNodeSpec,
    NodeGroupId,
)
from cluster_reconciler.messages.accounts import JobAccount, job_summary_from_record
from cluster_reconciler.messages.pools import is_job
from cluster_reconciler.messages.records import (
    EarlierStep,
    Fingerprints,
    JobRecord,
    MadeFrom,
    PrintedNumbers,
    Rungs,
    Settings,
    TableDigest,
    TaskKey,
    command_digest,
    hash_earlier_step,
    task_key,
)

Describe = Callable[[ManagedNode, Life, frozenset[str], str], origins.Origin]
_FINAL = ("succeeded", "failed", "skipped")
_NO_CHANGES = UncommittedCodeFiles()


class JobRecords:
    """Turns the states of a run's nodes into job records.  It is not thread-safe."""

    def __init__(
        self,
        start: StartRecord,
        desired: ExpandedShape,
        describe: Describe,
        to_wall_time: Callable[[datetime], datetime],
        progressed: Callable[[], None] = lambda: None,
        inherited: dict[str, str | None] | None = None,
    ) -> None:
        """`progressed` is called for each job of an update, which can take minutes in all.

        `inherited` has the digests of the variables that jobs inherit from this process, or is None
        if they do not inherit its environment.
        """
        self._inherited = inherited or {}
        self._inherited_secrets = frozenset(() if inherited is None else secrets_among(os.environ))
        self._progressed = progressed
        self._start = start
        self._describe = describe
        self._to_wall_time = to_wall_time
        self.desired = desired
        """The run's shape.  During a shutdown it stays the shape from before, if that is known."""
        self.latest: dict[TaskKey, JobRecord] = {}
        self.changed: list[tuple[JobRecord, str]] = []
        """The records to write, each with the folder that its paths start from, if it has any."""
        self.unrecorded: dict[LogicalNodeId, ManagedNode] = {}
        """The jobs whose update has raised an exception.  The next update includes them."""
        self._by_id: dict[str, JobRecord] = {}
        self._homes: dict[str, str] = {}
        """The folder that each record's paths start from, by its id, where that is known."""
        self._nodes: dict[NodeGroupId, dict[LogicalNodeId, ManagedNode]] = {}
        """The last state of each job, including those that a shutdown has removed."""
        self._costs: dict[LogicalNodeId, float | None] = {}
        self._settled: set[LogicalNodeId] = set()
        """The jobs outside gangs whose success is recorded.  Neither the removal of a machine nor
        the run's end changes such a record.
        """
        self._steps: dict[str, EarlierStep] = {}
        self._made_from = MadeFrom()
        """What the job of the last stored record was made from."""
        self._has_observed = False
        self._outdated = frozenset(start.outdated)
        """The jobs that were to run again when a shutdown was killed, which left no shape."""

    def set_latest_record(self, job: JobRecord, home: str = "") -> None:
        """Make `job` the latest record of its task, and queue it for writing if it changed."""
        if home:
            self._homes[job.id] = home
        if self.latest.get(task := job.task) != job:
            # Let equal `made_from` values share one object, because `status` compares them by
            # identity.
            if job.made_from == self._made_from:
                job = replace(job, made_from=self._made_from)
            self._made_from = job.made_from
            self.latest[task] = self._by_id[job.id] = job
            self._steps.pop(job.group, None)
            self.changed.append((job, home))

    def ended_task_outcomes(self) -> dict[TaskKey, JobAccount]:
        """Return the outcome and details of each ended task.  Any thread may call this."""
        lifecycles = {group.group_id: group.boot.lifecycle for group in self.desired.shape.groups}
        usual_homes = {str(name): own.outputs_to for name, own in lifecycles.items() if own}
        return {
            task: job_summary_from_record(
                job, self._homes.get(job.id) or usual_homes.get(job.group, "")
            )
            for task, job in self.latest.copy().items()
            if job.outcome != "started"
        }

    def record_start(
        self,
        node: ManagedNode,
        given: Fingerprints,
        changes: UncommittedCodeFiles = _NO_CHANGES,
        absent_summary: str = "",
        tables: Mapping[str, TableDigest] | None = None,
    ) -> None:
        """Record that the node's command is about to start.

        `given` has the hashes of its code and data.  `changes` names the files with its
        uncommitted code.  `absent_summary` is its `summary`, if its `workdir` lacks that.
        `tables` has the hashes of its `results_file`, by earlier step.
        """
        life = life_of(node)
        before = self.latest.get(_task_key_of(node))
        if before and before.began_at and self._is_current_try(before, node):
            # Do nothing, because this try is already recorded.  The provider call that starts the
            # command is merely being retried.
            return
        steps = self._received_step_digests(node, before)
        if steps and tables:
            steps = {name: replace(step, table=tables.get(name)) for name, step in steps.items()}
        settings = _settings_at_start(node, life)
        made_from = MadeFrom(
            code=given.code,
            workdir=given.workdir,
            command=given.command,
            env_file=given.env_file,
            inputs=given.inputs,
            provider=node.record.desired.provider,
            other_commands=self._other_provider_digests(node.record.desired),
            settings=replace(settings, inherited=self._inherited),
            after=steps,
            checkpoint=_checkpoint_fingerprints(before, node, life),
        )
        job = replace(
            self._new_record(node, life, made_from),
            patch=changes.patch,
            untracked=changes.untracked,
            untracked_patch=changes.untracked_patch,
        )
        # `absent_summary` records that the summary file was missing at the start, and so has no old
        # rows.  Omit it if the job resumes, because the checkpoint might restore an old summary.
        if not made_from.checkpoint:
            job = replace(job, absent_summary=absent_summary)
        self._update_record(job, node, summarize_job_outcome(node, None), is_over=False)

    def _other_provider_digests(self, spec: LogicalNodeSpec) -> dict[str, str]:
        """Return the digest of the job's command on each other provider that it lists."""
        group = self.desired.lives.get(spec.group_id)
        if group is None or not self.desired.shape.has_had_list(group):
            return {}
        wanted = self.desired.shape.group_on(group, spec.provider)
        if portable_command_digest(wanted) != portable_command_digest(spec):
            # Return no digests, because the group's command was edited while this job was starting.
            # They would describe the new command, which the job does not run.
            return {}
        others = (alone for alone in group.on_each_provider() if alone.provider != spec.provider)
        return {alone.provider: portable_command_digest(alone) for alone in others}

    def record_stop_time(self, node: ManagedNode, end: LifeEnd, now: datetime) -> None:
        """Take the end time and duration of a stopped job from its machine's report `end`.

        The job may have died long before the reconciler asked.  If the machine does not know when,
        the duration stays unknown.
        """
        job = self.record_of(node)
        if job and job.began_at and job.life == end.life:
            ago = max(timedelta(0), min(end.ago, now - job.began_at))
            duration = in_seconds(end.ran)
            software = end.software.digest if end.software else job.software
            self.set_latest_record(
                replace(job, ended_at=now - ago, duration=duration, software=software)
            )

    def record_of(self, node: ManagedNode) -> JobRecord | None:
        """Return the record of the node's current try, or None.  Any thread may call this."""
        job = self.latest.get(_task_key_of(node))
        return job if job and self._is_current_try(job, node) else None

    def record_altered_input(self, node: ManagedNode, group: str) -> None:
        """Record that the job got the outputs of `group` with some files edited or removed."""
        if (job := self.record_of(node)) and group in (after := job.made_from.after or {}):
            after = after | {group: replace(after[group], was_altered=True)}
            self.set_latest_record(replace(job, made_from=replace(job.made_from, after=after)))

    def correct_input_hashes(self, job: JobRecord, inputs: dict[str, str | None]) -> None:
        """Update the hashes of input data in a job's record, unless the job has since been
        restarted.
        """
        now = self.latest[job.task]
        if (now.id, now.life) == (job.id, job.life):
            made_from = replace(now.made_from, inputs=(now.made_from.inputs or {}) | inputs)
            self.set_latest_record(replace(now, made_from=made_from))

    def add_printed_metrics(self, job: JobRecord, printed: PrintedNumbers) -> None:
        """Add the numbers from a job's log to its record, unless the job has since restarted."""
        now = self.latest[job.task]
        if (now.id, now.attempt, now.life) == (job.id, job.attempt, job.life):
            self.set_latest_record(replace(now, printed=printed))

    def record_pruning_metrics(self, job: JobRecord, rungs: Rungs) -> None:
        """Record the metric values by which `prune` compares a trial, unless it has restarted."""
        now = self.latest[job.task]
        if (now.id, now.attempt, now.life) == (job.id, job.attempt, job.life):
            self.set_latest_record(replace(now, rungs=rungs))

    def update_from_nodes(
        self,
        nodes: Iterable[tuple[ManagedNode, float | None]],
        desired: ExpandedShape,
        until: datetime,
        *,
        is_over: bool = False,
    ) -> None:
        """Update the records for these changed nodes, each given with its cost.

        Failures after `until` are blamed on the shutdown.  `is_over` says that the run has ended.
        If one job's update raises, the others are updated first.
        """
        judged = self.unrecorded
        groups: set[NodeGroupId] = set()
        for node, cost in nodes:
            name = node.record.logical_node_id
            group = node.record.group_id
            known = self._nodes.setdefault(group, {})
            if name in self._settled and not (
                _is_try_unchanged(known[name], node) and self._costs[name] == cost
            ):
                self._settled.remove(name)
            judged[name] = known[name] = node
            self._costs[name] = cost
            if lifecycle_of(node).together and not life_of(node).runs:
                groups.add(group)
        added = self._adopt_added_tasks(desired)
        judged |= added
        self._settled.difference_update(added)
        if is_over or not self._has_observed:
            groups = set(self._nodes)
        if desired is not self.desired:
            affected = self._jobs_affected_by_shape(desired)
            judged |= affected
            self._settled.difference_update(affected)
        if is_over or desired is not self.desired or not self._has_observed:
            self.desired = desired
            self._steps = {}
            self._has_observed = True
            self._record_cancellations()
        for group in groups:
            judged |= self._nodes[group]
        unsettled = [node for name, node in judged.items() if name not in self._settled]
        errors: dict[LogicalNodeId, Exception] = {}
        for name, account in job_accounts_at_shutdown(unsettled, desired, until).items():
            self._progressed()
            try:
                self._sync_record(judged[name], account, is_over=is_over)
            except Exception as error:  # noqa: BLE001 - raised below
                errors[name] = error
        self.unrecorded = {name: judged[name] for name in errors}
        if errors:
            raise next(iter(errors.values()))

    def _jobs_affected_by_shape(self, new: ExpandedShape) -> dict[LogicalNodeId, ManagedNode]:
        """Return the known jobs whose records may change if `new` replaces the present shape.

        Jobs that are in neither shape are skipped, because their records were updated when they
        were removed, and there may be thousands.  At a shutdown, all jobs are returned.
        """
        old = self.desired
        jobs = chain.from_iterable(known.items() for known in self._nodes.values())
        if not (old.shape.groups and new.shape.groups):
            return dict(jobs)
        names = {*old.nodes, *old.stopped, *new.nodes, *new.stopped}
        return {name: node for name, node in jobs if name in names}

    def _sync_record(self, node: ManagedNode, account: JobAccount, *, is_over: bool) -> None:
        """Bring a task's record up to date with its node, whether the job has ended or not.

        `account` has the job's outcome, with its cause and its files.  `is_over` means that the
        command will not go on.
        """
        name = node.record.logical_node_id
        job = self.latest.get(_task_key_of(node))
        if job and self._is_superseded(job, node):
            return
        if job and job.outcome == "cancelled":
            if job.began_at and self._can_still_get_result(job):
                is_gone = node.record.stage is DESTROYED
                self._update_record(
                    job, node, summarize_job_outcome(node, None), is_over=is_over or is_gone
                )
            return
        if self.desired.is_cancelled(name):
            # The node's name is cancelled, but this task's record is not.  So the name now belongs
            # to another task, and the cancellation must not change this record.
            return
        was_outdated = name in self._outdated and not self.desired.shape.groups
        is_wanted = was_outdated or name in self.desired.nodes or name in self.desired.stopped
        if account.result is None or was_outdated:
            self._record_outdated_success(node)
            self._record_unfinished(node, is_wanted=is_wanted, is_over=is_over)
        elif not has_unfetched_outputs(node) or (is_over and account.outcome == "failed"):
            self._record_result(job, node, account, is_wanted=is_wanted)
            if account.outcome == "succeeded" and not lifecycle_of(node).together:
                self._settled.add(name)

    def _is_superseded(self, job: JobRecord, node: ManagedNode) -> bool:
        """Return whether `job` was recorded by a newer node that has taken over this node's task.

        Tasks get new names when their group loses its `matrix` and regains it.
        """
        if job.node == node.record.logical_node_id or job.start != self._start.id:
            return False
        return job.attempt > node.attempt

    def _record_outdated_success(self, node: ManagedNode) -> None:
        """Record a job's success even if an edit made it outdated before its outputs arrived."""
        life = life_of(node)
        job = self.record_of(node)
        is_collected = life.is_done and not (
            lifecycle_of(node).together or has_unfetched_outputs(node)
        )
        if is_collected and job and self._can_still_get_result(job):
            self._update_record(
                job, node, summarize_job_outcome(node, result_of(life)), is_over=True
            )

    def _adopt_added_tasks(self, desired: ExpandedShape) -> dict[LogicalNodeId, ManagedNode]:
        """Switch to `desired` if it only adds tasks, and return the added tasks' existing nodes."""
        if not (added := desired.added_since(self.desired)):
            return {}
        self.desired = desired
        return {n: known[n] for known in self._nodes.values() for n in added if n in known}

    def _record_cancellations(self) -> None:
        """Record which of the shape's jobs the user has cancelled, or has started again."""
        desired = self.desired
        for job in [job for job in self.latest.values() if job.outcome == "cancelled"]:
            spec = desired.nodes.get(LogicalNodeId(job.node))
            if spec is not None and spec.values == job.values:
                self.set_latest_record(
                    replace(job.uncancelled(), is_exempt=job.node in desired.shape.exempt)
                )
        for name in filter(desired.is_cancelled, desired.stopped):
            spec = desired.stopped[name]
            blank = self._blank_record(spec.group_id, name, spec.values)
            job = self.latest.get(blank.task, blank)
            # A job that had succeeded was cancelled while it waited to run again.  Put the
            # cancellation in a new record, so that the record of the success is not overwritten.
            if job.outcome == "succeeded":
                job = replace(blank, attempt=job.attempt, replaces=job.id)
            self.set_latest_record(replace(job.cancelled(), pruned=desired.shape.pruned.get(name)))

    def withdraw_result(self, spec: LogicalNodeSpec, *, is_edit: bool = False) -> None:
        """Record that a job's result no longer counts, because the job will run from scratch."""
        self._nodes.get(spec.group_id, {}).pop(spec.logical_node_id, None)
        self._settled.discard(spec.logical_node_id)
        job = self.latest.get(task_key(spec.group_id, spec.logical_node_id, spec.values))
        if job and job.outcome in _FINAL:
            self._record_rerun(job, job.attempt, is_edit=is_edit)

    def withdraw_earlier_successes(self, names: Container[str]) -> None:
        """Forbid reusing earlier successes for the unfinished jobs or groups in `names`."""
        for job in [*self.latest.values()]:
            if not job.is_succeeded_or_cancelled and (job.node in names or job.group in names):
                self.set_latest_record(replace(job, earlier_success="withdrawn"))

    def _record_rerun(self, job: JobRecord, attempt: int, *, is_edit: bool) -> None:
        """Record that a finished job runs again, because of an edit or at the user's request."""
        blank = self._blank_record(job.group, job.node, job.values)
        blank = replace(blank, attempt=attempt, replaces=job.id)
        is_kept = is_edit and job.earlier_success != "withdrawn"
        self.set_latest_record(replace(blank, earlier_success="kept" if is_kept else "withdrawn"))

    def _reruns_because_of_edit(self, node: ManagedNode) -> bool:
        """Return whether a successful job is known to rerun for an edit, not a user's restart."""
        shape = self.desired.shape
        # `is_asked_to_restart` is reliable only while two things hold: the run is not shutting down
        # (the shape still has groups), and the next try has not begun (`has_succeeded`).
        is_known = bool(shape.groups) and life_of(node).has_succeeded
        return is_known and not is_asked_to_restart(node, shape)

    def record_skips(self, why_skipped: Callable[[LogicalNodeId, NodeGroupId], str]) -> None:
        """Record that the tasks for which `why_skipped` gives a cause will not run."""
        for name, spec in self.desired.nodes.items():
            job = self.latest.get(task_key(spec.group_id, name, spec.values))
            if not is_job(spec) or (job and job.is_succeeded_or_cancelled):
                continue
            if cause := why_skipped(name, spec.group_id):
                job = job or self._blank_record(spec.group_id, name, spec.values)
                self.set_latest_record(replace(job, outcome="skipped", cause=cause))
            elif job and job.outcome == "skipped":
                # Change "skipped" to "stopped", because the reason for which an earlier `up`
                # skipped this job no longer applies.
                self.set_latest_record(replace(job, outcome="stopped", cause=""))

    def _record_result(
        self, job: JobRecord | None, node: ManagedNode, account: JobAccount, *, is_wanted: bool
    ) -> None:
        """Record that a job has succeeded, or has failed and will not be retried.

        `job` is its latest record, and `account` has the outcome.  `is_wanted` means that the task
        is still in the shape.
        """
        life = life_of(node)
        undone = self._by_id.get(job.replaces) if job and not job.began_at else None
        if undone and (life.version or self._is_current_try(undone, node)):
            # An edit made the job's result (`undone`) obsolete, but the user reverted the edit
            # before the job ran again.  Restore that result.
            if is_wanted:
                self.set_latest_record(undone)
            return
        if job and job.outcome == "succeeded" and life.version and job.attempt == node.attempt:
            # Record nothing, because the job did not run again.  Its node only reuses the success
            # that this record already describes.
            return
        is_last_try = (
            job and job.began_at and self._can_still_get_result(job) and not life.has_succeeded
        )
        if job is None or not (is_last_try or self._is_current_try(job, node)):
            job = self._new_record(node, life, self._reconstruct_provenance(node, life))
            job = replace(job, never_ran=account.outcome == "failed" and not life.has_run)
            is_kept = job.never_ran and job.earlier_success != "withdrawn"
            job = replace(job, earlier_success="kept" if is_kept else "withdrawn")
        if account.outcome == "succeeded":
            job = replace(job, earlier_success="")
        self._update_record(replace(job, is_outdated=False), node, account, is_over=True)

    def _record_unfinished(self, node: ManagedNode, *, is_wanted: bool, is_over: bool) -> None:
        """Record the progress of an unfinished job, or that a finished job must run again."""
        life = life_of(node)
        job = self.latest.get(_task_key_of(node))
        # Create the missing record of a job that already has downloaded files.  Such a job was
        # started by an older release, which wrote no record.
        if job is None and (life.saved_to or life.fetched_to):
            job = self._new_record(node, life, self._reconstruct_provenance(node, life))
        elif job and job.outcome == "succeeded" and is_wanted:
            self._record_rerun(job, node.attempt, is_edit=self._reruns_because_of_edit(node))
            return
        elif job and job.outcome == "failed" and is_wanted:
            # The failed job will run again.  Mark its record as outdated instead of replacing it,
            # because the next try continues from the files that the record lists.
            self.set_latest_record(replace(job, is_outdated=True))
            return
        elif not (job and job.began_at and self._can_still_get_result(job)):
            return
        is_over = is_over or node.record.stage is DESTROYED or node.attempt != job.attempt
        self._update_record(job, node, summarize_job_outcome(node, None), is_over=is_over)

    def _update_record(
        self, job: JobRecord, node: ManagedNode, account: JobAccount, *, is_over: bool
    ) -> None:
        """Write the node's outcome, times, cost and files into the job's record.

        `is_over` says that the command will not go on.
        """
        life = life_of(node)
        name = node.record.logical_node_id
        before = job
        if account.result:
            job = replace(job, outcome=account.outcome, cause=account.cause)
            job = replace(job, attempt=account.attempt, life=life.number)
        elif job.outcome == "cancelled" or self.desired.is_cancelled(name):
            job = job.cancelled()
        elif is_over:
            job = replace(job, outcome="stopped")
        if job.outcome != before.outcome:
            job = _with_outputs_setting(job, node)
        if is_over and (cost := self._costs.get(name)) is not None:
            job = replace(job, cost=cost)
        if is_over and life.end and self._is_current_try(job, node):
            if account.duration is not None and (life.end.ran or not job.ended_at):
                job = replace(job, duration=account.duration.total_seconds())
            ended_at = job.ended_at or self._to_wall_time(life.end.at)
            job = replace(job, ended_at=ended_at, exit_code=account.exit_code)
            if life.end.software and not life.is_setup:
                job = replace(job, software=life.end.software)
        if job.earlier_success:
            state = earlier_success_if_usable(
                job, node, is_current=self._is_current_try(before, node)
            )
            job = replace(job, earlier_success=state)
        runs_again = account.result is None and job.outcome != "cancelled"
        if runs_again and (afresh := without_earlier_success(node)) is not node:
            job, home = _with_output_paths(job, afresh, summarize_job_outcome(afresh, None))
        else:
            job, home = _with_output_paths(job, node, account)
        # A changed outcome normally means that the job has ended.  But a job is marked "cancelled"
        # while its command still runs, so a cancelled job has ended only when `is_over` is true.
        has_ended = job.outcome != before.outcome or (
            job.outcome == "cancelled" and is_over and not (job.outputs or job.numbers)
        )
        if has_ended or (job.outputs, job.fetch) != (before.outputs, before.fetch):
            job = _with_hashes_and_metrics(job, node, home, self._start, self._inherited_secrets)
        self.set_latest_record(job, home)

    def _can_still_get_result(self, job: JobRecord) -> bool:
        """Return whether the record was made by the current `up`, and has no final outcome yet."""
        return job.start == self._start.id and job.outcome not in _FINAL

    def _is_current_try(self, job: JobRecord, node: ManagedNode) -> bool:
        """Return whether the record describes the current try of the node's command."""
        life = life_of(node).number
        return (job.start, job.attempt, job.life) == (self._start.id, node.attempt, life)

    def _blank_record(self, group: str, node: str, values: dict[str, str]) -> JobRecord:
        """Return a new record with a random id for a task that has not begun, marked "stopped"."""
        return JobRecord(
            id=os.urandom(8).hex(),
            run=self._start.run,
            start=self._start.id,
            group=group,
            node=node,
            values=values,
            outcome="stopped",
        )

    def _new_record(self, node: ManagedNode, life: Life, made_from: MadeFrom) -> JobRecord:
        """Return the record of a command that has just started.  A retry keeps the record's id."""
        spec = node.record.desired
        job = self._blank_record(spec.group_id, spec.logical_node_id, spec.values)
        before = self.latest.get(job.task)
        is_harmless = before is None or before.outcome != "succeeded"
        if before and self._can_still_get_result(before):
            job = replace(job, id=before.id, replaces=before.replaces)
            is_harmless = were_all_tries_harmless(before, node.attempt)
        origin = self._describe(node, life, _secrets_of(node)[0] | self._inherited_secrets, "")
        return replace(
            with_origin(job, origin, self._start.project),
            outcome="started",
            earlier_success="at_risk" if is_harmless else "withdrawn",
            attempt=node.attempt,
            life=life.number,
            is_retry_in_place=self._is_retry_on_same_machine(node, life, before),
            workdir_host=_workdir_host(node),
            began_at=life.began_at and self._to_wall_time(life.began_at),
            made_from=made_from,
            is_exempt=spec.logical_node_id in self.desired.shape.exempt,
        )

    def _is_retry_on_same_machine(
        self, node: ManagedNode, life: Life, before: JobRecord | None
    ) -> bool:
        """Return whether the command has run on this machine before, given the task's last record.

        The life's number cannot tell, because it also counts setups and earlier machines.
        """
        if before is None or before.start != self._start.id:
            # Use the node's own count of tries, because the task has no record from this `up`.
            return life.tries > 0
        if before.attempt != node.attempt:
            return False
        if before.life == life.number:
            return before.is_retry_in_place
        return bool(before.began_at or before.replaces)

    def _earlier_step_digests(self, node: ManagedNode) -> dict[str, EarlierStep] | None:
        """Return a digest of the results of each job that the node's group names in `after`."""
        lives = self.desired.lives
        if (group := lives.get(node.record.group_id)) is None:
            return None
        steps: dict[str, EarlierStep] = {}
        for name in filter(lives.__contains__, group.after):
            if lives[name].boot.is_job:
                if name not in self._steps:
                    tasks = self.desired.shape.tasks_of(lives[name]).items()
                    keys = (task_key(name, *task) for task in tasks)
                    self._steps[name] = hash_earlier_step(keys, self.latest)
                steps[name] = self._steps[name]
        return steps

    def _received_step_digests(
        self, node: ManagedNode, before: JobRecord | None
    ) -> dict[str, EarlierStep] | None:
        """Return digests of the results of earlier pipeline steps that are on the node's machine.

        A machine receives those files only once.  A retry on the same machine therefore keeps the
        digests from `before`, the record of the previous try.
        """
        steps = self._earlier_step_digests(node)
        if steps is None or before is None or node.record.desired.shape.options.get("workdir"):
            return steps
        if (before.start, before.attempt) != (self._start.id, node.attempt):
            return steps
        for name, step in (before.made_from.after or {}).items():
            group = self.desired.lives.get(NodeGroupId(name))
            if group and group.boot.lifecycle and group.boot.lifecycle.outputs:
                steps[name] = step
        return steps

    def _reconstruct_provenance(self, node: ManagedNode, life: Life) -> MadeFrom:
        """Reconstruct the code and command hashes of a job for which they were not saved at launch.

        Hashes that cannot be recovered are None.
        """
        spec = node.record.desired
        version = life.version
        steps = self._earlier_step_digests(node)
        fingerprint = version.code if version else code.fingerprint_in(life.code)
        has_code = spec.shape.options.get("workdir") or spec.shape.options.get("copy")
        command = portable_command_digest(spec)
        if version and version.command != command_digest(spec.boot, spec.shape.image):
            command = version.command
        settings = _settings_at_start(node, life)
        return MadeFrom(
            code=fingerprint or (None if has_code else ""),
            command=command or None,
            provider=spec.provider,
            env_file=None if spec.boot.env_file else "",
            inputs=dict.fromkeys(lifecycle_of(node).inputs),
            settings=replace(settings, env={}) if life.size and not version else None,
            after=steps and {name: EarlierStep(step.tasks) for name, step in steps.items()},
            checkpoint=(Fingerprints(),) if life.resumes else (),
        )


def _task_key_of(node: ManagedNode) -> TaskKey:
    """Return the key that identifies the node's task across runs: its group and matrix row.

    Without a `matrix`, the node's name takes the place of the row.
    """
    spec = node.record.desired
    return task_key(spec.group_id, spec.logical_node_id, spec.values)


def _is_try_unchanged(old: ManagedNode, new: ManagedNode) -> bool:
    """Return whether two states of a node have the same spec, attempt and command state."""
    has_same_spec = old.record.desired is new.record.desired
    return has_same_spec and old.attempt == new.attempt and old.life == new.life


def _secrets_of(node: ManagedNode) -> tuple[frozenset[str], bool]:
    """Return the job's secrets, and whether this process could read all of them."""
    boot = node.record.desired.boot
    with suppress(references.ReferenceUnresolved):
        return frozenset(
            node_secrets_to_mask(boot, references.resolve_env(boot.env, boot.env_file))
        ), True
    return frozenset(literal_secrets(boot)), False


def _unlisted_secrets_of(node: ManagedNode) -> frozenset[str]:
    """Return the secrets that the job may have inherited from this process, as on Slurm, or read
    from a `.env` in its folder.
    """
    spec = node.record.desired
    found = unlisted_secrets(item for item in os.environ.items() if item[0] not in spec.boot.env)
    folder = spec.shape.options.get("workdir") or spec.shape.options.get("copy")
    return found | env_file_secrets(os.path.expanduser(folder)) if folder else found


def _settings_at_start(node: ManagedNode, life: Life) -> Settings:
    """Return the job's settings to record at its start.  `outputs` is added at its success."""
    spec = node.record.desired
    settings = recorded_settings_of(
        spec.boot, life.size, is_matrix=bool(spec.values), shape=spec.shape
    )
    return replace(settings, outputs=None)


def _with_outputs_setting(job: JobRecord, node: ManagedNode) -> JobRecord:
    """Record a successful job's `outputs` setting, which `apply` may have edited while it ran."""
    made = job.made_from
    lifecycle = node.record.desired.boot.lifecycle
    outputs = tuple(lifecycle.outputs) if lifecycle and job.outcome == "succeeded" else None
    settings = made.settings and replace(made.settings, outputs=outputs)
    return replace(job, made_from=replace(made, settings=settings))


def _checkpoint_fingerprints(
    before: JobRecord | None, node: ManagedNode, life: Life
) -> tuple[Fingerprints, ...]:
    """Return hashes of the code, command and data behind the checkpoint that a job resumes from.

    There is one item for each version that may have written the checkpoint.  `before` is the job's
    previous record.
    """
    # Assume that any earlier try with `checkpoints` has saved one, even if none was downloaded.
    # For example, the checkpoints of a local node are never downloaded.
    may_have_saved = life.saved_to or (
        before and before.began_at and lifecycle_of(node).checkpoints
    )
    is_on_machine = before and before.attempt == node.attempt and may_have_saved
    folders = filter(os.path.lexists, filter(None, (life.resumes, *life.shared)))
    if not is_on_machine and all(map(code.has_nothing_to_restore, folders)):
        return ()
    made = before.made_from if before else MadeFrom()
    last = Fingerprints(
        code=made.code,
        workdir=made.workdir,
        command=made.command,
        env_file=made.env_file,
        inputs=made.inputs,
        provider=made.provider,
        other_commands=made.other_commands,
        settings=made.settings and replace(made.settings, outputs=None),
        after=made.after,
        software=before.software if before else "",
    )
    return made.checkpoint if last in made.checkpoint else (*made.checkpoint, last)


def _with_output_paths(
    job: JobRecord, node: ManagedNode, account: JobAccount
) -> tuple[JobRecord, str]:
    """Fill in the relative paths of a job's fetched outputs and checkpoint.

    Return the record and the folder that those paths start from, which is "" if it has none.
    """
    life = life_of(node)
    # Prefer the fetch's actual folder, because `apply` may have changed `outputs_to` since.
    home = os.path.dirname(life.fetched_to) or lifecycle_of(node).outputs_to
    outputs = relative_if_inside(account.outputs, home)
    checkpoint = relative_if_inside(account.checkpoint, home)
    # A job's fetched outputs lie directly in `home`, as in "train-0".  A path with a slash must
    # therefore be a copy of the job's checkpoints, so record it as `checkpoint` instead.
    if "/" in outputs:
        checkpoint = checkpoint or outputs
        outputs = ""
    usable = life.copies if life.resume_folder else ()
    copies = (replace(copy, folder=relative_if_inside(copy.folder, home)) for copy in usable)
    job = replace(
        job,
        outputs=outputs,
        fetch=outputs and account.fetch,
        missing_outputs=account.missing_outputs,
        unwritten_outputs=account.unwritten_outputs,
        checkpoint=checkpoint if is_safe_relative_path(checkpoint) else "",
        checkpoint_at=account.checkpoint_at,
        is_torn=account.is_torn,
        copies=tuple(copy for copy in copies if is_safe_relative_path(copy.folder)),
        is_suspect=bool(suspect_checkpoints_after_try(node, life)),
    )
    return job, home if outputs or checkpoint else ""


def _with_hashes_and_metrics(
    job: JobRecord, node: ManagedNode, home: str, start: StartRecord, inherited: frozenset[str]
) -> JobRecord:
    """Add the hashes of the job's fetched files, and its summary's metrics, to its record."""
    folder = origins.find(f"{home}/{job.outputs}", job.fetch) if job.outputs else None
    summary = "" if job.outcome == "started" else lifecycle_of(node).summary
    in_workdir = bool(node.record.desired.shape.options.get("workdir"))
    live = None
    # Find the copy of the summary that was downloaded while the job ran.  We need it if the final
    # file is missing or incomplete, for example because the machine was lost.
    if summary and not (job.outputs and job.outcome == "succeeded"):
        outputs_to = lifecycle_of(node).outputs_to
        live = find_live_summary_files(
            outputs_to, start.run_id, job.node, job.attempt, start.began_at
        )
    secrets, has_all = _secrets_of(node) if folder or live else (frozenset[str](), True)
    if folder or live:
        secrets |= _unlisted_secrets_of(node)
    mask = partial(references.mask, secrets=secrets | inherited)
    job = with_outputs_and_metrics(job, folder, summary, in_workdir=in_workdir, mask=mask)
    if live and live.at and not job.numbers:
        found = read_summary(live.folder, summary, None, mask, is_growing=True)
        job = with_summary(job, replace(found, fault=NOT_FETCHED)) if found.numbers else job
    return job if has_all else mask_text_values(job)


def _workdir_host(node: ManagedNode) -> str:
    """Return the host on which the job uses a `workdir`, or "" if it has none."""
    lease, options = node.record.lease, node.record.desired.shape.options
    return (lease.metadata.host or "") if lease and options.get("workdir") else ""
