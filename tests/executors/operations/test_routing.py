"""Which provider an effect goes to, and which effects and providers are refused."""

from datetime import timedelta

import pytest

from cluster_reconciler.executors import MemoryProvider, SubmissionRefused
from cluster_reconciler.executors.operations.routing import Routes, check_effect, route_to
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
        Routes([provider(kind) for kind in kinds]).of(effect(1, command))
    return refused.value.reason


@pytest.mark.parametrize("command", [CANCEL, HAND_OVER, START])
def test_a_command_naming_no_provider_is_routed_to_the_only_provider(command):
    only = provider("only")
    assert Routes([only]).of(effect(1, command)).provider is only


@pytest.mark.parametrize("command", [CREATE, LOOK_UP, DESTROY])
def test_a_command_is_routed_to_the_named_provider(command):
    named = provider("memory")
    route = Routes([provider("other"), named]).of(effect(1, command))
    assert (route.provider, route.kind, route.settle_time) == (named, "memory", timedelta(0))


@pytest.mark.parametrize("kinds", [(), ("memory", "other"), ("a", "b", "c")])
def test_a_command_naming_no_provider_is_refused_with_zero_or_several_providers(kinds):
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
def test_a_command_for_another_run_is_refused_with_both_run_ids(made):
    check_effect(made, RUN)
    with pytest.raises(SubmissionRefused) as refused:
        check_effect(made, 8)
    assert refused.value.reason == (
        "op(1,1): its command is for node g-0 of run 7, it was submitted for node g-0 of run 8"
    )


def test_submitting_a_value_other_than_a_planned_effect_fails_and_names_its_type():
    with pytest.raises(SubmissionRefused, match=r"^expected a PlannedEffect, found a str$"):
        check_effect("create", RUN)


def test_routes_reject_two_providers_with_the_same_name():
    with pytest.raises(ValueError, match="two providers are called 'memory'"):
        Routes([provider(), provider()])


WRONG = {"kind": ("", None, 7), "settle_time": (timedelta(microseconds=-1), 3, None)}


@pytest.mark.parametrize(("name", "value"), [(n, v) for n, wrong in WRONG.items() for v in wrong])
def test_a_provider_without_a_usable_kind_or_settle_time_is_refused(name, value):
    with pytest.raises(ValueError, match=f": its {name} must be a") as refused:
        route_to(provider(**{name: value}))
    assert str(refused.value).endswith(f", found {value!r}")


def test_the_routing_entry_of_a_provider_is_immutable():
    with pytest.raises(AttributeError, match="immutable"):
        route_to(provider()).settle_time = timedelta(1)
