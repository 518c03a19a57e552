"""Compares two shape files: which nodes and settings change, and why."""

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import timedelta
from itertools import groupby
from typing import Any

import msgspec
from msgspec.structs import replace

from cluster_reconciler.actors.shapes import plans, shape_file
from cluster_reconciler.actors.shapes.faults import Fault, format_path
from cluster_reconciler.actors.shapes.group_keys import GROUP_KEYS, SHORT_FORMS, VERIFY_TIME
from cluster_reconciler.actors.shapes.shape_file import LoadedShape, Loading
from cluster_reconciler.actors.shapes.start_order import (
    address_lines,
    create_waves,
    with_named_nodes,
)
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.durations import format_duration, parse_duration
from cluster_reconciler.executors.kinds.key import Key, Path
from cluster_reconciler.executors.redaction.secret_words import value_without_secrets
from cluster_reconciler.messages import ClusterShape, ProviderLimits, ReadyCheck

_SHORT: dict[Path, Path] = {key.destination: (name,) for name, key in SHORT_FORMS.items()}
"""How a file can write these paths."""
_OF_THE_START = ("swarm", "providers", "unattended")
_SIGNS = {"kept": "=", "added": "+", "removed": "-", "replaced": "~"}


def node_lines(report: plans.PlanReport) -> Iterator[str]:
    """Format the changes of the nodes: a line for equal changes, and below it the reasons."""
    groups = {group.group_id: group for group in report.groups}
    for (group, fate), nodes in groupby(report.nodes, lambda node: (node.group_id, node.change)):
        first, *others = (printable(node.node) for node in nodes)
        names = f"{first}..{others[-1]}" if others else first
        most = groups[group].max_unavailable
        pace = f", {most} at a time" if most and most <= len(others) else ", all at once"
        at_once = pace if others and fate == "replaced" else ""
        yield f"{_SIGNS[fate]} {names}: {fate}{at_once}"
        if fate in {"replaced", "kept"}:
            yield from (f"    {change_words(change)}" for change in groups[group].changes)
        yield from address_lines(groups[group], fate)


def change_words(change: plans.ValueChange) -> str:
    """Return the path, the old value and the new value as text."""
    values = change.old, change.new
    rounded = [
        float(f"{value:.3g}") if type(value) is float and value < 1 else value for value in values
    ]
    old, new = (
        "nothing" if value is None else printable(json.dumps(value, ensure_ascii=False))
        for value in (values if rounded[0] == rounded[1] else rounded)
    )
    return f"{printable(change.path)}: {old} -> {new}"


def plan_report(old: Loading | None, new: Loading) -> plans.PlanReport:
    """Return the plan from `old` (None: nothing runs) to `new`, or the faults of both files."""
    before, after = old.loaded if old else None, new.loaded
    faults = (*(old.faults if old else ()), *new.faults)
    if before and after:
        faults = succession_faults(before, after)
    report = plans.PlanReport(new.file, old.file if old else None, warnings=new.cautions)
    if faults or after is None:
        return replace(report, valid=False, faults=faults)
    was = before.shape if before else ClusterShape(after.shape.run_id, 0, ())
    shape = shape_file.next_generation(was, after) if before else after.shape
    groups, nodes = _groups(was, shape, _SHORT if after.is_short else {})
    groups = with_named_nodes(groups, nodes, shape)
    settings = _settings(before, after) if before else ()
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
        refused_providers=tuple(sorted({group.provider for group in shape.groups} - providers)),
        waves=_waves(groups, nodes),
    )


def succession_faults(old: LoadedShape, new: LoadedShape) -> tuple[Fault, ...]:
    """Return why a cluster that runs `old` would refuse `new`.  Empty if it would not."""
    was, shape = old.shape, shape_file.next_generation(old.shape, new)
    if shape.run_id != was.run_id:
        by_name = old.name != new.name
        runs, wanted = ((by_name and file.name) or file.shape.run_id for file in (old, new))
        key = "name" if by_name and new.name else "run_id"
        hint = "a run cannot change its name or number: start another `up` for the new run"
        expected = f"run {runs}, which runs now"
        return (Fault(new.file, expected, f"run {wanted}", key, new.run_id_line, hint=hint),)
    if shape != was and shape.generation <= was.generation:
        expected = f"a generation above {was.generation}, which runs now"
        hint = "count it up with every change, or leave it out"
        return (Fault(new.file, expected, str(shape.generation), "generation", hint=hint),)
    return ()


def _groups(
    old: ClusterShape, new: ClusterShape, short: dict[Path, Path]
) -> tuple[tuple[plans.GroupPlan, ...], tuple[plans.NodePlan, ...]]:
    """Return the changes of all groups and nodes.  Removed groups come last."""
    before = {group.group_id: group for group in old.groups}
    after = {group.group_id: group for group in new.groups}
    removed = [group for name, group in before.items() if name not in after]
    groups, nodes = [], []
    for name in after | before:
        was = before.get(name) or replace(after[name], count=0)
        becomes = after.get(name) or replace(was, count=0)
        stay = min(was.count, becomes.count)
        changes = _changes(replace(was, count=becomes.count), becomes, short) if stay else ()
        anew = any(_key_of(change).replaces for change in changes)
        both: plans.NodeChange = "replaced" if anew else "kept"
        more, fewer = becomes.count - stay, was.count - stay
        fates = [both] * stay + ["added"] * more + ["removed"] * fewer
        counts = was.count if name in before else None, becomes.count if name in after else None
        others = removed if name not in before else ()
        same = (each.group_id for each in others if replace(each, group_id=name) == becomes)
        of_each = plans.ChangeCounts(**Counter[str](fates))
        planned = plans.GroupPlan(name, *counts, of_each, changes, next(same, None))
        groups.append(replace(planned, max_unavailable=becomes.max_unavailable))
        nodes += [plans.NodePlan(f"{name}-{n}", name, fate) for n, fate in enumerate(fates)]
    return tuple(groups), tuple(nodes)


def _key_of(change: plans.ValueChange) -> Key:
    return GROUP_KEYS[change.path.partition(".")[0].partition("[")[0]]


def _waves(
    groups: Sequence[plans.GroupPlan], nodes: Sequence[plans.NodePlan]
) -> tuple[dict[str, object], ...]:
    """Return the steps in order."""
    waves = create_waves(groups, nodes)
    gone = [node.node for node in nodes if node.change in {"removed", "replaced"}]
    first, *later = (
        {"action": "create_lease", "nodes": [node for node in waves if waves[node] == wave]}
        for wave in range(max([1, *waves.values()]) + 1)
    )
    every = ({"action": "destroy_lease", "nodes": gone}, first), *((step,) for step in later)
    return tuple({"steps": steps, "held_back": ()} for steps in every)


def _settings(old: LoadedShape, new: LoadedShape) -> tuple[plans.ValueChange, ...]:
    """Return the changes outside the groups.  A removed provider does not count as a change."""
    limited = sorted(old.shape.limits | new.shape.limits)
    before, after = (
        {
            "limits": {name: file.shape.limits.get(name, ProviderLimits()) for name in limited},
            "retry": file.retry,
            "swarm": file.swarm,
            "unattended": file.unattended,
            "providers": {
                name: each.stored()
                for name, each in file.providers.items()
                if name in new.providers
            },
        }
        for file in (old, new)
    )
    return _changes(before, after, {})


def _changes(old: object, new: object, short: dict[Path, Path]) -> tuple[plans.ValueChange, ...]:
    """Return the values that differ in two tables or Structs, with secrets hidden."""
    before, after = dict(_values(old)), dict(_values(new))
    for place, default in _CHECK_DEFAULTS.items():
        # Of a check that comes or goes, only the keys that were written are news.
        for one, other in (before, after), (after, before):
            if (
                place in one
                and one[place] == default
                and (other.get(place) is None or default == "")
            ):
                del one[place]
    return tuple(
        plans.ValueChange(
            format_path((*short.get(place[:2], place[:2]), *place[2:])),
            was := value_without_secrets(before, place),
            becomes := value_without_secrets(after, place),
            hidden=(was, becomes) != (before.get(place), after.get(place)),
            takes_effect="at_a_new_start" if place[0] in _OF_THE_START else "at_once",
        )
        for place in after | before
        if before.get(place) != after.get(place) and old != new
    )


def _values(table: object, place: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield each single value with its path."""
    value = msgspec.to_builtins(table, builtin_types=(timedelta,), enc_hook=str)
    if isinstance(value, timedelta):
        short = format_duration(value)
        value = short if parse_duration(short) == value else f"{value.total_seconds()}s"
    if not isinstance(value, dict | list | tuple):
        yield place, value
        return
    for part, item in value.items() if isinstance(value, dict) else enumerate(value):
        yield from _values(item, (*place, part))


_CHECK_DEFAULTS = dict(_values({"ready": ReadyCheck(), "verify_time": VERIFY_TIME}, ("boot",)))
