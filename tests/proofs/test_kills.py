"""Short forms of the proofs with a killed reconciler, and planted faults that they must find."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.store import first_state, writer
from cluster_reconciler.executors.operations.provisioner import Provisioner
from tests.kits.searches import searched
from tests.proofs.search.place import one_node
from tests.proofs.search.search import Broken
from tests.proofs.simulation.kills import with_kills
from tests.proofs.simulation.running import Mode, run
from tests.proofs.simulation.schedule import draw

pytestmark = pytest.mark.usefixtures("quiet_log")
ONE_KILL = replace(one_node(faults=1), kills=1)


def without(**facts):
    """Return the arguments of `setattr` that make a takeover forget these facts of each node."""
    real = first_state.InheritedNode

    def forgetful(*values, **keywords):
        return replace(real(*values, **keywords), **facts)

    return first_state, "InheritedNode", forgetful


FAULTS = {
    "executors create without a look": (Provisioner, "inherit", lambda _self, _lease: None),
    "no digest fits": (first_state, "_matches_spec", lambda _machine, _spec: False),
    "nothing waits for the file": (writer, "needs_saved_state", lambda _effect: False),
    "readiness is forgotten": without(attach_time=None),
    "addresses are forgotten": without(addresses=()),
    "a second machine takes the slot": (
        first_state,
        "duplicate_machine_node_id",
        lambda node, _attempt: node,
    ),
}


def first_failure(seeds, mode):
    failures = (run(with_kills(draw(seed)), mode).failure for seed in seeds)
    return next(filter(None, failures), None)


@pytest.mark.slow
def test_simulated_clusters_converge_despite_reconciler_kills():
    assert first_failure(range(4, 8), Mode.LIVENESS) is None


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1177206205, 1177206235, 3614114994])
def test_after_a_reconciler_restart_no_node_starts_before_the_peer_addresses_it_needs_are_known(
    seed,
):
    assert first_failure([seed], Mode.SAFETY) is None


@pytest.mark.slow
@pytest.mark.parametrize("fault", list(FAULTS)[:2])
def test_the_state_space_search_detects_a_bug_injected_into_reconciler_takeover(monkeypatch, fault):
    monkeypatch.setattr(*FAULTS[fault])

    with pytest.raises(Broken, match=r"two machines|nobody knows of|ready and alive"):
        searched(ONE_KILL)


@pytest.mark.proof
@pytest.mark.parametrize("fault", FAULTS)
def test_the_simulation_detects_a_bug_injected_into_how_a_new_reconciler_takes_over_a_run(
    monkeypatch, fault
):
    monkeypatch.setattr(*FAULTS[fault])

    assert first_failure(range(400), Mode.SAFETY).kind in ("InvariantBroken", "AssertionError")
