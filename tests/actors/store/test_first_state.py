"""Tests how a takeover treats a machine that only its provider knows of."""

from msgspec.structs import replace

from cluster_reconciler.actors.store.file import Stored
from cluster_reconciler.actors.store.first_state import Listing, first_state
from cluster_reconciler.actors.testing.words import shape
from cluster_reconciler.executors.provider import ListedLease
from cluster_reconciler.messages import AttemptIdentity, LeaseFacts


def test_an_unrecorded_machine_of_a_stopped_node_is_removed_with_the_settings_of_that_node():
    stopped = replace(shape(), stopped=("g-0",)).canonical()
    machine = ListedLease(AttemptIdentity(stopped.run_id, "g-0", 1), LeaseFacts("memory", "m-1"))

    first = first_state(Stored(stopped), {"memory": Listing((machine,), None)}, stopped)

    assert first.found.removed == ("g-0",)
    assert [node.spec for node in first.inherited.nodes] == [stopped.expand()["g-0"]]
