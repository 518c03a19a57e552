"""Nodes that name other nodes: the shapes that are refused, single decisions, and their checks."""

import pytest
from msgspec.structs import replace

from cluster_reconciler import decider as d
from cluster_reconciler import messages as m
from cluster_reconciler.actors.testing import words
from cluster_reconciler.actors.testing.words import T0, shape
from cluster_reconciler.decider.limits import (
    ConcurrencyLimitKey,
    ConcurrencyLimitKind,
    concurrency_limit_of,
)
from tests.kits.decider.broken.addresses import (
    BROKEN_ADDRESSES,
    DESIRED,
    DOWN,
    LEASED,
    MOVED,
    NEW,
    READY,
    RUNNING,
    action,
    changed,
    group,
    state,
)


@pytest.mark.parametrize(
    ("groups", "said"),
    [
        ([group("w", S="x-0")], "env S asks for the address of x-0, but there is no group x"),
        ([group("s"), group("w", S="s-1")], "group s has only s-0;"),
        ([group("s", 3), group("w", S="s-01")], "group s has only s-0 to s-2"),
        ([group("s", 0), group("w", S="s-0")], "group s has count 0"),
        ([group("w", 2, A="w-0", B="w-1")], "node addresses: w-0 -> w-1 -> w-0;"),
        ([group(a, X=f"{b}-0") for a, b in ("ab", "bc", "cd", "dc")], ": c-0 -> d-0 -> c-0;"),
    ],
)
def test_address_references_to_unknown_nodes_or_in_cycles_are_refused(groups, said):
    with pytest.raises(m.ShapeError, match=said):
        shape(*groups).canonical()


def test_a_long_branching_chain_of_address_references_is_not_a_cycle():
    groups = [group(f"g{n}", A=f"g{n + 1}-0", B=f"g{n + 2}-0") for n in range(1500)]
    assert len(shape(*groups, group("g1500"), group("g1501")).expand()) == 1502


@pytest.mark.parametrize("text", [" 1 Main St", "Main St 1-3", "", "home", "//x-1", "s-0:http"])
def test_a_malformed_node_address_placeholder_in_an_env_variable_creates_no_dependency(text):
    assert d.expand_shape(shape(group("s"), group("w", S=text))).references == {}


def test_a_group_with_no_nodes_may_refer_to_a_node_address_in_another_empty_group():
    assert shape(group("s", 0), group("w", 0, S="s-0")).expand() == {}


@pytest.mark.parametrize(
    ("facts", "host"),
    [
        ({}, "127.0.0.1"),
        ({"lease": replace(words.lease(), provider_metadata={"address": "here"})}, "here"),
        ({"connection": m.SshEndpoint("gpu1", 2222, "me")}, "gpu1"),
        ({"connection": m.HostEndpoint("10.0.0.7")}, "10.0.0.7"),
    ],
)
def test_an_address_variable_is_set_to_the_host_of_the_referenced_node(facts, host):
    assert action(changed(READY, **facts), LEASED).effect.command.session.boot.env == {"S": host}


@pytest.mark.parametrize("node", [NEW, LEASED])
def test_a_node_that_needs_a_servers_address_waits_until_the_server_is_ready_and_up_to_date(node):
    old = changed(READY, desired=replace(READY.record.desired, boot=m.BootSpec(args=("old",))))
    assert action(DOWN, node) is action(old, node) is None
    assert action(READY, node) is not None


def test_a_nodes_machine_is_still_looked_up_while_its_dependency_is_down():
    retry = d.RetryState(ambiguous_operation=words.op(2, 1), ambiguous_since=T0)
    found = replace(NEW, retry=retry, next_operation_sequence=2)
    assert isinstance(action(DOWN, found).effect.command, m.CreateLease)
    assert isinstance(
        action(DOWN, changed(LEASED, connection=None)).effect.command, m.LookupEndpoint
    )


def test_a_cluster_is_not_converged_while_a_node_still_uses_the_old_address_of_a_moved_node():
    observed, incremental = state(MOVED, RUNNING), d.IncrementalReconciler()
    assert incremental.reconcile(observed, DESIRED, T0).actions == (action(MOVED, RUNNING),)
    assert not incremental.is_converged(observed, DESIRED)
    assert not d.is_converged(observed, DESIRED)
    d.check_converged(observed, DESIRED)


def test_the_concurrent_repair_limit_does_not_apply_to_a_lost_node_whose_dependency_is_also_down():
    lost = d.observe(RUNNING, m.NodeLost("gone"), T0, words.NO_JITTER)
    assert concurrency_limit_of(
        action(READY, lost), lost, lost.record.desired
    ) == ConcurrencyLimitKey(ConcurrencyLimitKind.REPAIRS, "w")
    assert concurrency_limit_of(action(DOWN, lost), lost, lost.record.desired) is None


@pytest.mark.parametrize(("said", "check"), BROKEN_ADDRESSES)
def test_invariant_checks_catch_plans_that_violate_address_dependencies_between_nodes(said, check):
    with pytest.raises(AssertionError, match=said):
        check()


def test_a_node_waiting_for_another_nodes_address_is_replaced_at_once_when_its_own_settings_change():
    old = changed(LEASED, desired=replace(NEW.record.desired, boot=group("w", S="gone-0").boot))
    assert action(DOWN, old) == d.BeginDelete("w-0", 2)


def test_moving_a_node_does_not_restart_a_dependent_node_that_was_never_given_its_address():
    node = replace(RUNNING, addresses=(("OTHER", "a"),))

    assert action(MOVED, node) is None


def test_reconnecting_to_a_node_due_for_restart_still_passes_its_dependencies_addresses():
    asked = d.expand_shape(replace(DESIRED.shape, restarts={"w-0": 2}))
    found = replace(LEASED, attach_until=d.END_OF_TIME)

    [start] = d.reconcile(state(READY, found), asked, T0).actions

    assert start.effect.command.session.addresses == (("S", "127.0.0.1"),)
