"""Lists the code that reads a group's `provider`, which is only the first one of a list.

A group is recognised by its variable's name or its parameter's type.
"""

import ast
import re

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.scan]

PARTS = "actors", "decider", "executors", "messages"
NAME_OF_GROUP = re.compile(r"g|(.*[._])?(group|groups\[.*\])")
ADVICE = """a job may list providers, and `group.provider`, `.shape` and `.boot` are only the first's.
Loop over `on_each_provider()`, or use `provider_names`, `shape.group_on(group, name)` or the spec of
the task's attempt.  Call a group that has been reduced to one provider `alone`.  If the first
provider is really meant, add the function to READERS"""

CHECKS = "actors/runs/shape_files/checks"
"""The loader runs these once for each entry, on tables that have one provider."""
READERS = {
    # The group is a report or a record, which has its own field for a list.
    "actors/interfaces/cli/preflight:_group_offer_lines",
    "actors/interfaces/cli/preflight:_offers_report_lines",
    "actors/interfaces/cli/running/tables:_provider_names_text",
    "actors/runs/control/run_dir/intake:_rebuild_start_record",
    "actors/runs/control/run_dir/recorded:_group_view",
    "actors/runs/control/run_dir/recorded:_status",
    "actors/results/records/groups:recorded_providers",
    # A run with a list is refused before this, or takes another branch.
    "actors/runtime/snapshots:has_snapshots",
    "actors/runs/manager/changes/live_settings:_reconciler_sbatch_options",
    "actors/runs/manager/costs/needs:machine_needs_of",
    "actors/runs/manager/leaving_answer:_relocation_advice",
    "actors/runs/manager/passes:_configure_pass_jobs",
    "actors/runs/manager/passes:_poll_interval",
    "actors/runs/manager/python_shape:_group_table",
    "actors/runs/shape_files/shape_file:_set_up_slurm_reconciler",
    "decider/lives/pins:_why_cannot_pin",
    # The first provider is meant, and the others are handled beside it.
    "actors/results/records/groups:group_record",
    "actors/results/records/judge:sources_by_group",
    "actors/runs/manager/changes/no_restart:reverted_jobs",
    "actors/runs/manager/status_view:_group_views",
    "actors/runs/shape_files/comparison:_changes_across_providers",
    "actors/runs/shape_files/former_settings:with_former_providers",
    "actors/runs/shape_files/shape_file:_specs_on_other_providers",
    "messages/former_providers:entries_by_provider",
    "messages/provider_lists:_provider_list_errors",
    "messages/shape:build_node_spec",
    "messages/shape:specs_of",
    # The group has been reduced to one provider already.
    "actors/runs/doctor/conformance:_conformance_node_spec",
    "actors/runs/doctor/conformance:prepare_checks",
    "actors/runs/prices/estimates:prices_of",
    "actors/runs/prices/offers:_query_offers",
    "actors/runs/prices/offers:_group_offers_row",
    "actors/runs/prices/offers:offers_for",
    "actors/runs/resume/image_tags:_look_up_image",
    "actors/runs/resume/image_tags:compare_image_tags",
    "actors/runtime/internals:providers_that_avoid",
    "actors/runs/manager/costs/quotes:_request_account_balances",
    "actors/runs/manager/costs/quotes:_unattended_behaviour",
    "actors/runs/manager/costs/quotes:_low_credit_warnings",
    "actors/runs/manager/costs/quotes:_absence_lines",
    "actors/runs/shape_files/comparison:_effect_on_provider",
    "executors/kinds/ssh:_check_selectors_match",
    "executors/providers/slurm/machines:_groups_on_this_provider",
    "executors/providers/ssh/placement:_hosts_needed_by_other_groups",
    "messages/shape:_check_group",
}


def reads_first_provider(function):
    groups = set()
    reduced = {"alone"}
    read = set()
    for node in ast.walk(function):
        match node:
            case ast.arg(name, ast.expr() as kind) if "RunNodeGroupSpec" in ast.unparse(kind):
                groups.add(name)
            case ast.For(ast.Name(name), source) | ast.comprehension(ast.Name(name), source):
                if ast.unparse(source).endswith(".on_each_provider()"):
                    reduced.add(name)
            case ast.Attribute(owner, "provider"):
                read.add(ast.unparse(owner))
    return any(name in groups or NAME_OF_GROUP.fullmatch(name) for name in read - reduced)


def readers_in(source):
    if not re.search(r"\.provider\b(?! import)", source):
        return set()
    functions = (
        node
        for top in ast.parse(source).body
        for node in (top.body if isinstance(top, ast.ClassDef) else [top])
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    )
    return {function.name for function in functions if reads_first_provider(function)}


def test_no_new_function_reads_only_the_first_provider_of_a_group(repository):
    found = {
        f"{file.relative_to(repository).with_suffix('')}:{function}"
        for part in PARTS
        for file in (repository / part).rglob("*.py")
        if not file.is_relative_to(repository / CHECKS)
        for function in readers_in(file.read_text())
    }

    assert sorted(found.difference(READERS)) == [], ADVICE


def test_a_reader_is_found_unless_it_loops_over_all_providers():
    source = (
        "def by_name(shape): return [g.provider for g in shape.groups]\n"
        "def by_type(job: RunNodeGroupSpec): return job.provider\n"
        "def of_all(shape): return [g.provider for g in shape.on_each_provider()]\n"
    )

    assert readers_in(source) == {"by_name", "by_type"}
