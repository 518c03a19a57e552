"""Compares two shape files: which nodes and settings change, and why."""

import json
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import timedelta
from itertools import groupby
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import asdict, replace

from cluster_reconciler.actors.runs.shape_files import plans, shape_file
from cluster_reconciler.actors.runs.shape_files.faults import Fault, format_key_path
from cluster_reconciler.actors.runs.shape_files.former_settings import replacement_shape
from cluster_reconciler.actors.runs.shape_files.plans import (
    GroupPlan,
    NodeChange,
    NodePlan,
    SettingChange,
)
from cluster_reconciler.actors.runs.shape_files.schema.group_keys import (
    LIFECYCLE_KEYS,
    SHORT_FORMS,
    VERIFY_TIME,
)
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape, Loading
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.decider.plan import rolling_update_limit
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.providers.common.options import ENABLE
from cluster_reconciler.executors.redaction.secret_words import value_without_secrets
from cluster_reconciler.executors.support.durations import FINISH, format_duration, parse_duration
from cluster_reconciler.executors.support.text import join_first_few, quoted
from cluster_reconciler.messages import (
    ClusterShape,
    Lifecycle,
    ProviderLimits,
    ReadyCheck,
    RunNodeGroupSpec,
)
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.group import ListedProvider
from cluster_reconciler.messages.money import NEXT_RENTAL_OPTIONS
from cluster_reconciler.messages.shape import first_node
from cluster_reconciler.messages.spec_changes import (
    SpecChange,
    classify_spec_change,
    is_same_work,
)

_SHORT_KEYS: dict[Path, Path] = {key.path_in_spec: (name,) for name, key in SHORT_FORMS.items()}
"""Maps a group setting's nested path, such as `boot.env`, to its shorthand key, such as `env`."""
_LIFECYCLE_SHORT_KEYS: dict[Path, Path] = {
    key.path_in_spec: (n,) for n, key in LIFECYCLE_KEYS.items()
}
_NO_LIFECYCLE = Lifecycle(restart_on="new-machine")
"""The settings assumed for a group that has no `Lifecycle`: it always restarts, on a new machine.
"""
_STARTUP_SETTINGS = ("swarm", "providers", "unattended")
_NEXT_RENTAL_KEYS = {
    f"shape.options.{name}": name.removeprefix("rent_") for name in NEXT_RENTAL_OPTIONS
} | {"shape.options.rent_unverified": "require_verified"}
_ENABLE = f"shape.options.{ENABLE}"
"""The path of the option `enable`, which a plan usually hides when it lists changed settings.

The option lists a group's opt-in features and is derived from other keys.  So a change in it is
shown only if nothing else has changed.
"""
_RESTARTING_CHANGES = SpecChange.NEW_LIFE, SpecChange.NEW_MACHINE
_Versions = tuple[RunNodeGroupSpec, RunNodeGroupSpec]
"""A group on one provider, before and after an edit."""
_NEW_MACHINE_FATES = ("added", "replaced")
_SIGNS = {"kept": "=", "added": "+", "removed": "-", "replaced": "~"}


class TaskProviderPlacement(NamedTuple):
    """The provider on which a task of a live run is running, or has run."""

    provider: str
    has_succeeded: bool


class _EditEffect(NamedTuple):
    """What an edit does to a group's nodes on one provider."""

    change: SpecChange
    keeps_successes: bool = False


class _NodeRange(NamedTuple):
    """Consecutive nodes of one group that get the same change, and so share a line of a plan."""

    group: GroupPlan
    nodes: Sequence[str]
    fate: NodeChange
    is_spared: bool
    """Whether they go on untouched, while the edit restarts tasks on the job's other providers."""
    keeps_result: bool
    """Whether they have succeeded, and the edit starts only the group's other jobs again."""

    @property
    def restarts_on_same_machine(self) -> bool:
        """Return whether the nodes' commands restart on their current machines."""
        return self.fate == "kept" and bool(self.group.restarted)

    @property
    def is_restarted_or_replaced(self) -> bool:
        """Return whether the nodes' commands restart, on the same machines or on new ones."""
        return self.restarts_on_same_machine or self.fate == "replaced"

    @property
    def label(self) -> str:
        """Return the name of a single node, or a range such as `web-0..web-3`."""
        first = printable(self.nodes[0])
        return f"{first}..{printable(self.nodes[-1])}" if len(self.nodes) > 1 else first


def describe_node_changes(report: plans.PlanReport) -> Iterator[str]:
    """Yield the lines that tell the user what a plan would do to each node.

    Consecutive nodes with the same change share a line, such as `web-0..web-3: replaced`.  Indented
    lines below it give the reasons.
    """
    for span in _node_ranges(report):
        yield from _describe_node_range(span)
    for plan in report.groups:
        if plan.only_on and not (plan.restarted or plan.counts.replaced):
            noun = "tasks" if plan.is_job else "nodes"
            yield printable(f"~ {plan.group_id}: changed for the {noun} that start from now on")
            yield from (f"    {describe_change(change)}" for change in plan.changes)
    if isinstance(report, plans.PlanWithMoves):
        yield from report.moves


def _node_ranges(report: plans.PlanReport) -> Iterator[_NodeRange]:
    """Yield each series of consecutive nodes, such as `web-0..web-3`, that gets the same change."""
    groups = {group.group_id: group for group in report.groups}

    def range_key(item: tuple[int, NodePlan]) -> tuple[str, NodeChange, bool, int]:
        """Return a key that is equal for a group's consecutive nodes with the same change."""
        position, node = item
        group = groups[node.group_id]
        may_differ = bool(group.only_on) or group.keeps_successes
        is_untouched = may_differ and node.change == "kept" and not node.restarted
        # Give consecutive nodes the same key, by subtracting the list position from the node's
        # index.  For example, web-0, web-1 and web-5 get 0, 0 and 3, so web-5 starts a new range.
        offset = int(node.node.rpartition("-")[2]) - position
        return node.group_id, node.change, is_untouched, offset

    for (name, fate, is_untouched, _), items in groupby(enumerate(report.nodes), range_key):
        group = groups[name]
        nodes = [node.node for _, node in items]
        is_spared = is_untouched and bool(group.only_on)
        yield _NodeRange(group, nodes, fate, is_spared, keeps_result=is_untouched and not is_spared)


def _describe_node_range(span: _NodeRange) -> list[str]:
    """Return the lines of a plan for consecutive nodes, such as `web-0..web-3: replaced`."""
    if span.is_spared:
        return [f"= {span.label}: kept"]
    if span.keeps_result:
        them = "them" if len(span.nodes) > 1 else "it"
        return [f"= {span.label}: kept with the result; `restart` would run {them} again"]
    sign = "~" if span.restarts_on_same_machine else _SIGNS[span.fate]
    headline = f"{sign} {span.label}: {_describe_node_change(span)}{_describe_concurrency(span)}"
    return [headline, *_change_detail_lines(span), *_dependency_lines(span.group, span.fate)]


def _describe_node_change(span: _NodeRange) -> str:
    """Return what a plan does to these nodes, such as "restarted on the same machine"."""
    if span.fate == "kept" and span.group.changed_in_place:
        return "kept, changed in place"
    if span.restarts_on_same_machine:
        return "restarted on the same machine"
    return span.fate


def _describe_concurrency(span: _NodeRange) -> str:
    """Return a suffix such as ", 2 at a time", or "" unless several nodes restart or queue."""
    is_queued = span.fate == "added" and span.group.parallel
    if len(span.nodes) == 1 or not (span.is_restarted_or_replaced or is_queued):
        return ""
    most = span.group.parallel or span.group.max_unavailable
    if most and most < len(span.nodes):
        return f", {most} at a time"
    return ", all at once"


def _change_detail_lines(span: _NodeRange) -> Iterator[str]:
    """Yield the indented lines of a plan that explain why these nodes change."""
    plan = span.group
    fate = span.fate
    if fate in {"replaced", "kept"}:
        yield from (f"    {describe_change(change)}" for change in plan.changes)
    for change in plan.changes:
        if fate == "kept" and change.path in _NEXT_RENTAL_KEYS:
            yield (
                f"    {_NEXT_RENTAL_KEYS[change.path]} applies to "
                "machines that are rented from now on"
            )
    if fate == "added" and plan.providers:
        yield printable(f"    on {', then '.join(plan.providers)}")
    if span.is_restarted_or_replaced:
        yield from _restart_detail_lines(plan)


def _restart_detail_lines(plan: GroupPlan) -> Iterator[str]:
    """Yield the lines that say which of a group's nodes start again."""
    if plan.only_on and plan.is_job:
        yield printable(f"    only tasks that run or have run on {join_first_few(plan.only_on)}")
    elif plan.only_on:
        yield printable(f"    only nodes that run on {join_first_few(plan.only_on)}")
    if plan.gets_first_list:
        yield "    a first list of providers replaces the nodes of this service once"
    if plan.together and plan.old_count != plan.new_count:
        yield f"    count: {plan.old_count} -> {plan.new_count}, and a gang starts as one"
    if plan.is_job:
        which = "failed" if plan.keeps_successes else "finished"
        yield f"    nodes that have {which} run again"


def describe_change(change: SettingChange) -> str:
    """Format a changed setting as "path: old -> new"."""
    values = change.old, change.new
    if change.path.endswith("pod_template") and (parts := _changed_field_lines(change)):
        return f"{printable(change.key or change.path)}: {join_first_few(parts, 8, '; ')}"
    rounded = [
        float(f"{value:.3g}") if type(value) is float and value < 1 else value for value in values
    ]
    old, new = (
        "nothing" if value is None else printable(json.dumps(value, ensure_ascii=False))
        for value in (values if rounded[0] == rounded[1] else rounded)
    )
    return f"{printable(change.key or change.path)}: {old} -> {new}"


def _changed_field_lines(change: SettingChange) -> list[str]:
    """Return a line for each field that differs between a setting's old and new JSON text.

    Invalid JSON gives an empty list.
    """
    texts = change.old, change.new
    try:
        old, new = (dict(_flatten_json(json.loads(str(text or "{}")), "")) for text in texts)
    except ValueError:
        return []
    return [
        describe_change(
            replace(change, path=path[1:], key=None, old=old.get(path), new=new.get(path))
        )
        for path in sorted(old | new)
        if old.get(path) != new.get(path)
    ]


def _flatten_json(value: Any, path: str) -> Iterator[tuple[str, Any]]:  # noqa: ANN401
    """Flatten a JSON value into `(path, leaf)` pairs, with `path` as the prefix.

    An object in a list is addressed by its "name" field where possible, as in
    `.volumes[data].size`.  Inserting an object then does not make the later ones look changed.
    """
    if isinstance(value, dict) and (value or not path):
        for key, item in value.items():
            yield from _flatten_json(item, f"{path}.{key}")
    elif isinstance(value, list) and value and all(isinstance(item, dict) for item in value):
        names = [str(item.get("name", number)) for number, item in enumerate(value)]
        keys = names if len({*names}) == len(names) else range(len(names))
        for name, item in zip(keys, value, strict=True):
            yield from _flatten_json(item, f"{path}[{name}]")
    else:
        yield path, value


def plan_shape_file_changes(
    old: Loading | None, new: Loading, placed: Mapping[str, TaskProviderPlacement] | None = None
) -> plans.PlanReport:
    """Return the changes needed to go from the shape file `old` to `new`.

    `old` is None if nothing is running yet.  If either file is invalid, the report lists the errors
    instead.  Without `placed`, each task of a job that lists providers may be on any of them.
    """
    before, after = old.loaded if old else None, new.loaded
    faults = (*(old.faults if old else ()), *new.faults)
    if before and after:
        faults = shape_change_errors(before, after)
    report = plans.PlanReport(new.file, old.file if old else None, warnings=new.cautions)
    if faults or after is None:
        return replace(report, valid=False, faults=faults)
    was = before.shape if before else ClusterShape(after.shape.run_id, 0, ())
    shape = shape_file.shape_with_next_generation(was, after) if before else after.shape
    shape = shape.with_added_rows(was.added_rows()).with_rows(was.rows)
    shape = replacement_shape(was, replace(after, shape=shape))
    groups, nodes = _plan_groups(
        was, shape, _SHORT_KEYS if after.is_short else _LIFECYCLE_SHORT_KEYS, placed
    )
    groups = _with_address_dependencies(
        tuple(_with_shorthand_keys(group, after) for group in groups), nodes, shape
    )
    settings = _run_setting_changes(before, after) if before else ()
    providers = (before or after).providers.keys()
    return replace(
        report,
        run_id=after.run_id,
        name=after.name,
        old_generation=was.generation if before else None,
        generation=shape.generation,
        changed=bool(settings) or replace(shape, generation=was.generation) != was,
        counts=plans.ChangeCounts(**Counter[str](node.change for node in nodes)),
        groups=groups,
        nodes=nodes,
        settings=settings,
        refused_providers=tuple(sorted(shape.provider_names() - providers)),
        waves=_actions_in_rounds(groups, nodes),
        restarted=sum(group.restarted for group in groups),
    )


def shape_change_errors(old: LoadedShape, new: LoadedShape) -> tuple[Fault, ...]:
    """Return the errors, if any, that prevent a running cluster from switching from the shape `old`
    to `new`, such as a changed run name.
    """
    was, shape = old.shape, shape_file.shape_with_next_generation(old.shape, new)
    if old.owner != new.owner:
        expected, found = (
            f"owner {quoted(f.owner)}" if f.owner else "no owner" for f in (old, new)
        )
        hint = (
            "the run's machines are marked with the owner: end the run with `down` before you "
            "change it"
        )
        return (Fault(new.file, f"{expected}, as in the run", found, "owner", hint=hint),)
    if shape.run_id != was.run_id:
        by_name = old.name != new.name
        runs, wanted = (
            file.name if by_name and file.name else file.shape.run_id for file in (old, new)
        )
        key = "name" if by_name and new.name else "run_id"
        hint = "a run cannot change its name or run_id: start another `up` for the new run"
        expected = f"run {runs}, which runs now"
        return (Fault(new.file, expected, f"run {wanted}", key, new.run_id_line, hint=hint),)
    if shape != was and shape.generation <= was.generation:
        expected = f"a generation above {was.generation}, which runs now"
        hint = "increase it with every change, or leave it out"
        return (Fault(new.file, expected, str(shape.generation), "generation", hint=hint),)
    return ()


def _plan_groups(
    old: ClusterShape,
    new: ClusterShape,
    short: dict[Path, Path],
    placed: Mapping[str, TaskProviderPlacement] | None,
) -> tuple[tuple[GroupPlan, ...], tuple[NodePlan, ...]]:
    """Compare two shapes, and return what would happen to each group and to each node.  Removed
    groups come last.

    `short` maps the full key paths of settings to the shorthand names under which to show them.
    """
    before = {group.group_id: group for group in old.groups}
    after = {group.group_id: group for group in new.groups}
    removed = [group for name, group in before.items() if name not in after]
    groups = []
    nodes = []
    for name in after | before:
        was = before.get(name) or replace(after[name], count=0, matrix=())
        becomes = after.get(name) or replace(was, count=0, matrix=())
        edit = _GroupComparison(old, new, was, becomes)
        node_plans = edit.node_plans(placed)
        plan = edit.group_plan(node_plans, short)
        if name not in before:
            plan = replace(
                plan, old_count=None, renamed_from=_old_name_of_renamed_group(becomes, removed)
            )
        elif name not in after:
            plan = replace(plan, new_count=None)
        groups.append(plan)
        nodes += node_plans
    return tuple(groups), tuple(nodes)


def _old_name_of_renamed_group(
    added: RunNodeGroupSpec, removed: Sequence[RunNodeGroupSpec]
) -> str | None:
    """Return the old name of an `added` group that is only a `removed` one renamed, or None."""
    for group in removed:
        if replace(group, group_id=added.group_id) == added:
            return group.group_id
    return None


class _GroupComparison:
    """Compares a group's old and new version.  An added or removed group has an empty version."""

    def __init__(
        self, old: ClusterShape, new: ClusterShape, was: RunNodeGroupSpec, becomes: RunNodeGroupSpec
    ) -> None:
        self._was = was
        self._becomes = becomes
        self._old_nodes = old.tasks_of(was)
        self._new_nodes = new.tasks_of(becomes)
        self._has_staying_nodes = not self._old_nodes.keys().isdisjoint(self._new_nodes)
        self._has_list = old.has_had_list(was) or new.has_had_list(becomes)
        providers = old.providers_so_far(was) if self._has_staying_nodes else ()
        self._versions: dict[str, _Versions] = {
            at: (old.group_on(was, at), new.group_on(becomes, at)) for at in providers
        }
        self._effects = {
            at: _effect_on_provider(*pair, becomes) for at, pair in self._versions.items()
        }
        """What the edit does to the nodes that stay in the group, by provider."""
        self._worst = max(
            self._effects.values(), key=_disruption_rank, default=_EditEffect(SpecChange.NONE)
        )
        self._disturbed = {
            at: each for at, each in self._effects.items() if each.change in _RESTARTING_CHANGES
        }
        """The effects on those providers where nodes start again."""

    def node_plans(self, placed: Mapping[str, TaskProviderPlacement] | None) -> list[NodePlan]:
        """Return what would happen to each of the group's old and new nodes, in index order."""
        is_alike = len({*self._effects.values()}) <= 1 or not self._disturbed
        nodes = sorted(self._old_nodes | self._new_nodes, key=lambda n: int(n.rpartition("-")[2]))
        # Ignore which provider each task is on (`placed`) if the edit affects all providers alike.
        return [self._node_plan(node, None if is_alike else placed) for node in nodes]

    def _node_plan(self, node: str, placed: Mapping[str, TaskProviderPlacement] | None) -> NodePlan:
        """Work out whether the edit adds, removes, replaces, restarts or just keeps this node."""
        group = self._becomes.group_id
        if node not in self._old_nodes:
            return NodePlan(node, group, "added")
        if node not in self._new_nodes:
            return NodePlan(node, group, "removed")
        if placed is None:
            change = self._worst.change
        else:
            change = _edit_effect_on_task(placed.get(node), self._effects)
        if change is SpecChange.NEW_MACHINE:
            return NodePlan(node, group, "replaced")
        return NodePlan(node, group, "kept", restarted=change is SpecChange.NEW_LIFE)

    def group_plan(self, nodes: Sequence[NodePlan], short: dict[Path, Path]) -> GroupPlan:
        """Summarise how the edit changes the group, given what it does to each of its `nodes`."""
        group = self._becomes
        lifecycle = group.boot.lifecycle or _NO_LIFECYCLE
        keeps_successes = [effect.keeps_successes for effect in self._disturbed.values()]
        spares_some = len(self._disturbed) < len(self._effects)
        had_no_lives = self._has_staying_nodes and self._was.boot.lifecycle is None
        return GroupPlan(
            group.group_id,
            old_count=self._was.count,
            new_count=group.count,
            counts=plans.ChangeCounts(**Counter[str](node.change for node in nodes)),
            changes=self._changed_settings(short),
            max_unavailable=rolling_update_limit(group),
            restarted=sum(node.restarted for node in nodes),
            changed_in_place=self._worst.change is SpecChange.IN_PLACE,
            is_job=lifecycle.is_job,
            together=lifecycle.together,
            parallel=group.parallel,
            after=group.after,
            keeps_successes=bool(keeps_successes) and all(keeps_successes),
            providers=tuple(map(_describe_listed_provider, group.providers)),
            only_on=tuple(self._disturbed) if spares_some else (),
            gets_first_list=had_no_lives and bool(group.providers) and not lifecycle.is_job,
        )

    def _changed_settings(self, short: dict[Path, Path]) -> tuple[SettingChange, ...]:
        """Return the group's edited settings, or () if no node is in both of its versions.

        `short` maps full key paths to the shorter names to show.
        """
        if not self._has_staying_nodes:
            return ()
        if self._has_list:
            return _changes_across_providers(self._was, self._becomes, self._versions, short)
        return _diff_group_settings(self._was, self._becomes, short)


def _diff_group_settings(
    old: RunNodeGroupSpec, new: RunNodeGroupSpec, short: dict[Path, Path]
) -> tuple[SettingChange, ...]:
    """Return the settings that differ between two versions of a group, except its size and rows.

    `short` maps full key paths to the shorter names to show.
    """
    changes = _diff_settings(_normalize_group(old), _normalize_group(new), short)
    return tuple(change for change in changes if change.path != _ENABLE) or changes


def _changes_across_providers(
    old: RunNodeGroupSpec,
    new: RunNodeGroupSpec,
    versions: Mapping[str, _Versions],
    short: dict[Path, Path],
) -> tuple[SettingChange, ...]:
    """Return the changes to a group's list of providers, and to its settings on each provider."""
    before, after = (
        ", ".join(map(_describe_listed_provider, g.providers)) or g.provider for g in (old, new)
    )
    changes = (
        [SettingChange("provider", before, after, False, "at_once")] if before != after else []
    )
    for was, becomes in versions.values():
        if becomes.provider != was.provider and not new.boot.is_job:
            # The edit removed `was.provider` from this service's list, so that provider has no new
            # settings to compare.
            continue
        had = replace(was, parallel=old.parallel)
        has = replace(becomes, parallel=new.parallel, provider=was.provider, providers=())
        changes += _diff_group_settings(had, has, short)
    return tuple(dict.fromkeys(changes))


def _describe_listed_provider(entry: ListedProvider) -> str:
    """Describe one provider of a group's list, as in "spot (after 5m, 8 at a time)"."""
    terms = []
    if entry.wait:
        terms.append(f"after {format_duration(entry.wait)}")
    if entry.parallel is not None:
        terms.append(f"{entry.parallel} at a time")
    if entry.stay:
        terms.append(f"stay {format_duration(entry.stay)}")
    if entry.failover:
        terms.append("failover")
    return f"{entry.provider} ({', '.join(terms)})" if terms else entry.provider


def _effect_on_provider(
    old: RunNodeGroupSpec, new: RunNodeGroupSpec, whole: RunNodeGroupSpec
) -> _EditEffect:
    """Return how editing a group affects its nodes on one provider.

    `old` and `new` are the group's settings on that provider.  `whole` is the complete new group.
    """
    change = _spec_change(old, new)
    must_leave = change is SpecChange.NEW_LIFE and new.provider not in whole.provider_names
    if must_leave or bool(old.matrix) != bool(new.matrix):
        change = SpecChange.NEW_MACHINE
    return _EditEffect(change, change in _RESTARTING_CHANGES and _keeps_successes(old, new))


def _disruption_rank(effect: _EditEffect) -> int:
    """Return a sort key that is higher for edits that disturb nodes more."""
    return [*SpecChange].index(effect.change)


def _edit_effect_on_task(
    task: TaskProviderPlacement | None, effects: Mapping[str, _EditEffect]
) -> SpecChange:
    """Return how a shape edit affects one task, given the edit's effect on each provider."""
    if task is None or task.provider not in effects:
        return min(effects.values(), key=_disruption_rank).change
    effect = effects[task.provider]
    return SpecChange.NONE if task.has_succeeded and effect.keeps_successes else effect.change


def _spec_change(old: RunNodeGroupSpec, new: RunNodeGroupSpec) -> SpecChange:
    """Return how a group's change from `old` to `new` affects the nodes that stay in it, such as
    whether they must restart or need new machines.
    """
    effect, lifecycle = classify_spec_change(first_node(old), first_node(new)), new.boot.lifecycle
    goes_on = effect in {SpecChange.NONE, SpecChange.IN_PLACE}
    if goes_on and lifecycle and lifecycle.together and old.count != new.count:
        stays = lifecycle.restart_on == "same-machine"
        return SpecChange.NEW_LIFE if stays else SpecChange.NEW_MACHINE
    return effect


def _keeps_successes(old: RunNodeGroupSpec, new: RunNodeGroupSpec) -> bool:
    """Return whether a job's succeeded tasks keep their results after this edit of the job."""
    lifecycle = new.boot.lifecycle or _NO_LIFECYCLE
    if not lifecycle.is_job or (lifecycle.together and old.count != new.count):
        return False
    if bool(old.matrix) != bool(new.matrix):
        return False
    return is_same_work(first_node(old), first_node(new))


def _with_shorthand_keys(group: GroupPlan, file: LoadedShape) -> GroupPlan:
    """Return the group's plan with changed provider settings named as the user would write them.

    For example, a change of `shape.options.time` is shown as a change of `time`.
    """
    if not (group.changes and file.is_short):
        return group
    names = next(g.provider_names for g in file.shape.groups if g.group_id == group.group_id)
    kinds = (kind_of(file.providers[name].kind) for name in names if name in file.providers)
    kind_keys = (item for kind in kinds for item in kind.group_keys.items())
    keys = {format_key_path(key.path_in_spec): name for name, key in kind_keys if key.to}
    return replace(group, changes=tuple(replace(c, key=keys.get(c.path)) for c in group.changes))


def _normalize_group(group: RunNodeGroupSpec) -> RunNodeGroupSpec:
    """Return a normalised copy of the group, for comparing its settings with another version's.

    `count` and `matrix` are cleared, and a missing `boot.lifecycle` is filled in with defaults.
    """
    lifecycle = asdict(group.boot.lifecycle or _NO_LIFECYCLE)
    return replace(group, count=0, matrix=(), boot=replace(group.boot, lifecycle=lifecycle))


def _actions_in_rounds(
    groups: Sequence[GroupPlan], nodes: Sequence[NodePlan]
) -> tuple[dict[str, object], ...]:
    """Arrange a plan's actions (destroy a machine, create a machine, restart a command) into
    rounds, in the order in which they would happen.

    The actions within a round do not depend on each other.
    """
    waves = _start_wave_by_node(groups, nodes)
    gone = [node.node for node in nodes if node.change in {"removed", "replaced"}]
    restarted = {node.node for node in nodes if node.restarted}
    every: list[list[dict[str, object]]] = []
    for wave in range(max([1, *waves.values()]) + 1):
        wave_nodes = [node for node in waves if waves[node] == wave]
        every.append(
            [{"action": "create_lease", "nodes": [n for n in wave_nodes if n not in restarted]}]
        )
        if again := [node for node in wave_nodes if node in restarted]:
            every[-1].append({"action": "restart_command", "nodes": again})
    every[0].insert(0, {"action": "destroy_lease", "nodes": gone})
    return tuple({"steps": tuple(steps), "held_back": ()} for steps in every)


def _run_setting_changes(old: LoadedShape, new: LoadedShape) -> tuple[SettingChange, ...]:
    """Return the changes to run-wide settings, such as the budget, between two shape files.

    A removed provider does not count as a change.
    """
    old = old.for_comparison_with(new)
    limited = sorted(old.shape.limits | new.shape.limits)
    before, after = (
        {
            "limits": {name: file.shape.limits.get(name, ProviderLimits()) for name in limited},
            "budget": file.shape.budget,
            "notify": [target.redacted_copy() for target in file.notify],
            "retry": file.retry,
            "swarm": file.swarm,
            "unattended": FINISH if file.finishes_jobs else file.unattended,
            "providers": {
                name: kind_of(entry.kind).settings_for_diff(entry.to_stored())
                for name, entry in file.providers.items()
                if name in new.providers
            },
        }
        for file in (old, new)
    )
    live: set[Path] = {
        ("providers", name, key)
        for name, entry in new.providers.items()
        if name in old.providers and old.providers[name].kind == entry.kind
        for key in entry.live_settings()
    }
    if new.resolve_jobs().finishes or (old.finishes_jobs and new.unattended is None):
        live.add(("unattended",))
    return _diff_settings(before, after, {}, live)


def _diff_settings(
    old: object, new: object, short: dict[Path, Path], live: Collection[Path] = ()
) -> tuple[SettingChange, ...]:
    """Return the settings that differ between `old` and `new`, with secrets redacted.

    `short` maps full key paths to the shorter names to show.  Each change says whether it needs a
    restart of the reconciler.  The settings in `live` never do.
    """
    before, after = dict(_flatten_table(old)), dict(_flatten_table(new))
    for key_path, default in _CHECK_DEFAULTS.items():
        # Do not list default values as changes when a whole `ready` or `verify` check is added or
        # removed.
        for side, other in (before, after), (after, before):
            has_default = key_path in side and side[key_path] == default
            if has_default and (other.get(key_path) is None or default == ""):
                del side[key_path]
    changes = []
    for key_path in after | before:
        if before.get(key_path) == after.get(key_path) or old == new:
            continue
        short_forms = (
            (*short[key_path[:n]], *key_path[n:]) for n in (2, 3) if key_path[:n] in short
        )
        path = format_key_path(
            key_path[:3] if key_path[:3] in live else next(short_forms, key_path)
        )
        was, becomes = (
            value_without_secrets(before, key_path),
            value_without_secrets(after, key_path),
        )
        hidden = (was, becomes) != (before.get(key_path), after.get(key_path))
        waits = key_path[0] in _STARTUP_SETTINGS and key_path[:3] not in live
        changes.append(
            SettingChange(path, was, becomes, hidden, "at_a_new_start" if waits else "at_once")
        )
    return tuple(changes)


def _flatten_table(table: object, key_path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield the path and value of each scalar in a nested table."""
    value = msgspec.to_builtins(table, builtin_types=(timedelta,), enc_hook=str)
    if isinstance(value, timedelta):
        short = format_duration(value)
        value = short if parse_duration(short) == value else f"{value.total_seconds()}s"
    if not isinstance(value, dict | list | tuple):
        yield key_path, value
        return
    for part, item in value.items() if isinstance(value, dict) else enumerate(value):
        yield from _flatten_table(item, (*key_path, part))


_CHECK_DEFAULTS = dict(
    _flatten_table({"ready": ReadyCheck(), "verify_time": VERIFY_TIME}, ("boot",))
)


def _with_address_dependencies(
    groups: Sequence[GroupPlan], nodes: Sequence[NodePlan], shape: ClusterShape
) -> tuple[GroupPlan, ...]:
    """Return the group plans with two fields filled in, for groups that use other nodes' addresses.

    `waits_for` names the nodes whose addresses the group needs before it can start.
    `may_restart_with` names those of them that may get a new address, which would restart the
    group.
    """
    names: dict[str, list[str]] = {
        group: sorted({node for _, node in pairs}) for group, pairs in shape.references().items()
    }
    moving = {node.node for node in nodes if node.change == "replaced"}
    named = {node for referenced in names.values() for node in referenced}
    while more := {n for n in named - moving if moving.intersection(names.get(group_of(n), ()))}:
        moving |= more
    completed = []
    for plan in groups:
        awaited = tuple(names.get(plan.group_id, ()))
        may_move = tuple(node for node in awaited if node in moving and plan.counts.kept)
        completed.append(replace(plan, waits_for=awaited, may_restart_with=may_move))
    return tuple(completed)


def _start_wave_by_node(groups: Sequence[GroupPlan], nodes: Sequence[NodePlan]) -> dict[str, int]:
    """Work out the order in which a plan's new and restarted nodes would start.  Map each node's
    name to a step number, counted from 0.

    A node has to wait for three things: the removal of the machine that it replaces, the nodes
    whose addresses it uses, and the jobs in its `after` setting.
    """
    starting = [node for node in nodes if node.change in _NEW_MACHINE_FATES or node.restarted]
    waves = {node.node: int(node.change == "replaced") for node in starting}
    by_id = {group.group_id: group for group in groups}
    pairs = [(n, o) for n in waves for o in by_id[group_of(n)].waits_for if o != n and o in waves]
    steps = [node for node in starting if by_id[node.group_id].after]
    while True:
        later = {n: waves[other] + 1 for n, other in pairs if waves[n] <= waves[other]}
        last: dict[str, int] = {}
        for node in starting if steps else ():
            last[node.group_id] = max(last.get(node.group_id, 0), waves[node.node])
        for node in steps:
            wave = max(last.get(job, -1) for job in by_id[node.group_id].after) + 1
            if wave > later.get(node.node, waves[node.node]):
                later[node.node] = wave
        if not later:
            return waves
        waves |= later


def _dependency_lines(group: GroupPlan, fate: NodeChange) -> Iterator[str]:
    """Yield the lines of a plan that explain a group's dependencies, such as "started after
    server-0".

    `fate` is what the plan does to the nodes being described, such as "added" or "kept".
    """
    if fate in _NEW_MACHINE_FATES and group.waits_for:
        yield printable(f"    started after {', '.join(group.waits_for)}")
    if (fate in _NEW_MACHINE_FATES or (fate == "kept" and group.restarted)) and group.after:
        yield printable(f"    started after the success of {', '.join(group.after)}")
    if fate == "kept" and not group.restarted and group.may_restart_with:
        names = " or ".join(group.may_restart_with)
        # Repeat the group's name, because `up --watch` prints this line without its heading.
        yield printable(f"    group {group.group_id} restarts if {names} gets another address")
