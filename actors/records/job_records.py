"""Works out the records of a run's jobs from the states of their nodes."""

import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from itertools import chain

from msgspec.structs import replace

from cluster_reconciler.actors.records.commits import KeptChanges
from cluster_reconciler.actors.records.details import with_folder, with_origin, without_texts
from cluster_reconciler.actors.records.format import StartRecord, is_inside
from cluster_reconciler.actors.records.groups import portable_digest
from cluster_reconciler.actors.records.homes import relative
from cluster_reconciler.actors.records.live import live_files
from cluster_reconciler.actors.records.summary import NOT_FETCHED, read_summary, with_summary
from cluster_reconciler.actors.reports.accounts import account_of, accounts_of, without_success
from cluster_reconciler.decider import ExpandedShape, Life, ManagedNode
from cluster_reconciler.decider.checkpoints import suspect_after
from cluster_reconciler.decider.lives.results import result_of
from cluster_reconciler.decider.state import DESTROYED, life_of, lifecycle_of, owes_outputs
from cluster_reconciler.executors import code, origins
from cluster_reconciler.executors.durations import in_seconds
from cluster_reconciler.executors.made_from import settings_of
from cluster_reconciler.executors.redaction import secret_references as references
from cluster_reconciler.executors.redaction.secret_words import literal_secrets, secrets_of
from cluster_reconciler.messages import (
    LifeEnd,
    LogicalNodeId,
    LogicalNodeSpec,
    NodeGroupId,
)
from cluster_reconciler.messages.accounts import JobAccount, account_in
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
    earlier_step,
    task_key,
)

Describe = Callable[[ManagedNode, Life, frozenset[str], str], origins.Origin]
_FINAL = ("succeeded", "failed", "skipped")
_NO_CHANGES = KeptChanges()


class JobRecords:
    """Turns the states of a run's nodes into job records.  It is not thread-safe."""

    def __init__(
        self,
        start: StartRecord,
        desired: ExpandedShape,
        describe: Describe,
        to_wall_time: Callable[[datetime], datetime],
    ) -> None:
        self._start = start
        self._describe = describe
        self._to_wall_time = to_wall_time
        self.desired = desired
        """The run's shape.  During a shutdown it stays the shape from before, if that is known."""
        self.latest: dict[TaskKey, JobRecord] = {}
        self.changed: list[tuple[JobRecord, str]] = []
        """The records to write, each with the folder that its paths start from, if it has any."""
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

    def put(self, job: JobRecord, home: str = "") -> None:
        """Make this the latest record of its task."""
        if home:
            self._homes[job.id] = home
        if self.latest.get(task := job.task) != job:
            # A sweep's tasks then share one value, which `status` compares by its identity.
            if job.made_from == self._made_from:
                job = replace(job, made_from=self._made_from)
            self._made_from = job.made_from
            self.latest[task] = self._by_id[job.id] = job
            self._steps.pop(job.group, None)
            self.changed.append((job, home))

    def accounts(self) -> dict[TaskKey, JobAccount]:
        """Return the account of each task whose record has an end.  Any thread may call this."""
        lifecycles = {group.group_id: group.boot.lifecycle for group in self.desired.shape.groups}
        usual_homes = {str(name): own.outputs_to for name, own in lifecycles.items() if own}
        return {
            task: account_in(job, self._homes.get(job.id) or usual_homes.get(job.group, ""))
            for task, job in self.latest.copy().items()
            if job.outcome != "started"
        }

    def started(
        self,
        node: ManagedNode,
        given: Fingerprints,
        changes: KeptChanges = _NO_CHANGES,
        absent_summary: str = "",
        tables: Mapping[str, TableDigest] | None = None,
    ) -> None:
        """Record that the node's command is about to start.

        `given` has the hashes of its code and data.  `changes` names the files with its
        uncommitted code.  `absent_summary` is its `summary`, if its `workdir` lacks that.
        `tables` has the hashes of its `results_file`, by earlier step.
        """
        life = life_of(node)
        before = self.latest.get(_task_of(node))
        if before and before.began_at and self._is_of(before, node):
            return  # The provider's call is being repeated.
        steps = self._steps_on_machine(node, before)
        if steps and tables:
            steps = {name: replace(step, table=tables.get(name)) for name, step in steps.items()}
        made_from = MadeFrom(
            code=given.code,
            workdir=given.workdir,
            command=given.command,
            env_file=given.env_file,
            inputs=given.inputs,
            provider=node.record.desired.provider,
            other_commands=self._other_commands(node.record.desired),
            settings=_settings_at_start(node, life),
            after=steps,
            checkpoint=_continued_from(before, node, life),
        )
        job = replace(
            self._new(node, life, made_from),
            patch=changes.patch,
            untracked=changes.untracked,
            untracked_patch=changes.untracked_patch,
        )
        if not made_from.checkpoint:  # Otherwise the file may be put back with the checkpoint.
            job = replace(job, absent_summary=absent_summary)
        self._update(job, node, account_of(node, None), is_over=False)

    def _other_commands(self, spec: LogicalNodeSpec) -> dict[str, str]:
        """Return the digest of the job's command on each other provider that it lists."""
        group = self.desired.lives.get(spec.group_id)
        if group is None or not self.desired.shape.has_had_list(group):
            return {}
        wanted = self.desired.shape.group_on(group, spec.provider)
        if portable_digest(wanted) != portable_digest(spec):
            return {}  # An edit has overtaken this start, so the digests are of another command.
        others = (alone for alone in group.on_each_provider() if alone.provider != spec.provider)
        return {alone.provider: portable_digest(alone) for alone in others}

    def stopped(self, node: ManagedNode, end: LifeEnd, now: datetime) -> None:
        """Take the end time and duration of a stopped job from its machine's report `end`.

        The job may have died long before the reconciler asked.  If the machine does not know when,
        the duration stays unknown.
        """
        job = self.record_of(node)
        if job and job.began_at and job.life == end.life:
            ago = max(timedelta(0), min(end.ago, now - job.began_at))
            duration = in_seconds(end.ran)
            software = end.software.digest if end.software else job.software
            self.put(replace(job, ended_at=now - ago, duration=duration, software=software))

    def record_of(self, node: ManagedNode) -> JobRecord | None:
        """Return the record of the node's current try, or None.  Any thread may call this."""
        job = self.latest.get(_task_of(node))
        return job if job and self._is_of(job, node) else None

    def got_altered(self, node: ManagedNode, group: str) -> None:
        """Record that the job got the outputs of `group` with some files edited or removed."""
        if (job := self.record_of(node)) and group in (after := job.made_from.after or {}):
            after = after | {group: replace(after[group], was_altered=True)}
            self.put(replace(job, made_from=replace(job.made_from, after=after)))

    def correct_inputs(self, job: JobRecord, inputs: dict[str, str | None]) -> None:
        """Update the hashes of input data in a job's record, unless the job has since been
        restarted.
        """
        now = self.latest[job.task]
        if (now.id, now.life) == (job.id, job.life):
            made_from = replace(now.made_from, inputs=(now.made_from.inputs or {}) | inputs)
            self.put(replace(now, made_from=made_from))

    def add_printed(self, job: JobRecord, printed: PrintedNumbers) -> None:
        """Add the numbers from a job's log to its record, unless the job has since restarted."""
        now = self.latest[job.task]
        if (now.id, now.attempt, now.life) == (job.id, job.attempt, job.life):
            self.put(replace(now, printed=printed))

    def add_rungs(self, job: JobRecord, rungs: Rungs) -> None:
        """Add a trial's values at the rungs to its record, unless the job has since restarted."""
        now = self.latest[job.task]
        if (now.id, now.attempt, now.life) == (job.id, job.attempt, job.life):
            self.put(replace(now, rungs=rungs))

    def observe(
        self,
        nodes: Iterable[tuple[ManagedNode, float | None]],
        desired: ExpandedShape,
        until: datetime,
        *,
        is_over: bool = False,
    ) -> None:
        """Update the records for these changed nodes, each given with its cost.

        Failures after `until` are blamed on the shutdown.  `is_over` says that the run has ended.
        """
        judged: dict[LogicalNodeId, ManagedNode] = {}
        groups: set[NodeGroupId] = set()
        for node, cost in nodes:
            name = node.record.logical_node_id
            group = node.record.group_id
            known = self._nodes.setdefault(group, {})
            if name in self._settled and not (
                _is_same_try(known[name], node) and self._costs[name] == cost
            ):
                self._settled.remove(name)
            judged[name] = known[name] = node
            self._costs[name] = cost
            if lifecycle_of(node).together and not life_of(node).runs:
                groups.add(group)
        added = self._take_added(desired)
        judged |= added
        self._settled.difference_update(added)
        if is_over or not self._has_observed:
            groups = set(self._nodes)
        if desired is not self.desired:
            affected = self._affected_by(desired)
            judged |= affected
            self._settled.difference_update(affected)
        if is_over or desired is not self.desired or not self._has_observed:
            self.desired = desired
            self._steps = {}
            self._has_observed = True
            self._follow_cancellations()
        for group in groups:
            judged |= self._nodes[group]
        unsettled = [node for name, node in judged.items() if name not in self._settled]
        for name, account in accounts_of(unsettled, desired, until).items():
            self._follow(judged[name], account, is_over=is_over)

    def _affected_by(self, new: ExpandedShape) -> dict[LogicalNodeId, ManagedNode]:
        """Return the known jobs whose records may change if `new` replaces the present shape.

        A job that is in neither shape was judged when it left, and a long run has thousands of
        those.  Only the empty shape of a shutdown bears on them.
        """
        old = self.desired
        jobs = chain.from_iterable(known.items() for known in self._nodes.values())
        if not (old.shape.groups and new.shape.groups):
            return dict(jobs)
        names = {*old.nodes, *old.stopped, *new.nodes, *new.stopped}
        return {name: node for name, node in jobs if name in names}

    def _follow(self, node: ManagedNode, account: JobAccount, *, is_over: bool) -> None:
        """Bring the record of the node's task up to date with its present `account`."""
        name = node.record.logical_node_id
        job = self.latest.get(_task_of(node))
        if job and self._has_passed_on(job, node):
            return
        if job and job.outcome == "cancelled":
            if job.began_at and self._is_open(job):
                is_gone = node.record.stage is DESTROYED
                self._update(job, node, account_of(node, None), is_over=is_over or is_gone)
            return
        if self.desired.is_cancelled(name):
            return  # Its name now stands for another task, which has its own record.
        was_outdated = name in self._outdated and not self.desired.shape.groups
        is_wanted = was_outdated or name in self.desired.nodes or name in self.desired.stopped
        if account.result is None or was_outdated:
            self._keep_late_success(node)
            self._without_result(node, is_wanted=is_wanted, is_over=is_over)
        elif not owes_outputs(node) or (is_over and account.outcome == "failed"):
            self._with_result(job, node, account, is_wanted=is_wanted)
            if account.outcome == "succeeded" and not lifecycle_of(node).together:
                self._settled.add(name)

    def _has_passed_on(self, job: JobRecord, node: ManagedNode) -> bool:
        """Return whether a later node has run the task of `node`, and `job` is the record of that.

        Tasks get new names when their group loses its `matrix` and regains it.
        """
        if job.node == node.record.logical_node_id or job.start != self._start.id:
            return False
        return job.attempt > node.attempt

    def _keep_late_success(self, node: ManagedNode) -> None:
        """Record a success that a change has undone before it was collected."""
        life = life_of(node)
        job = self.record_of(node)
        is_collected = life.is_done and not (lifecycle_of(node).together or owes_outputs(node))
        if is_collected and job and self._is_open(job):
            self._update(job, node, account_of(node, result_of(life)), is_over=True)

    def _take_added(self, desired: ExpandedShape) -> dict[LogicalNodeId, ManagedNode]:
        """Adopt a shape that has only gained tasks, and return those of them that are known."""
        if not (added := desired.added_since(self.desired)):
            return {}
        self.desired = desired
        return {n: known[n] for known in self._nodes.values() for n in added if n in known}

    def _follow_cancellations(self) -> None:
        """Record which of the shape's jobs the user has cancelled, or has started again."""
        desired = self.desired
        for job in [job for job in self.latest.values() if job.outcome == "cancelled"]:
            spec = desired.nodes.get(LogicalNodeId(job.node))
            if spec is not None and spec.values == job.values:
                self.put(replace(job.uncancelled(), is_exempt=job.node in desired.shape.exempt))
        for name in filter(desired.is_cancelled, desired.stopped):
            spec = desired.stopped[name]
            blank = self._blank(spec.group_id, name, spec.values)
            job = self.latest.get(blank.task, blank)
            if job.outcome == "succeeded":  # It was to run again.
                job = replace(blank, attempt=job.attempt, replaces=job.id)
            self.put(replace(job.cancelled(), pruned=desired.shape.pruned.get(name)))

    def withdraw(self, spec: LogicalNodeSpec) -> None:
        """Record that a job's result no longer counts, because the job will run from scratch."""
        self._nodes.get(spec.group_id, {}).pop(spec.logical_node_id, None)
        self._settled.discard(spec.logical_node_id)
        job = self.latest.get(task_key(spec.group_id, spec.logical_node_id, spec.values))
        if job and job.outcome in _FINAL:
            blank = self._blank(job.group, job.node, job.values)
            self.put(replace(blank, attempt=job.attempt, replaces=job.id))

    def skip(self, why_skipped: Callable[[LogicalNodeId, NodeGroupId], str]) -> None:
        """Record that the tasks for which `why_skipped` gives a cause will not run."""
        for name, spec in self.desired.nodes.items():
            job = self.latest.get(task_key(spec.group_id, name, spec.values))
            if not is_job(spec) or (job and job.is_settled):
                continue
            if cause := why_skipped(name, spec.group_id):
                job = job or self._blank(spec.group_id, name, spec.values)
                self.put(replace(job, outcome="skipped", cause=cause))
            elif job and job.outcome == "skipped":  # It was skipped in an earlier start.
                self.put(replace(job, outcome="stopped", cause=""))

    def _with_result(
        self, job: JobRecord | None, node: ManagedNode, account: JobAccount, *, is_wanted: bool
    ) -> None:
        """Record that a job has succeeded or has finally failed.  `job` is its latest record."""
        life = life_of(node)
        undone = self._by_id.get(job.replaces) if job and not job.began_at else None
        if undone and (life.version or self._is_of(undone, node)):
            if is_wanted:  # The change was taken back before the job ran again.
                self.put(undone)
            return
        if job and job.outcome == "succeeded" and life.version and job.attempt == node.attempt:
            return  # The success was taken from this very record.
        is_last_try = job and job.began_at and self._is_open(job) and not life.has_succeeded
        if job is None or not (is_last_try or self._is_of(job, node)):
            job = self._new(node, life, self._known_of(node, life))
            job = replace(job, never_ran=account.outcome == "failed" and not life.has_run)
        self._update(replace(job, is_outdated=False), node, account, is_over=True)

    def _without_result(self, node: ManagedNode, *, is_wanted: bool, is_over: bool) -> None:
        """Record the progress of an unfinished job, or that a finished job must run again."""
        life = life_of(node)
        job = self.latest.get(_task_of(node))
        if job is None and (life.saved_to or life.fetched_to):  # An older release started it.
            job = self._new(node, life, self._known_of(node, life))
        elif job and job.outcome == "succeeded" and is_wanted:
            blank = self._blank(job.group, job.node, job.values)
            self.put(replace(blank, attempt=node.attempt, replaces=job.id))
            return
        elif job and job.outcome == "failed" and is_wanted:
            self.put(replace(job, is_outdated=True))  # The next try continues from its files.
            return
        elif not (job and job.began_at and self._is_open(job)):
            return
        is_over = is_over or node.record.stage is DESTROYED or node.attempt != job.attempt
        self._update(job, node, account_of(node, None), is_over=is_over)

    def _update(
        self, job: JobRecord, node: ManagedNode, account: JobAccount, *, is_over: bool
    ) -> None:
        """Store `account` in the job's record.  `is_over` says that the command will not go on."""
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
            job = _with_output_entries(job, node)
        if is_over and (cost := self._costs.get(name)) is not None:
            job = replace(job, cost=cost)
        if is_over and life.end and self._is_of(job, node):
            if account.duration is not None and (life.end.ran or not job.ended_at):
                job = replace(job, duration=account.duration.total_seconds())
            ended_at = job.ended_at or self._to_wall_time(life.end.at)
            job = replace(job, ended_at=ended_at, exit_code=account.exit_code)
            if life.end.software and not life.is_setup:
                job = replace(job, software=life.end.software)
        runs_again = account.result is None and job.outcome != "cancelled"
        if runs_again and (afresh := without_success(node)) is not node:
            job, home = _with_paths(job, afresh, account_of(afresh, None))
        else:
            job, home = _with_paths(job, node, account)
        # A job is recorded as cancelled while it still runs, so its end changes no outcome.
        has_ended = job.outcome != before.outcome or (
            job.outcome == "cancelled" and is_over and not (job.outputs or job.numbers)
        )
        if has_ended or (job.outputs, job.fetch) != (before.outputs, before.fetch):
            job = _with_files(job, node, home, self._start)
        self.put(job, home)

    def _is_open(self, job: JobRecord) -> bool:
        """Return whether the job belongs to this `up`, and can still get a result."""
        return job.start == self._start.id and job.outcome not in _FINAL

    def _is_of(self, job: JobRecord, node: ManagedNode) -> bool:
        """Return whether the record describes the current try of the node's command."""
        life = life_of(node).number
        return (job.start, job.attempt, job.life) == (self._start.id, node.attempt, life)

    def _blank(self, group: str, node: str, values: dict[str, str]) -> JobRecord:
        return JobRecord(
            id=os.urandom(8).hex(),
            run=self._start.run,
            start=self._start.id,
            group=group,
            node=node,
            values=values,
            outcome="stopped",
        )

    def _new(self, node: ManagedNode, life: Life, made_from: MadeFrom) -> JobRecord:
        """Return the record of a command that has just started.  A retry keeps the record's id."""
        spec = node.record.desired
        job = self._blank(spec.group_id, spec.logical_node_id, spec.values)
        if (before := self.latest.get(job.task)) and self._is_open(before):
            job = replace(job, id=before.id, replaces=before.replaces)
        origin = self._describe(node, life, _secrets_of(node)[0], "")
        return replace(
            with_origin(job, origin, self._start.project),
            outcome="started",
            attempt=node.attempt,
            life=life.number,
            is_retry_in_place=self._is_retry_in_place(node, life, before),
            began_at=life.began_at and self._to_wall_time(life.began_at),
            made_from=made_from,
            is_exempt=spec.logical_node_id in self.desired.shape.exempt,
        )

    def _is_retry_in_place(self, node: ManagedNode, life: Life, before: JobRecord | None) -> bool:
        """Return whether the command has run on this machine before, given the task's last record.

        The life's number cannot tell, because it also counts setups and earlier machines.
        """
        if before is None or before.start != self._start.id:
            return life.tries > 0  # The records of those tries are lost.
        if before.attempt != node.attempt:
            return False
        if before.life == life.number:
            return before.is_retry_in_place
        return bool(before.began_at or before.replaces)

    def _earlier_steps(self, node: ManagedNode) -> dict[str, EarlierStep] | None:
        lives = self.desired.lives
        if (group := lives.get(node.record.group_id)) is None:
            return None
        steps: dict[str, EarlierStep] = {}
        for name in filter(lives.__contains__, group.after):
            if lives[name].boot.is_job:
                if name not in self._steps:
                    tasks = self.desired.shape.tasks_of(lives[name]).items()
                    keys = (task_key(name, *task) for task in tasks)
                    self._steps[name] = earlier_step(keys, self.latest)
                steps[name] = self._steps[name]
        return steps

    def _steps_on_machine(
        self, node: ManagedNode, before: JobRecord | None
    ) -> dict[str, EarlierStep] | None:
        """Return the results of earlier steps that a try finds on its machine.

        A machine gets each step's files only once, so a later try finds those of the try `before`.
        """
        steps = self._earlier_steps(node)
        if steps is None or before is None or node.record.desired.shape.options.get("workdir"):
            return steps
        if (before.start, before.attempt) != (self._start.id, node.attempt):
            return steps
        for name, step in (before.made_from.after or {}).items():
            group = self.desired.lives.get(NodeGroupId(name))
            if group and group.boot.lifecycle and group.boot.lifecycle.outputs:
                steps[name] = step
        return steps

    def _known_of(self, node: ManagedNode, life: Life) -> MadeFrom:
        """Reconstruct the code and command hashes of a job for which they were not saved at launch.

        Hashes that cannot be recovered are None.
        """
        spec = node.record.desired
        version = life.version
        steps = self._earlier_steps(node)
        fingerprint = version.code if version else code.fingerprint_in(life.code)
        has_code = spec.shape.options.get("workdir") or spec.shape.options.get("copy")
        command = portable_digest(spec)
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


def _task_of(node: ManagedNode) -> TaskKey:
    spec = node.record.desired
    return task_key(spec.group_id, spec.logical_node_id, spec.values)


def _is_same_try(old: ManagedNode, new: ManagedNode) -> bool:
    """Return whether two states of a job differ only in what has become of its machine."""
    has_same_spec = old.record.desired is new.record.desired
    return has_same_spec and old.attempt == new.attempt and old.life == new.life


def _secrets_of(node: ManagedNode) -> tuple[frozenset[str], bool]:
    """Return the job's secrets, and whether this process could read all of them."""
    boot = node.record.desired.boot
    with suppress(references.ReferenceUnresolved):
        return frozenset(secrets_of(boot, references.resolve_env(boot.env, boot.env_file))), True
    return frozenset(literal_secrets(boot)), False


def _settings_at_start(node: ManagedNode, life: Life) -> Settings:
    spec = node.record.desired
    settings = settings_of(spec.boot, life.size, is_matrix=bool(spec.values), shape=spec.shape)
    return replace(settings, outputs=None)


def _with_output_entries(job: JobRecord, node: ManagedNode) -> JobRecord:
    """Record a successful job's `outputs` setting, which `apply` may have edited while it ran."""
    made = job.made_from
    lifecycle = node.record.desired.boot.lifecycle
    outputs = tuple(lifecycle.outputs) if lifecycle and job.outcome == "succeeded" else None
    settings = made.settings and replace(made.settings, outputs=outputs)
    return replace(job, made_from=replace(made, settings=settings))


def _continued_from(
    before: JobRecord | None, node: ManagedNode, life: Life
) -> tuple[Fingerprints, ...]:
    """Return the fingerprints of all tries that may have written the checkpoint from which a job
    resumes.  `before` is the job's previous record.
    """
    # A machine may hold checkpoints without a copy at home: those of local nodes are never copied.
    may_have_saved = life.saved_to or (
        before and before.began_at and lifecycle_of(node).checkpoints
    )
    is_on_machine = before and before.attempt == node.attempt and may_have_saved
    if not (is_on_machine or any(map(os.path.lexists, filter(None, (life.resumes, *life.shared))))):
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


def _with_paths(job: JobRecord, node: ManagedNode, account: JobAccount) -> tuple[JobRecord, str]:
    """Fill in the relative paths of a job's fetched outputs and checkpoint.

    Return the record and the folder that those paths start from, which is "" if it has none.
    """
    life = life_of(node)
    # `apply` may have changed `outputs_to` since the fetch.
    home = os.path.dirname(life.fetched_to) or lifecycle_of(node).outputs_to
    outputs = relative(account.outputs, home)
    checkpoint = relative(account.checkpoint, home)
    if "/" in outputs:  # Only a copy of checkpoints was put back.
        checkpoint = checkpoint or outputs
        outputs = ""
    usable = life.copies if life.goes_on_from else ()
    copies = (replace(copy, folder=relative(copy.folder, home)) for copy in usable)
    job = replace(
        job,
        outputs=outputs,
        fetch=outputs and account.fetch,
        missing_outputs=account.missing_outputs,
        unwritten_outputs=account.unwritten_outputs,
        checkpoint=checkpoint if is_inside(checkpoint) else "",
        checkpoint_at=account.checkpoint_at,
        is_torn=account.is_torn,
        copies=tuple(copy for copy in copies if is_inside(copy.folder)),
        is_suspect=bool(suspect_after(node, life)),
    )
    return job, home if outputs or checkpoint else ""


def _with_files(job: JobRecord, node: ManagedNode, home: str, start: StartRecord) -> JobRecord:
    folder = origins.find(f"{home}/{job.outputs}", job.fetch) if job.outputs else None
    summary = "" if job.outcome == "started" else lifecycle_of(node).summary
    in_workdir = bool(node.record.desired.shape.options.get("workdir"))
    live = None
    # The machine may be lost, or the job was ended while it rewrote its summary.
    if summary and not (job.outputs and job.outcome == "succeeded"):
        outputs_to = lifecycle_of(node).outputs_to
        live = live_files(outputs_to, start.run_id, job.node, job.attempt, start.began_at)
    secrets, has_all = _secrets_of(node) if folder or live else (frozenset[str](), True)
    mask = partial(references.mask, secrets=secrets)
    job = with_folder(job, folder, summary, in_workdir=in_workdir, mask=mask)
    if live and live.at and not job.numbers:
        found = read_summary(live.folder, summary, None, mask, is_growing=True)
        job = with_summary(job, replace(found, fault=NOT_FETCHED)) if found.numbers else job
    return job if has_all else without_texts(job)
