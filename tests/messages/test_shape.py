"""What a shape means, and which shapes are refused."""

import json
import math
import tomllib
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from uuid import UUID

import msgspec
import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from cluster_reconciler import messages as m
from cluster_reconciler.decider import expand_shape, reconcile
from tests.kits.decider.decider_words import T0, group, shape, state_of


def test_a_group_expands_to_nodes_that_inherit_all_its_settings():
    wanted = replace(
        group("web", 2, provider="cloud", command="serve"),
        shape=m.DesiredNodeShape(image="debian"),
        swarm_join=m.SwarmJoinTemplate("10.0.0.1:7000", "env:TOKEN"),
    )

    nodes = shape(wanted).expand()

    assert list(nodes) == ["web-0", "web-1"]
    found = nodes["web-1"]
    assert (found.run_id, found.group_id, found.role) == (7, "web", "worker")
    assert (found.provider, found.shape, found.boot) == ("cloud", wanted.shape, wanted.boot)
    assert found.swarm_join == m.SwarmJoinSpec("10.0.0.1:7000", "env:TOKEN", "web-1")


MOUNTS = m.ProviderMount("/a", "/data"), m.ProviderMount("/b", "/cache", readonly=True)


@pytest.mark.parametrize(
    ("before", "after", "is_same"),
    [
        ({"mounts": MOUNTS}, {"mounts": MOUNTS[::-1]}, True),
        ({"stdout_sources": ("a", "b", "a")}, {"stdout_sources": ("a", "a", "b")}, True),
        ({"stderr_sources": ("a", "b")}, {"stderr_sources": ("b", "a")}, True),
        ({"mounts": MOUNTS}, {"mounts": MOUNTS[:1]}, False),
        ({"stdout_sources": ("a", "b", "a")}, {"stdout_sources": ("a", "b", "b")}, False),
        ({"stdout_sources": ("a",)}, {"stderr_sources": ("a",)}, False),
        ({"args": ("a", "b")}, {"args": ("b", "a")}, False),
        ({"verify_commands": ("a", "b")}, {"verify_commands": ("b", "a")}, False),
        ({"mounts": MOUNTS}, {"mounts": [*MOUNTS]}, False),
    ],
)
def test_comparing_group_specs_ignores_the_order_of_mounts_and_log_files(before, after, is_same):
    specs = [
        shape(replace(group(), boot=m.BootSpec(**boot)), generation=generation).groups[0]
        for generation, boot in enumerate((before, after), start=1)
    ]
    assert (specs[0] == specs[1], specs[0] != specs[1]) == (is_same, not is_same)


def test_a_nodes_startup_settings_do_not_compare_equal_to_a_tuple():
    assert m.BootSpec() != ()


def test_scaling_down_drops_the_highest_indices():
    before, after = (shape(group(count=count)).expand() for count in (4, 2))

    assert before.keys() - after.keys() == {"g-2", "g-3"}
    assert m.expand_node_group(group(count=0)) == ()


@given(st.lists(st.text("a-01", min_size=1, max_size=4), unique=True, max_size=6))
def test_the_nodes_of_two_groups_never_share_an_id(names):
    # also when the names look like node ids: `a`, `a-1`, `a-1-0`
    nodes = shape(*(group(name, 3) for name in names)).expand()

    assert len(nodes) == 3 * len(names)


@pytest.mark.parametrize(
    ("broken", "says"),
    [
        (shape(group(), group(count=0)), "group id 'g' is used twice"),
        (
            shape(group("a"), replace(group("b"), run_id=8)),
            "group 'b' belongs to run 8, but its shape belongs to run 7",
        ),
        (
            shape(group("a"), replace(group("b"), run_id=0)),
            "group 'b' belongs to run 0, but its shape belongs to run 7",
        ),
        (shape(group("")), "empty group_id"),
        (shape(group(count=-1)), "count must be at least 0, found -1"),
        (shape(group(provider="")), "provider must not be empty"),
        (shape(group(), generation=-2), "generation must be at least 0, found -2"),
        (shape(group(), limits={"memory": 0}), "in_flight must be at least 1, found 0"),
        (shape(replace(group(), repair_share=1.1)), "repair_share must be from 0 to 1, found 1.1"),
        (shape(replace(group(), repair_share=math.nan)), "must be from 0 to 1, found nan"),
        (shape(group("a", m.NODES_MAX), group("b")), f"exceeds the limit of {m.NODES_MAX}"),
    ],
)
def test_an_invalid_cluster_definition_raises_an_error_when_it_is_expanded_or_reconciled(
    broken, says
):
    for refuse in (broken.expand, lambda: reconcile(state_of(), broken, T0)):
        with pytest.raises(m.ShapeError, match=says):
            refuse()


def wanting(**wants):
    """A shape whose machine has these values, of whatever type."""
    return shape(replace(group(), shape=replace(m.DesiredNodeShape(), **wants)))


ENDLESS = []
ENDLESS.append(ENDLESS)


@pytest.mark.parametrize(
    ("field", "values", "says"),
    [
        (
            "image",
            [
                5,
                None,
                b"debian",
                bytearray(b"debian"),
                memoryview(b"debian"),
                ["debian"],
                object,
                datetime(2026, 1, 1, tzinfo=UTC),
                timedelta(days=1),
                Decimal("1.5"),
                UUID(int=3),
            ],
            r"wrong type.*groups\[0\]\.shape\.image",
        ),
        ("image", ["\ud800"], "invalid Unicode text"),  # it would break every trace
        ("disk_gb", [True, 1.5, "5", None], r"wrong type.*groups\[0\]\.shape\.disk_gb"),
        (
            "provider_labels",
            [{1: "a"}, {"a": 1}, {b"a": "x"}, None, [("a", "b")]],
            "wrong type.*provider_labels",
        ),
        # these would never equal themselves, or never be met: the node would be replaced for ever
        *(
            (rate, [math.nan, math.inf, -math.inf], f"group 'g': {rate} must be a finite number")
            for rate in ("min_down_mbps", "min_up_mbps", "min_reliability")
        ),
    ],
)
def test_a_cluster_definition_is_rejected_if_a_field_has_a_value_of_the_wrong_type(
    field, values, says
):
    for value in values:
        with pytest.raises(m.ShapeError, match=says):
            wanting(**{field: value}).expand()


@pytest.mark.parametrize("commands", ["true", {"true"}, frozenset({"true"}), 3], ids=repr)
def test_the_verify_commands_setting_rejects_unordered_collections_such_as_sets(commands):
    # the order of a set differs from one process to the next
    boot = replace(m.BootSpec(), verify_commands=commands)

    with pytest.raises(m.ShapeError, match="wrong type"):
        shape(replace(group(), boot=boot)).expand()


@pytest.mark.parametrize("groups", [None, 5, ([],), ENDLESS], ids=["None", "5", "list", "endless"])
def test_a_cluster_definition_rejects_groups_of_the_wrong_type(groups):
    with pytest.raises(m.ShapeError, match="wrong type"):
        replace(shape(), groups=groups).expand()


def test_a_validated_cluster_definition_is_unaffected_by_later_changes_to_the_callers_lists_and_dicts():
    labels, env, commands = {"zone": "a"}, {"A": "1"}, ["true"]
    groups = [group("extra")]
    boot = replace(m.BootSpec(env=env), verify_commands=commands)
    mine = replace(group(), boot=boot, shape=m.DesiredNodeShape(provider_labels=labels))
    offered = replace(shape(), groups=groups)
    groups.append(mine)
    accepted = expand_shape(offered)
    before = msgspec.json.encode((accepted.shape, accepted.nodes))

    labels["zone"] = "b"
    env.clear()
    commands.append("false")
    groups.clear()
    offered.limits["memory"] = None

    assert msgspec.json.encode((accepted.shape, accepted.nodes)) == before
    assert accepted.nodes["g-0"].shape.provider_labels == {"zone": "a"}


def test_rebuilding_node_specs_after_a_config_change_reuses_the_objects_of_unchanged_nodes():
    first = expand_shape(shape(group("a", 2), group("b", 2), limits={"memory": 1}))

    changed = shape(group("a", 2), group("b", 2, command="x"), group("c"), generation=2)
    second = expand_shape(changed, first)

    same = {node for node, spec in second.nodes.items() if spec is first.nodes.get(node)}
    assert same == {"a-0", "a-1"}
    assert {n for n, spec in first.nodes.items() if second.nodes[n] != spec} == {"b-0", "b-1"}


RICH = m.RunNodeGroupSpec(
    7,
    "g",
    group().role,
    2,
    "memory",
    m.DesiredNodeShape(
        image="debian",
        disk_gb=20,
        min_up_mbps=5.0,
        min_reliability=0.99,
        provider_labels={"b": "2", "a": "1"},
    ),
    m.BootSpec(
        verify_commands=("test -w .",),
        env={"KEY": "env:KEY"},
        args=("--x", ""),
        mounts=(m.ProviderMount("/a", "/b", True),),
    ),
    m.SwarmJoinTemplate("host:1"),
)


def through_json(value):
    return json.loads(json.dumps(value, sort_keys=True))


def through_yaml(value):
    return yaml.safe_load(yaml.safe_dump(value))


def through_toml(value):
    return tomllib.loads(f"shape = {toml(value)}")["shape"]


def toml(value):
    """An inline value.  TOML cannot write None, so it is left out."""
    if isinstance(value, dict):
        known = {key: item for key, item in value.items() if item is not None}
        return "{" + ", ".join(f"{json.dumps(k)} = {toml(v)}" for k, v in known.items()) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(toml(item) for item in value) + "]"
    return json.dumps(value)


@pytest.mark.parametrize("through", [through_json, through_yaml, through_toml])
def test_a_cluster_definition_round_trips_through_json_yaml_and_toml(through):
    built = shape(RICH)

    read = msgspec.convert(through(msgspec.to_builtins(built)), m.ClusterShape)

    assert read.expand() == built.expand()


def test_a_node_spec_serializes_identically_whether_its_bandwidth_is_given_as_an_int_or_a_float():
    whole, fraction = wanting(min_up_mbps=5), wanting(min_up_mbps=5.0)

    assert msgspec.json.encode(whole.expand()) == msgspec.json.encode(fraction.expand())
