"""Lists the code that reads a group's `provider`, which is only the first one of a list.

A group is recognised by its variable's name or its parameter's type.
"""

import ast
import re

import pytest

pytestmark = pytest.mark.search

PARTS = "actors", "decider", "executors", "messages"
NAME_OF_GROUP = re.compile(r"g|(.*[._])?(group|groups\[.*\])")
ADVICE = """a job may list providers, and `group.provider`, `.shape` and `.boot` are only the first's.
Loop over `on_each_provider()`, or use `provider_names`, `shape.group_on(group, name)` or the spec of
the task's attempt.  Call a group that has been reduced to one provider `alone`.  If the first
provider is really meant, add the function to READERS"""

CHECKS = "actors/shapes/checks"
"""The loader runs these once for each entry, on tables that have one provider."""
READERS = {
    # The group is a report or a record, which has its own field for a list.
    "actors/cli/preflight:_group_lines",
    "actors/cli/preflight:_offers_lines",
    "actors/cli/running/tables:_providers",
    "actors/control/run_dir/intake:_start_of",
    "actors/control/run_dir/recorded:_group_view",
    "actors/control/run_dir/recorded:_status",
    "actors/records/groups:recorded_providers",
    # A run with a list is refused before this, or takes another branch.
    "actors/service/changes/live_settings:_pass_options",
    "actors/service/costs/needs:needs_of",
    "actors/service/leaving_answer:_other_host",
    "actors/service/passes:_define",
    "actors/service/passes:_poll_interval",
    "actors/service/python_shape:_group_keys",
    "actors/shapes/shape_file:_with_passes",
    "decider/lives/pins:_why_not",
    # The first provider is meant, and the others are handled beside it.
    "actors/records/groups:group_record",
    "actors/records/judge:sources_by_group",
    "actors/service/changes/no_restart:reverted",
    "actors/service/status_view:_group_views",
    "actors/shapes/comparison:_changes_with_list",
    "actors/shapes/former_settings:with_former",
    "actors/shapes/shape_file:_elsewhere",
    "messages/former_providers:entries_of",
    "messages/provider_lists:_of_entries",
    "messages/shape:node_of",
    "messages/shape:specs_of",
    # The group has been reduced to one provider already.
    "actors/checks/conformance:_node_like",
    "actors/checks/conformance:prepare",
    "actors/prices/estimates:prices_of",
    "actors/prices/offers:_ask",
    "actors/prices/offers:_row",
    "actors/prices/offers:offers_for",
    "actors/resume/image_tags:_look_up",
    "actors/resume/image_tags:present_tags",
    "actors/runtime/internals:providers_that_avoid",
    "actors/service/costs/quotes:_ask_for_credits",
    "actors/service/costs/quotes:_left_alone",
    "actors/service/costs/quotes:_low_credit",
    "actors/service/costs/quotes:alone",
    "actors/shapes/comparison:_effect_on",
    "executors/kinds/ssh:_check_words",
    "executors/providers/slurm/machines:_groups",
    "executors/providers/ssh/placement:_needed_by_others",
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
