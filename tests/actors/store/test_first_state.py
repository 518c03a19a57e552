"""Tests how a takeover treats a machine that only its provider knows of."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.store.file import RESERVED_IDS, Stored
from cluster_reconciler.actors.store.first_state import ProviderListing, build_takeover_state
from cluster_reconciler.actors.testing.words import shape
from cluster_reconciler.executors.provider import ListedLease
from cluster_reconciler.messages import AttemptIdentity, LeaseFacts


def test_an_unrecorded_machine_of_a_stopped_node_is_removed_with_the_settings_of_that_node():
    stopped = replace(shape(), stopped=("g-0",)).canonical()
    machine = ListedLease(AttemptIdentity(stopped.run_id, "g-0", 1), LeaseFacts("memory", "m-1"))

    first = build_takeover_state(
        Stored(stopped), {"memory": ProviderListing((machine,), None)}, stopped
    )

    assert first.found.removed == ("g-0",)
    assert [node.spec for node in first.inherited.nodes] == [stopped.expand()["g-0"]]


@pytest.mark.parametrize(
    ("next_in_file", "listed", "refused", "expected"),
    [
        pytest.param(None, [], False, 1, id="new run"),
        pytest.param(None, [], True, 1 + RESERVED_IDS, id="unusable file"),
        pytest.param(None, [4], False, 5 + RESERVED_IDS, id="lost file"),
        pytest.param(4, [4], False, 5 + RESERVED_IDS, id="outdated file"),
        pytest.param(5, [4], False, 5, id="current file"),
        pytest.param(9, [4], False, 9, id="file is ahead"),
    ],
)
def test_attempt_ids_are_skipped_only_if_the_state_file_may_not_know_them_all(
    next_in_file, listed, refused, expected
):
    wanted = shape()
    stored = Stored(wanted, next_in_file) if next_in_file else None
    machines = tuple(
        ListedLease(AttemptIdentity(wanted.run_id, "g-0", attempt), LeaseFacts("memory", "m-1"))
        for attempt in listed
    )

    first = build_takeover_state(
        stored, {"memory": ProviderListing(machines, None)}, wanted, refused=refused
    )

    assert first.first_attempt == expected
