"""Which provider an effect goes to, and which effects and providers are refused."""

from datetime import timedelta

import pytest

from cluster_reconciler.executors import MemoryProvider, SubmissionRefused
from cluster_reconciler.executors.operations.routing import Routes, check_effect_target, route_to
from tests.kits.executors_kit import (
    CANCEL,
    CREATE,
    DESTROY,
    HAND_OVER,
    LOOK_UP,
    RUN,
    START,
    create,
    effect,
)


def provider(kind="memory", settle_time=timedelta(0)):
    """A provider with any kind and settle time, also wrong ones."""
    made = MemoryProvider()
    said = {"kind": property(lambda _: kind), "settle_time": property(lambda _: settle_time)}
    made.__class__ = type("MemoryProvider", (MemoryProvider,), said)
    return made


def refusal(command, *kinds):
    with pytest.raises(SubmissionRefused) as refused:
        Routes([provider(kind) for kind in kinds]).route_for(effect(1, command))
    return refused.value.reason


@pytest.mark.parametrize("command", [CANCEL, HAND_OVER, START])
def test_an_operation_that_names_no_provider_is_routed_to_the_only_provider(command):
    only = provider("only")
    assert Routes([only]).route_for(effect(1, command)).provider is only


@pytest.mark.parametrize("command", [CREATE, LOOK_UP, DESTROY])
def test_an_operation_is_routed_to_the_provider_that_it_names(command):
    named = provider("memory")
    route = Routes([provider("other"), named]).route_for(effect(1, command))
    assert (route.provider, route.kind, route.settle_time) == (named, "memory", timedelta(0))


@pytest.mark.parametrize("kinds", [(), ("memory", "other"), ("a", "b", "c")])
def test_an_operation_that_names_no_provider_is_refused_unless_exactly_one_provider_exists(kinds):
    assert refusal(CANCEL, *kinds) == (
        "op(1,1) of g-0: cancel_bootstrap names no provider, and no operation of its attempt has "
        "come before"
    )


@pytest.mark.parametrize(
    ("kinds", "known"), [((), "none"), (("zebra",), "'zebra'"), (("z", "a"), "'a', 'z'")]
)
def test_routing_to_an_unknown_provider_fails_and_lists_the_known_providers(kinds, known):
    told = "op(1,1) of g-0: provider 'memory' is not known here; known: "
    assert refusal(CREATE, *kinds) == told + known


@pytest.mark.parametrize("made", [create(1), effect(1, START)])
def test_an_operation_meant_for_another_run_is_refused_with_an_error_that_names_both_runs(made):
    check_effect_target(made, RUN)
    with pytest.raises(SubmissionRefused) as refused:
        check_effect_target(made, 8)
    assert refused.value.reason == (
        "op(1,1): the operation's command is for node g-0 of run 7, but it was submitted for node g-0 of run 8"
    )


def test_an_executor_refuses_a_value_that_is_not_an_operation_and_names_the_values_type():
    with pytest.raises(
        SubmissionRefused,
        match=r"^cannot submit this object as an operation: expected a PlannedEffect, found a str$",
    ):
        check_effect_target("create", RUN)


def test_the_provider_routing_table_rejects_two_providers_with_the_same_name():
    with pytest.raises(ValueError, match="two provider objects have the `kind` attribute 'memory'"):
        Routes([provider(), provider()])


WRONG = {"kind": ("", None, 7), "settle_time": (timedelta(microseconds=-1), 3, None)}


@pytest.mark.parametrize(("name", "value"), [(n, v) for n, wrong in WRONG.items() for v in wrong])
def test_a_provider_with_an_invalid_attribute_is_refused_with_the_attributes_name_and_value(
    name, value
):
    with pytest.raises(ValueError, match=f": its {name} must be a") as refused:
        route_to(provider(**{name: value}))
    assert str(refused.value).endswith(f", found {value!r}")


def test_an_entry_in_the_table_that_routes_calls_to_providers_cannot_be_modified():
    with pytest.raises(AttributeError, match="immutable"):
        route_to(provider()).settle_time = timedelta(1)
