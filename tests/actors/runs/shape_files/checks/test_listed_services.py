"""A service's list of providers: what it becomes, what is refused, and what a plan says."""

from datetime import timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler import ClusterShape, Group
from cluster_reconciler.actors.runs.manager.changes.provider_lists import (
    over_parallel_warnings,
    task_placements,
)
from cluster_reconciler.actors.runs.manager.costs.needs import (
    count_new_machines,
    existing_nodes_in_state,
    machine_needs_of,
)
from cluster_reconciler.actors.runs.manager.python_shape import shape_file_text, to_shape_file_data
from cluster_reconciler.actors.runs.shape_files.comparison import (
    describe_node_changes,
    plan_shape_file_changes,
)
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.decider import expand_shape
from cluster_reconciler.messages import ListedProvider, ShapeError
from tests.kits.decider.listed_services import Workers, entry, workers

TABLES = """
[providers]
lab = { kind = "ssh", hosts = ["a", "b"] }
spot = { kind = "vast", image = "torch:1", gpu = "RTX4090", spot = true }
"""
THREE = """[
  { name = "process", parallel = 1 },
  "lab",
  { name = "spot", wait = "5m", parallel = 8, stay = "4h" },
]"""
LOCAL = '[{ name = "process", parallel = 4 }, "desk"]'
DESK = 'desk = { kind = "process" }'
CLIENT = '[groups.c]\ncommand = "ask"\nenv = { AT = "address:g-0" }'


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def loading(provider=THREE, keys="", *, top="budget = { per_hour = 6 }", more="", count=8):
    """Load a file that has `keys` on line 5, and `provider` from line 6 on."""
    service = f'[groups.g]\ncommand = "serve"\ncount = {count}\n{keys}\nprovider = {provider}'
    Path("shape.toml").write_text(f"{top}\n{service}\n{TABLES}{more}\n")
    return load("shape.toml")


def test_a_service_restarts_on_each_entry_as_it_would_there_alone():
    found = loading(keys='replace_after = "2m"\nmax_unavailable = 1')

    assert (found.faults, found.cautions) == ((), ())
    entries = found.loaded.shape.groups[0].providers
    restarts = [one.boot.lifecycle.restart_on for one in entries]
    assert restarts == ["new-machine", "new-machine", "same-machine"]
    assert [one.stay for one in entries] == [None, None, timedelta(hours=4)]


def test_a_paid_later_entry_without_stay_gets_a_notice():
    [notice] = loading(THREE.replace(', stay = "4h"', "")).cautions

    assert "nodes on spot keep their rented machines" in notice.text
    assert notice.line == 9
    assert "Notice" in type(notice).__name__


def test_a_single_node_with_a_stay_gets_advice_about_its_downtime():
    [advice] = loading(count=1).cautions

    assert "the service's only node stops" in advice.text
    assert (advice.line, type(advice).__name__) == (9, "Advice")


def test_adding_failover_keeps_the_nodes():
    edited = loading(THREE.replace("= 8", "= 8, failover = true"))

    assert (edited.faults, edited.cautions) == ((), ())
    assert {node.change for node in plan_shape_file_changes(loading(), edited).nodes} == {"kept"}


def test_a_count_beyond_all_limits_gets_a_notice():
    two = '[{ name = "process", parallel = 4 }, { name = "desk", parallel = 3 }]'

    [notice] = loading(two, more=DESK).cautions

    assert "allow only 7 of 8 nodes" in str(notice)


REFUSED = {
    "its machine cannot be reused": (5, {"keys": "reuse = true"}),
    "per_hour = 6": (9, {"top": ""}),
    "no earlier provider": (6, {"provider": '[{ name = "lab", stay = "1h" }]'}),
    "above 0": (9, {"provider": THREE.replace('"4h"', "0")}),
    "move parallel into the entry": (5, {"keys": "parallel = 2"}),
    "a gang cannot": (5, {"keys": "together = true", "provider": LOCAL, "more": DESK}),
    "give g one provider": (17, {"more": CLIENT}),
}


@pytest.mark.parametrize("words", REFUSED)
def test_a_mistake_is_reported_once_at_its_line(words):
    line, keys = REFUSED[words]

    [fault] = loading(**keys).faults

    assert words in str(fault)
    assert fault.line == line


def test_a_program_cannot_name_the_address_of_a_listed_node():
    listed = Group("g", command="serve", provider=["lab", "cloud"])
    client = Group("c", command="ask", env={"AT": "address:g-0"})

    with pytest.raises(ShapeError, match="give g one provider"):
        expand_shape(ClusterShape(groups=[listed, client]))


def test_a_spec_without_a_lifecycle_cannot_list_providers():
    plain = group("g", 1)
    listed = replace(plain, providers=(ListedProvider(plain.provider, plain.shape, plain.boot),))

    with pytest.raises(ShapeError, match="needs a lifecycle"):
        expand_shape(shape(listed))


def test_the_shape_of_a_program_keeps_its_stay():
    places = [{"name": "process", "parallel": 1}, {"name": "desk", "stay": "1h"}]
    listed = Group("g", command="serve", provider=places)
    keys = to_shape_file_data(
        ClusterShape(groups=[listed]), "mine", {"desk": {"kind": "process"}}, None
    )
    Path("mine.json").write_text(shape_file_text(keys, "", Path.cwd()))

    [loaded] = load("mine.json").loaded.shape.groups

    assert loaded.providers[1].stay == timedelta(hours=1)
    assert loaded.providers[1].boot.lifecycle == listed.providers[1].boot.lifecycle


def test_the_plan_says_that_a_first_list_replaces_the_nodes():
    lines = [*describe_node_changes(plan_shape_file_changes(loading('"process"'), loading()))]

    assert lines[0] == "~ g-0..g-7: replaced, 2 at a time"
    assert "spot (after 5m, 8 at a time, stay 4h)" in lines[1]
    assert lines[2:] == ["    a first list of providers replaces the nodes of this service once"]


def test_the_plan_keeps_the_nodes_after_an_edit_of_the_stay():
    report = plan_shape_file_changes(loading(), loading(THREE.replace("4h", "1h")))

    assert {node.change for node in report.nodes} == {"kept"}


def test_the_plan_replaces_only_the_nodes_of_a_removed_entry():
    world = Workers(workers(8, "lab", entry("spot", 8)), lab=6)
    world.run(60)
    without_spot = loading('[{ name = "process", parallel = 1 }, "lab"]')

    report = plan_shape_file_changes(
        loading(), without_spot, task_placements(world.cluster.state.nodes)
    )

    assert [node.node for node in report.nodes if node.change == "replaced"] == world.on("spot")
    assert [change.path for change in report.groups[0].changes] == ["provider"]
    assert "    only nodes that run on spot" in describe_node_changes(report)


def test_the_plan_says_how_many_nodes_a_lower_parallel_displaces():
    world = Workers(workers(3, "lab", entry("spot", 3)), lab=0)
    world.run(60)

    lines = over_parallel_warnings(
        shape(workers(3, "lab", entry("spot", 1))), world.cluster.state.nodes
    )

    assert [*lines] == ["! 2 nodes of g would leave spot at once, because of its parallel = 1"]


def test_the_quote_has_every_paid_entry_although_all_nodes_run_in_the_lab():
    world = Workers(workers(4, "lab", entry("spot", 3), entry("demand", 2)), lab=4)
    world.run(60)

    known = existing_nodes_in_state(world.cluster.state)
    needs = [*machine_needs_of(world.wanted.shape, {"spot", "demand"}, known)]

    assert [(need.name, need.machines) for need in needs] == [("g on spot", 3), ("g on demand", 2)]
    assert count_new_machines(needs) == 4
