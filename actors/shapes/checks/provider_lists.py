"""Checks each list of providers as a whole, after its job was checked on each provider."""

import os
from collections.abc import Mapping
from functools import partial

from msgspec.structs import replace

from cluster_reconciler.actors.shapes.checks.each_provider import CheckedOnEach
from cluster_reconciler.actors.shapes.checks.jobs import (
    DECISIVE,
    as_it_runs,
    key_path_of,
    value_in_setup,
)
from cluster_reconciler.actors.shapes.schema.group_spec import OWN_MACHINES
from cluster_reconciler.executors.durations import FINISH
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.key import Path, as_text
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.kinds.paths import full_path
from cluster_reconciler.messages import NodeGroupId, RunNodeGroupSpec
from cluster_reconciler.messages.provider_lists import (
    ProviderFacts,
    Supply,
    address_conflicts,
    entry_conflicts,
    list_conflicts,
)

SUPPLIES = {
    "process": Supply.GPUS,
    "docker": Supply.GPUS,
    "slurm": Supply.STARTING_QUEUE,
    "kubernetes": Supply.QUEUE,
}
"""The `machine_supply` of the built-in providers by kind, since loading a file makes none."""


def judge_lists(each: CheckedOnEach, *, is_whole: bool) -> None:
    """Report the settings that do not go with a list of providers.

    Pass `is_whole=False` for a group on its own.  The rules that need its providers and the budget
    are then left to the start of the run, as they always are for a plug-in.
    """
    document = each.document
    # An invalid value is read as unset, which would give misleading errors here.
    if document.has_fault_in([*DECISIVE, "copy", "gpu", "budget"]):
        return
    listed = {}
    for path in each.first.lists:
        if document.has_fault((*path, "provider")):
            continue
        group = each.spec(path, partial(_outline, document.file))
        listed[group.group_id] = group
        for key, cause, remedy in list_conflicts(group):
            is_written = (*path, key) in document.positions
            key_path = (*path, key if is_written else "provider")
            if key == "workdir" and is_written:
                document.forget(key_path)  # It is of no use to move it to a provider's table.
            document.conflict(key_path, cause, remedy)
        if is_whole:
            _judge_entries(each, path, group)
            if group.boot.is_job:
                _judge_reuse(each, path, group)
            else:
                _judge_stays(each, path)
                _judge_room(each, path, group)
        _judge_failover(each, path, group)
    _judge_addresses(each, listed)


def _judge_addresses(each: CheckedOnEach, listed: Mapping[NodeGroupId, RunNodeGroupSpec]) -> None:
    document = each.document
    for path, table in each.first.groups.items():
        for key, cause, remedy in address_conflicts(as_it_runs(document.file, table), listed):
            document.conflict(key_path_of(document, path, key), cause, remedy)


def _judge_stays(each: CheckedOnEach, path: Path) -> None:
    """Add a notice for each later entry of a service that rents, and would keep its nodes."""
    for entry in each.first.lists[path].entries[1:]:
        if kind_of(entry.kind).rents and not entry.stay:
            cause = f"nodes on {entry.name} keep their rentals when an earlier entry has room again"
            each.document.notice(entry.path, f'{cause}; with stay = "1h" they return')


def _judge_room(each: CheckedOnEach, path: Path, group: RunNodeGroupSpec) -> None:
    """Add a notice if the entries' limits keep a service from ever converging."""
    room = sum(entry.parallel or group.count for entry in group.providers)
    if room < group.count:
        cause = f"its entries allow only {room} of {group.count} nodes, so the others never start"
        each.document.notice((*path, "provider"), f"{cause}; raise a parallel, or lower count")


def _judge_failover(each: CheckedOnEach, path: Path, group: RunNodeGroupSpec) -> None:
    lifecycle = group.boot.lifecycle
    if lifecycle is None or not lifecycle.is_job or lifecycle.tries > 1:
        return
    cause = "retries = 0"
    remedy = "raise retries"
    if lifecycle.restart == "never":
        cause = 'restart = "never"'
        remedy = 'write restart = "on-failure"'
    for entry in each.first.lists[path].entries:
        if entry.failover:
            text = f"this does nothing, since with {cause} a task runs only once; {remedy}"
            each.document.caution((*entry.path, "failover"), text)


def _judge_reuse(each: CheckedOnEach, path: Path, group: RunNodeGroupSpec) -> None:
    """Add a notice if `reuse` does nothing, or if it would save rentals."""
    kinds = {name: each.providers[name].kind for name in group.provider_names}
    if group.pools:
        if all(kind in OWN_MACHINES for kind in kinds.values()):
            text = "reuse has no effect on these kinds: each task gets its own folder and setup"
            each.document.notice((*path, "reuse"), text)
        return
    tables = each.tables(path)
    for number, alone in enumerate(group.on_each_provider()):
        name = alone.provider
        job = alone.boot.lifecycle
        is_prepared = job is not None and bool(job.setup or job.requirements)
        could_share = alone.count > alone.at_once and not value_in_setup(tables[name])
        if is_prepared and could_share and kind_of(kinds[name]).rents:
            text = (
                f"each task on {name} rents its own machine, and pays for its boot and setup; "
                "with reuse = true, tasks take turns on the machines"
            )
            each.document.notice((*path, "provider", number), text)


def _outline(file: str, table: GroupTable, provider: ProviderEntry) -> RunNodeGroupSpec:
    """Return as much of a group's spec as the rules read.  The table may have faults."""
    keys = "copy", "workdir", "gpu"
    options = {key: as_text(table.option(key, provider.settings) or "") for key in keys}
    if options["copy"]:
        options["copy"] = os.path.normpath(full_path(file, options["copy"]))
    return replace(as_it_runs(file, table), shape=replace(table.shape, options=options))


def _judge_entries(each: CheckedOnEach, path: Path, group: RunNodeGroupSpec) -> None:
    file = each.first.file
    for number, entry in enumerate(group.providers):
        key_path = (*path, "provider", number)
        provider = each.providers[entry.provider]
        rents = kind_of(provider.kind).rents
        facts = ProviderFacts(
            supply=SUPPLIES.get(provider.kind, Supply.OTHER),
            may_rent=rents,
            has_prices=rents,
            finishes_jobs=str(file.unattended) == FINISH,
        )
        for cause, remedy in entry_conflicts(group, entry, facts, file.budget):
            each.document.conflict(key_path, cause, remedy)
