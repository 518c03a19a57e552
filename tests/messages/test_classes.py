"""Every value of `messages` and `decider`: its name, its fields and its JSON form.

The tests find the types by themselves, so that a new one is covered too.
"""

import importlib
import pkgutil
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from enum import Enum
from functools import cache
from types import NoneType, UnionType
from typing import Literal, NewType, Union, get_args, get_origin, get_type_hints

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec import Struct

import cluster_reconciler.decider
import cluster_reconciler.messages
from cluster_reconciler.decider import (
    RetryPolicy,
)
from cluster_reconciler.messages import (
    OperationId,
)

PACKAGES = (cluster_reconciler.messages, cluster_reconciler.decider)

# The fields that stand first, in this order: programs pass them by position and read them as JSON.
FIELDS = {
    "messages": {
        "ClusterShape": "run_id generation groups limits",
        "RunNodeGroupSpec": "run_id group_id role count provider shape boot swarm_join",
        "LogicalNodeSpec": "run_id logical_node_id group_id role provider shape boot swarm_join",
        "ProviderLimits": "in_flight",
        "DesiredNodeShape": "image disk_gb gpu_name min_gpu_ram_mb min_down_mbps min_up_mbps"
        " min_reliability require_verified provider_labels options",
        "BootSpec": "ssh_user verify_commands start_swactor_command stdout_sources"
        " stderr_sources env args mounts",
        "ProviderMount": "host_path container_path readonly",
        "SwarmJoinTemplate": "orch_swactor_addr join_token_ref",
        "SwarmJoinSpec": "orch_swactor_addr join_token_ref expected_logical_node_id",
        "OperationId": "attempt sequence",
        "LeaseFacts": "provider lease_id provider_contract_id offer_id destroy_handle"
        " provider_metadata",
        "DestroyHandle": "provider lease_id provider_contract_id",
        "SshEndpoint": "host port user auth_ref",
        "LocalEndpoint": "directory",
        "BootstrapFacts": "session_id last_stage last_stdout_seq last_stderr_seq last_observed_at",
        "SwactorFacts": "swactor_id joined_at handed_off_at",
        "NodeRecord": "logical_node_id run_id group_id role desired stage ready lease connection"
        " bootstrap swactor failed_reason failed_at destroyed_at",
        "CreateLease": "spec adopt_only",
        "LookupEndpoint": "lease",
        "StartBootstrap": "session adopt_only",
        "BootstrapConvergenceObserved": "session_id swactor_id",
        "CancelBootstrap": "session_id",
        "DestroyLease": "handle",
        "BootstrapSessionSpec": "run_id logical_node_id lease_id endpoint boot swarm_join",
        "PlannedEffect": "node operation command",
        "LeaseCreated": "lease endpoint",
        "LeaseAbsent": "conclusive",
        "EndpointLookup": "endpoint",
        "BootstrapStarted": "session_id",
        "BootstrapAbsent": "conclusive",
        "BootstrapConvergenceAccepted": "",
        "BootstrapCancelled": "",
        "LeaseDestroyed": "confirmed",
        "EffectError": "reason disposition retry_after",
        "ExecutorResult": "node operation outcome error",
        "OperationSucceeded": "operation outcome",
        "OperationFailed": "operation error",
        "BootstrapObserved": "session_id stage last_stdout_seq last_stderr_seq marker",
        "BootstrapFailed": "session_id reason",
        "SwactorJoined": "session_id swactor_id",
        "BootstrapClosed": "session_id",
        "NodeLost": "reason",
        "NodeMissing": "reason",
        "UpdateDesired": "shape",
        "NodeObserved": "node attempt observation",
        "Trigger": "",
        "RunPass": "",
        "DeadlineDue": "",
        "SafetyTick": "",
    },
    "decider": {
        "ClusterState": "observed_generation next_attempt_id nodes",
        "ManagedNode": "attempt intent record active_bootstrap pending next_operation_sequence"
        " retry",
        "PendingOperation": "id kind deadline",
        "RetryState": "consecutive_failures next_effect_at restart_at last_error"
        " ambiguous_operation",
        "RetryPolicy": "initial_delay max_delay jitter operation_timeout endpoint_probe_interval"
        " endpoint_timeout join_timeout cancel_timeout stable_after least_delay seed",
        "ReconcilePlan": "actions observed_generation requeue_at",
        "NodeDecision": "action requeue_at",
        "Insert": "attempt desired",
        "BeginDelete": "node expected_attempt",
        "MarkDestroyed": "node expected_attempt",
        "Restart": "node expected_attempt new_attempt desired",
        "Reap": "node expected_attempt",
        "Dispatch": "effect",
    },
}
OTHER_NAMES = {
    "messages": "RunId NodeGroupId RoleId LogicalNodeId ProviderKind ProviderLeaseId SwactorId"
    " NodeAttemptId BootstrapSessionId ShapeError ShapeRefused RunMismatch GenerationRegressed"
    " ContentChanged expand_node_group NodeStage BootstrapStage NodeIntent OperationKind"
    " Disposition Endpoint NodeManagerCommand OperationOutcome NodeObservation",
    "decider": "reconcile reconcile_node observe refusal is_converged ExpandedShape NodeAction",
}
MEMBERS = {
    "NodeStage": "NEW LEASE_REQUESTED LEASE_CREATED ENDPOINT_KNOWN BOOTSTRAP_RUNNING"
    " SWACTOR_JOINED HANDED_OFF DORMANT FAILED DESTROYED",
    "BootstrapStage": "CREATED SSH_CONNECTING SSH_READY STDOUT_STREAMING BOOT_CHECKING"
    " SWACTOR_STARTING WAITING_FOR_SWACTOR_JOIN CONVERGED CLOSED SSH_CONNECT_FAILED"
    " BOOT_CHECK_FAILED START_FAILED SWACTOR_JOIN_FAILED STREAM_ERROR CANCELLED COPYING",
    "NodeIntent": "ACTIVE DELETING",
    "Disposition": "DEFINITE AMBIGUOUS ATTEMPT_ENDING",
}


def _public_values():
    """Every name and value of the modules of both packages."""
    for package in PACKAGES:
        found = pkgutil.walk_packages(package.__path__, package.__name__ + ".")
        for name in (package.__name__, *(module.name for module in found)):
            yield from ((name, *item) for item in vars(importlib.import_module(name)).items())


def _is_struct(value):
    return isinstance(value, type) and issubclass(value, Struct)


def _hints(struct):
    hints = get_type_hints(struct)
    return {name: hints[name] for name in struct.__struct_fields__}


STRUCTS = sorted(
    {
        value
        for name, _, value in _public_values()
        if _is_struct(value) and value.__module__ == name
    },
    key=str,
)
UNIONS = {
    name: value
    for _, name, value in _public_values()
    if isinstance(value, UnionType) and all(map(_is_struct, get_args(value)))
}
# The functions in a row of the decision table cannot be written as JSON.
ON_THE_WIRE = [
    struct
    for struct in STRUCTS
    if not any("Callable" in str(hint) for hint in _hints(struct).values())
]


def _name(thing):
    return str(getattr(thing, "__name__", thing))


PLAIN = {
    bool: st.booleans(),
    int: st.integers(-(2**63), 2**64 - 1),  # what one JSON number carries exactly
    float: st.floats(allow_nan=False, allow_infinity=False),
    str: st.text(max_size=12),
    bytes: st.binary(max_size=12),
    NoneType: st.none(),
    msgspec.UnsetType: st.just(msgspec.UNSET),
    datetime: st.datetimes(timezones=st.just(UTC)),
    timedelta: st.timedeltas(timedelta(days=-3_650), timedelta(days=3_650)),
}
POSITIVE = st.timedeltas(timedelta(milliseconds=1), timedelta(days=3_650))
WITHIN_BOUNDS = {
    RetryPolicy: {
        "jitter": st.floats(0, 1),
        **{name: POSITIVE for name, hint in _hints(RetryPolicy).items() if hint is timedelta},
    }
}


@cache
def _values(hint):
    """Values of an annotation."""
    if hint in PLAIN:
        return PLAIN[hint]
    if isinstance(hint, NewType):
        return _values(hint.__supertype__)
    arguments = get_args(hint)
    if get_origin(hint) in {Union, UnionType}:
        return st.one_of([_values(argument) for argument in arguments])
    if get_origin(hint) is tuple and arguments[-1] is Ellipsis:
        return st.lists(_values(arguments[0]), max_size=2).map(tuple)
    if get_origin(hint) is tuple:
        return st.tuples(*map(_values, arguments))
    if get_origin(hint) is frozenset:
        return st.frozensets(_values(arguments[0]), max_size=2)
    if get_origin(hint) is Literal:
        return st.sampled_from(arguments)
    if get_origin(hint) is Sequence:
        return st.lists(_values(arguments[0]), max_size=2)
    if get_origin(hint) in {dict, Mapping}:
        return st.dictionaries(*map(_values, arguments), max_size=2)
    if issubclass(hint, Enum):
        return st.sampled_from(hint)
    assert issubclass(hint, Struct), f"teach this test to make values of {hint}"
    bounds = WITHIN_BOUNDS.get(hint, {})
    fields = {name: bounds.get(name, _values(field)) for name, field in _hints(hint).items()}
    return st.builds(hint, **fields)


@pytest.mark.parametrize("struct", STRUCTS, ids=_name)
def test_every_struct_is_frozen_documented_and_untracked_by_the_garbage_collector(struct):
    assert struct.__struct_config__.frozen, "a decision could change the state"
    assert not struct.__struct_config__.gc, "a large state would slow the garbage collector"
    assert struct.__doc__, "a public type has a docstring"


def test_the_structs_in_each_message_union_type_have_distinct_serialization_tags():
    messages = {"Endpoint", "NodeManagerCommand", "OperationOutcome", "NodeObservation"}
    assert messages | {"DriverMessage", "NodeAction"} <= set(UNIONS)

    for name, union in UNIONS.items():
        tags = [member.__struct_config__.tag for member in get_args(union)]
        assert None not in tags, name
        assert len(set(tags)) == len(tags), name


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", [*ON_THE_WIRE, *UNIONS.values()], ids=[*map(_name, ON_THE_WIRE), *UNIONS]
)
@settings(max_examples=5, suppress_health_check=list(HealthCheck))
@given(data=st.data())
def test_every_message_type_round_trips_through_json(kind, data):
    value = data.draw(_values(kind))

    back = msgspec.json.decode(msgspec.json.encode(value), type=kind)

    assert (type(back), back) == (type(value), value)


@pytest.mark.parametrize(
    ("package", "name", "fields"),
    [
        (package, name, fields)
        for package, structs in FIELDS.items()
        for name, fields in structs.items()
    ],
)
def test_struct_constructors_stay_compatible_with_earlier_releases(package, name, fields):
    struct = getattr(importlib.import_module(f"cluster_reconciler.{package}"), name)
    listed = tuple(fields.split())

    assert struct.__struct_fields__[: len(listed)] == listed
    optional = len(struct.__struct_defaults__)
    assert len(struct.__struct_fields__) - optional <= len(listed)


@pytest.mark.parametrize("package", PACKAGES, ids=_name)
def test_every_public_name_of_earlier_releases_is_still_exported(package):
    short = package.__name__.rpartition(".")[2]
    promised = {*FIELDS[short], *OTHER_NAMES[short].split()}
    assert promised - set(package.__all__) == set()
    assert [name for name in package.__all__ if not hasattr(package, name)] == []


@pytest.mark.parametrize("name", MEMBERS)
def test_enumerations_are_upper_case_in_code_and_snake_case_on_the_wire(name):
    enumeration = getattr(cluster_reconciler.messages, name)
    members = MEMBERS[name].split()
    assert [member.name for member in enumeration] == members
    assert [member.value for member in enumeration] == [member.lower() for member in members]


def test_operation_ids_are_ordered_and_encode_as_plain_json():
    early, late = OperationId(1, 9), OperationId(2, 0)
    assert early < late
    assert msgspec.json.encode(late) == b'{"attempt":2,"sequence":0}'


def test_a_host_program_can_make_a_json_schema_of_a_shape():
    schema = msgspec.json.schema(cluster_reconciler.messages.ClusterShape)

    assert "count" in schema["$defs"]["RunNodeGroupSpec"]["properties"]
