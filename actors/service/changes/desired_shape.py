"""The one place where `--watch`, `apply` and `scale` change what a run wants."""

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import timedelta
from hashlib import sha256

import msgspec
from msgspec.structs import asdict, replace

from cluster_reconciler.actors.control.api.reports import Quote, RunPlan
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.runtime.cluster import Cluster
from cluster_reconciler.actors.runtime.shape_edits import scaled
from cluster_reconciler.actors.runtime.snapshots import Edit
from cluster_reconciler.actors.service.changes import live_settings
from cluster_reconciler.actors.service.changes.provisioning_errors import ProvisioningErrors
from cluster_reconciler.actors.service.costs.quotes import quote_change, refuse_unlimited
from cluster_reconciler.actors.service.phase import RunPhase
from cluster_reconciler.actors.service.run_results import has_jobs
from cluster_reconciler.actors.shapes.comparison import (
    change_words,
    node_lines,
    plan_report,
    succession_faults,
)
from cluster_reconciler.actors.shapes.plans import PlanReport
from cluster_reconciler.actors.shapes.shape_file import LoadedShape, Loading, next_generation
from cluster_reconciler.actors.system.text import counted, printable
from cluster_reconciler.decider import RetryPolicy, expand_shape
from cluster_reconciler.decider.lives.overtaken import overtaken
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.providers import started_files
from cluster_reconciler.messages import ClusterShape, LogicalNodeId, NodeStage, ShapeError, WaitKind


def counts_of(shape: ClusterShape) -> dict[str, int]:
    """By group."""
    return {group.group_id: group.count for group in shape.groups}


def with_counts(shape: ClusterShape, counts: Mapping[str, int]) -> ClusterShape:
    """The other groups keep theirs, as does one with a `matrix`."""
    counts = {**counts, **{each.group_id: each.count for each in shape.groups if each.matrix}}
    groups = (replace(each, count=counts.get(each.group_id, each.count)) for each in shape.groups)
    return replace(shape, groups=tuple(groups))


def with_scales(new: ClusterShape, old: ClusterShape, running: ClusterShape) -> ClusterShape:
    """The new file's shape, with what `scale` has set where the file's count has not changed."""
    same = dict(counts_of(new).items() & counts_of(old).items())
    return with_counts(new, {g: count for g, count in counts_of(running).items() if g in same})


def successor(running: ClusterShape, new: ClusterShape) -> ClusterShape:
    """The new shape with the stopped nodes, and with a generation that the run accepts."""
    same = replace(new.with_orders_of(running).with_rows({}), generation=running.generation)
    return replace(same, generation=max(new.generation, running.generation + (same != running)))


def scales(file: ClusterShape, running: ClusterShape) -> list[str]:
    """A text for each group whose count is not the file's."""
    written = counts_of(file)
    return [
        f"{group} is scaled to {count}, the file says {written[group]}"
        for group, count in counts_of(running).items()
        if written.get(group, count) != count
    ]


def edits(file: ClusterShape, running: ClusterShape) -> list[str]:
    """A text for each difference that is not a count.  Only a Python program makes these."""
    old, new = ({g.group_id: replace(g, count=0) for g in s.groups} for s in (file, running))
    words = {name: "changed" for name in old if old[name] != new.get(name)}
    words |= dict.fromkeys(old.keys() - new, "removed") | dict.fromkeys(new.keys() - old, "added")
    texts = [f"the program has {words[name]} group {name}" for name in sorted(words)]
    changed = {"budget": file.budget != running.budget, "limits": file.limits != running.limits}
    return texts + [f"the program has changed the {key}" for key in changed if changed[key]]


class DesiredShape:
    """Safe for threads.  Hold `lock` from a comparison until its use."""

    def __init__(
        self, cluster: Cluster, phase: RunPhase, file: LoadedShape, start: LoadedShape | None = None
    ) -> None:
        """`start`: the file with what its providers have looked up."""
        self.cluster, self._phase, self._start = cluster, phase, start
        self._providers = (start or file).providers
        self.file = self.started = file
        """The file that was used last, and the one with the settings that the providers have."""
        self.lock = threading.RLock()
        self.changed: Callable[[], None] = lambda: None
        """Called after another file was used."""
        self.before_repeat: Callable[[], None] = lambda: None
        """Called without the lock, before an `up` runs the ended jobs again."""
        self.ends_with_jobs = False
        """Whether the run ends when its jobs have."""
        self.stays_warm = False
        """Whether it then waits for the `idle_timeout` of its pools."""
        self.provisioning = ProvisioningErrors()

    @property
    def finishes_jobs(self) -> bool:
        """Whether the providers of a stored file let jobs run to their end without a reconciler."""
        return self._start is not None and self._start.finishes_jobs

    @property
    def is_spent(self) -> bool:
        """Whether the budget has begun the cluster's drain."""
        return self.cluster.internals.is_spent

    def refuse_if_ending(self) -> None:
        """Call it under `lock`, under which the results are taken too, so that no change is lost
        unseen.  Raises RequestRefused."""
        if self._phase.is_ending:
            raise RequestRefused("the run is ending, so it cannot be changed")

    @property
    def retry(self) -> RetryPolicy:
        """The file's policy, unless a Python program has set another."""
        updated, written = self.cluster.internals.updated_retry, self.file.retry
        return replace(updated, seed=written.seed) if updated else written

    def compare(self, loading: Loading, *, keeps_scales: bool) -> PlanReport:
        """The plan from what runs to this file.  Raises RequestRefused."""
        new, running = loading.loaded, self.cluster.shape
        if new is None or succession_faults(self.file, new):
            return plan_report(Loading(self.file.file, self.file, (), ()), loading)
        if new.controller != self.file.controller:
            raise RequestRefused(
                "`controller` has changed, and a run that is up cannot move; "
                "undo that, or end the run with `down` and start it again"
            )
        live_settings.refuse_to_move(self._providers, running, new)
        shape = self.shape_for(new, keeps_scales=keeps_scales)
        old = replace(self.started, shape=running, retry=self.retry)
        new = replace(new, shape=shape, generation=shape.generation)
        report = plan_report(Loading(old.file, old, (), ()), replace(loading, loaded=new))
        displaced = live_settings.displaced(self.cluster, old, new)
        return self._with_successes(live_settings.with_moves(report, displaced, shape))

    def _with_successes(self, report: PlanReport) -> PlanReport:
        """The plan, in which a job that keeps its result is not replaced."""
        groups = {group.group_id: group for group in report.groups if group.keeps_successes}
        nodes = self.cluster.status(details=False).nodes if groups else ()
        succeeded = self.cluster.internals.succeeded() if groups else set()
        unfinished = {n.group for n in nodes if n.node not in succeeded}
        done = {
            n.node
            for n in nodes
            if n.group in groups and n.node in succeeded
            if not (groups[n.group].together and n.group in unfinished)
        } & {node.node for node in report.nodes if node.change == "replaced"}
        plans = tuple(replace(n, change="kept") if n.node in done else n for n in report.nodes)
        counts = report.counts
        counts = replace(counts, kept=counts.kept + len(done), replaced=counts.replaced - len(done))
        return replace(report, nodes=plans, counts=counts)

    def shape_for(self, new: LoadedShape, *, keeps_scales: bool) -> ClusterShape:
        """What the cluster would get.  Raises RequestRefused."""
        running, providers = self.cluster.shape, self.cluster.internals.providers
        by_option = self.finishes_jobs and new.unattended == self.file.unattended
        finishes = new.finishes_jobs or (by_option and not self.file.finishes_jobs)
        refuse_unlimited(new.shape, providers, finishes=finishes)
        shape = with_scales(new.shape, self.file.shape, running) if keeps_scales else new.shape
        return successor(running, shape)

    def use(
        self,
        new: LoadedShape,
        *,
        keeps_scales: bool,
        update: Callable[[ClusterShape], None] | None = None,
    ) -> bool:
        """Returns whether the shape has changed.  `update` gives it to the cluster, also if not.
        Raises what the cluster raises."""
        with self.lock, self.cluster.internals.hosts.changing():
            self.refuse_if_ending()
            shape = self.shape_for(new, keeps_scales=keeps_scales)
            started = live_settings.following(self.started, new)
            # New nodes need the new hosts.  But the shape may be refused, and then nothing changes.
            live_settings.tell_providers(self.cluster, self.started, started)
            if (is_new := shape != self.cluster.shape) or update:
                corrected = self._corrected(shape)
                try:
                    (update or self.cluster.update_desired)(shape)
                except BaseException:
                    live_settings.tell_providers(self.cluster, started, self.started)
                    raise
                if corrected:
                    self.cluster.restart(corrected)
            self.started = started
            if self._start is not None:
                self._start = live_settings.tell_finishing(
                    self.cluster, self._start, self.file, new
                )
            if new.retry != self.retry:
                self.cluster.update_retry(new.retry)
            self.file = replace(new, shape=next_generation(self.file.shape, new))
            self.changed()
            return is_new

    def _corrected(self, shape: ClusterShape) -> list[str]:
        """Nodes that would wait out the backoff of a description that they no longer have."""
        status = self.cluster.status(details=False)
        if not status.counts.backing_off:
            return []
        old, new = self.cluster.shape.expand(), shape.expand()
        soon = status.at + timedelta(seconds=2)  # One that has restarted by then needs no second.
        waiting = (n for n in status.nodes if n.stage is NodeStage.DESTROYED and n.desired)
        late = (n.node for n in waiting if n.until is not None and n.until > soon)
        changed = (node for node in late if node in new and new[node] != old.get(node))
        # The decider itself ends the backoff of a node with lives when its command changes.
        return [node for node in changed if new[node].boot.lifecycle is None]

    def scaled(self, counts: Mapping[str, int]) -> ClusterShape:
        """What the cluster would get.  Raises RequestRefused."""
        try:
            return scaled(self.cluster.shape, counts)
        except ShapeError as error:
            raise RequestRefused(error.reason) from None

    def quote(self, shape: ClusterShape) -> Quote | None:
        """What this shape would cost.  It asks the providers, so do not hold `lock`.  Raises
        RequestRefused."""
        return quote_change(self.cluster, self.started, shape.canonical())

    def plan(self, loading: Loading) -> RunPlan:
        """What `apply` would do.  Raises RequestRefused."""
        with self.lock:
            report, running = self.compare(loading, keeps_scales=False), self.cluster.shape
            file = self.file
        if report.faults or loading.loaded is None:
            raise RequestRefused("\n".join(map(str, report.faults)))
        if report.refused_providers:
            raise RequestRefused(
                f"the reconciler has no provider {', '.join(report.refused_providers)}; "
                "`kill` it, which leaves the nodes of a background run, and run `up -d` again"
            )
        started_files.note(loading.file)  # It may be another file than the run's, in its `copy`.
        at_once, later = settings_of(report)
        new, shape = loading.loaded.shape, self.shape_for(loading.loaded, keeps_scales=False)
        edited, repeated = self._edited_code(report), self._repeated(report)
        with_new_code = {node for edit in edited.values() for node in edit.nodes}
        more = sum(node.node in with_new_code and not node.restarted for node in report.nodes)
        report = replace(report, restarted=report.restarted + more)
        scaled_counts = dict(counts_of(running).items() - counts_of(file.shape).items())
        undone = scales(new, with_counts(new, scaled_counts))
        lines = (
            *_plan_lines(report, edited),
            *(f"~ {text}" for text in at_once),
            *self.cautions(shape, report),
            *(f"! this undoes `scale`: {text}" for text in undone),
            *(f"! {node} stays stopped" for node in shape.canonical().stopped),
        )
        compared = msgspec.json.encode(
            (running, file.retry, loading.loaded, sorted(edited), bool(repeated)),
            enc_hook=ProviderEntry.stored,
        )
        return RunPlan(
            loading.file,
            sha256(compared).hexdigest(),
            report.changed or bool(edited),
            report.summary,
            **asdict(report.counts),
            lines=lines,
            needs_restart=later,
            warnings=tuple(map(str, report.warnings)),
            restarted=report.restarted,
            edited_code=tuple(edited),
            repeated=repeated,
        )

    def _edited_code(self, report: PlanReport) -> dict[str, Edit]:
        """The groups that stay and whose code was edited, with the nodes that restart for it."""
        kept = {node.node for node in report.nodes if node.change == "kept"}
        groups = {node.group_id for node in report.nodes if node.node in kept}
        try:
            edited = self.cluster.internals.edits()
        except ShapeError:  # The folder is gone.  The new file has been checked, and has another.
            return {}
        return {
            group: replace(edit, nodes=[node for node in edit.nodes if node in kept])
            for group, edit in edited.items()
            if group in groups
        }

    def _repeated(self, report: PlanReport) -> tuple[str, ...]:
        """The jobs that have succeeded, and that this plan would run again."""
        again = {n.node for n in report.nodes if n.restarted or n.change == "replaced"}
        repeated = again.intersection(self.cluster.internals.succeeded()) if again else ()
        nodes = self.cluster.status(details=False).nodes if repeated else ()
        return tuple(n.node for n in nodes if n.node in repeated)

    def _requeued(self, report: PlanReport) -> list[str]:
        """The nodes that this plan would send to the end of a scheduler's queue."""
        replaced = {n.node for n in report.nodes if n.change == "replaced"}
        nodes = self.cluster.status(details=False).nodes if replaced else ()
        queued = (n for n in nodes if n.lease_id and n.wait_kind is WaitKind.QUEUE)
        return [n.node for n in queued if n.node in replaced]

    def _overtaken(self, shape: ClusterShape) -> list[LogicalNodeId]:
        """The steps that have begun, and that this shape would run again."""
        if not any(group.after for group in shape.groups):
            return []
        old = expand_shape(self.cluster.shape)
        return overtaken(self.cluster.internals.state().nodes, old, expand_shape(shape, old))

    def cautions(self, shape: ClusterShape, report: PlanReport) -> list[str]:
        """Lines of a plan for what a change does to jobs and queues, and to the end of the run."""
        lines = []
        if repeated := self._repeated(report):
            jobs = counted(len(repeated), "succeeded job")
            lines.append(f"! {jobs} would run again: {_first(repeated)}")
        if queued := self._requeued(report):
            places = "its place" if len(queued) == 1 else "their places"
            nodes = counted(len(queued), "node")
            lines.append(f"! {nodes} would lose {places} in the queue: {_first(queued)}")
        if steps := self._overtaken(shape):
            later = counted(len(steps), "later job")
            lines.append(f"! {later} would run again after the changed ones: {_first(steps)}")
        if self.ends_with_jobs and has_jobs(shape) and not has_jobs(self.cluster.shape):
            lines.append("! the run ends with its services when these jobs have, unless --keep")
        return lines


def _first(nodes: Sequence[str]) -> str:
    return ", ".join(map(printable, nodes[:5])) + (", ..." if len(nodes) > 5 else "")


def _plan_lines(report: PlanReport, edited: Mapping[str, Edit]) -> Iterator[str]:
    """The lines of the nodes, and one for each group whose code was edited."""
    quiet = {g.group_id for g in report.groups if g.group_id in edited and not g.changes}
    shown = (
        n for n in report.nodes if n.group_id not in quiet or n.change != "kept" or n.restarted
    )
    yield from node_lines(replace(report, nodes=tuple(shown)))
    for group, edit in edited.items():
        effect = f"restarts {counted(len(edit.nodes), 'node')}" if edit.nodes else ""
        effect = effect or "is for the nodes that start from now on"
        cause = edit.words("the files of `copy` were edited")
        yield f"~ {printable(group)}: {cause}; the new code {effect}"


def settings_of(report: PlanReport) -> tuple[tuple[str, ...], ...]:
    """The changed settings as texts: those that are used at once, and after a new start."""
    return tuple(
        tuple(change_words(each) for each in report.settings if each.takes_effect == when)
        for when in ("at_once", "at_a_new_start")
    )
