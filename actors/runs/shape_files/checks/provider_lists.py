"""Checks each list of providers as a whole, after its job was checked on each provider."""

import os
from collections.abc import Mapping
from functools import partial

from msgspec.structs import replace

from cluster_reconciler.actors.runs.shape_files.checks.each_provider import CheckedPerProvider
from cluster_reconciler.actors.runs.shape_files.checks.jobs import (
    DECISIVE,
    expand_shorthand,
    key_path_of,
    matrix_variable_in_setup,
)
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.key import Path, to_option_text
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.kinds.paths import resolve_from_shape_file
from cluster_reconciler.messages import NodeGroupId, RunNodeGroupSpec
from cluster_reconciler.messages.provider_lists import (
    ProviderFacts,
    address_conflicts,
    count_nodes_over_limits,
    listed_provider_conflicts,
    nodes_over_limits_warning,
    provider_list_conflicts,
)


def check_provider_lists(each: CheckedPerProvider, *, is_whole: bool) -> None:
    """Validate each group that lists several providers, reporting settings that conflict.

    Pass `is_whole=False` when validating a single group.  Checks that need the providers' settings
    or the budget are then postponed until the run starts, as they always are for a plug-in.
    """
    document = each.document
    # Skip all checks if one of these settings already has an error.  An invalid setting counts as
    # unset, so the checks below would add misleading errors.
    if document.has_fault_in_keys([*DECISIVE, "copy", "gpu", "budget"]):
        return
    listed = {}
    for path in each.first.lists:
        if document.has_fault((*path, "provider")):
            continue
        group = each.build_group_spec(path, partial(_partial_spec, document.file))
        listed[group.group_id] = group
        for key, cause, remedy in provider_list_conflicts(group):
            is_written = (*path, key) in document.positions
            key_path = (*path, key if is_written else "provider")
            if key == "workdir" and is_written:
                # Remove the "unknown key" error that an earlier check may have added for `workdir`.
                # The error below has the real reason: a provider list does not support `workdir`.
                document.clear_findings_at(key_path)
            document.report_conflict(key_path, cause, remedy)
        if is_whole:
            _check_each_listed_provider(each, path, group)
            if group.boot.is_job:
                _check_reuse(each, path, group)
            else:
                _check_missing_stay(each, path)
                _warn_of_move_back_downtime(each, path, group)
                _warn_if_over_parallel_limits(each, path, group)
        _warn_of_useless_failover(each, path, group)
    _reject_multi_provider_address(each, listed)


def _reject_multi_provider_address(
    each: CheckedPerProvider, listed: Mapping[NodeGroupId, RunNodeGroupSpec]
) -> None:
    """Reject `address:NODE` references to a service that lists several providers."""
    document = each.document
    for path, table in each.first.groups.items():
        for key, cause, remedy in address_conflicts(expand_shorthand(document.file, table), listed):
            document.report_conflict(key_path_of(document, path, key), cause, remedy)


def _check_missing_stay(each: CheckedPerProvider, path: Path) -> None:
    """Add a notice for each fallback provider that rents machines and has no `stay`, so that the
    service's nodes would never move back.
    """
    for entry in each.first.lists[path].entries[1:]:
        if kind_of(entry.kind).rents and not entry.stay:
            cause = (
                f"nodes on {entry.name} keep their rented machines when an earlier provider has "
                "capacity again"
            )
            each.document.add_notice(entry.path, f'{cause}; to move them back, set stay = "1h"')


def _warn_of_move_back_downtime(
    each: CheckedPerProvider, path: Path, group: RunNodeGroupSpec
) -> None:
    """Warn that a one-node service goes down whenever `stay` moves it to another provider."""
    entry = next((entry for entry in each.first.lists[path].entries[1:] if entry.stay), None)
    if entry is not None and group.count == 1:
        text = (
            f"after each stay on {entry.name}, the service's only node stops before it has "
            "another machine, and may get none; to avoid this downtime, set count = 2"
        )
        each.document.add_advice((*entry.path, "stay"), text)


def _warn_if_over_parallel_limits(
    each: CheckedPerProvider, path: Path, group: RunNodeGroupSpec
) -> None:
    """Warn if a service has more nodes than the `parallel` limits of its providers allow."""
    if count_nodes_over_limits(group):
        each.document.add_notice((*path, "provider"), nodes_over_limits_warning(group))


def _warn_of_useless_failover(
    each: CheckedPerProvider, path: Path, group: RunNodeGroupSpec
) -> None:
    """Warn that `failover` has no effect on a job whose tasks are never retried."""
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
            text = f"failover does nothing, since with {cause} a task runs only once; {remedy}"
            each.document.add_caution((*entry.path, "failover"), text)


def _check_reuse(each: CheckedPerProvider, path: Path, group: RunNodeGroupSpec) -> None:
    """Add a notice if `reuse` does nothing, or if it would save rentals."""
    kinds = {name: each.providers[name].kind for name in group.provider_names}
    if group.pools:
        if all(kind_of(kind).is_one_computer for kind in kinds.values()):
            text = (
                "reuse has no effect on these kinds of provider: each task gets its own folder "
                "and setup"
            )
            each.document.add_advice((*path, "reuse"), text)
        return
    tables = each.group_tables_by_provider(path)
    for number, alone in enumerate(group.on_each_provider()):
        name = alone.provider
        job = alone.boot.lifecycle
        is_prepared = job is not None and bool(job.setup or job.requirements)
        could_share = alone.count > alone.at_once and not matrix_variable_in_setup(tables[name])
        if is_prepared and could_share and kind_of(kinds[name]).rents:
            text = (
                f"each task on {name} rents its own machine, and pays for its boot and setup; "
                "with reuse = true, tasks take turns on the machines"
            )
            each.document.add_notice((*path, "provider", number), text)


def _partial_spec(file: str, table: GroupTable, provider: ProviderEntry) -> RunNodeGroupSpec:
    """Build a group spec with only the settings that the checks of provider lists need.

    This works even if the group's `table` has errors.
    """
    keys = "copy", "workdir", "gpu"
    options = {key: to_option_text(table.option(key, provider.settings) or "") for key in keys}
    if options["copy"]:
        options["copy"] = os.path.normpath(resolve_from_shape_file(file, options["copy"]))
    return replace(expand_shorthand(file, table), shape=replace(table.shape, options=options))


def _check_each_listed_provider(
    each: CheckedPerProvider, path: Path, group: RunNodeGroupSpec
) -> None:
    """Check each provider in the group's list against the group's settings and the budget."""
    file = each.first.file
    for number, entry in enumerate(group.providers):
        key_path = (*path, "provider", number)
        provider = each.providers[entry.provider]
        kind = kind_of(provider.kind)
        facts = ProviderFacts(supply=kind.supply, may_rent=kind.rents, has_prices=kind.rents)
        for cause, remedy in listed_provider_conflicts(group, entry, facts, file.budget):
            each.document.report_conflict(key_path, cause, remedy)
