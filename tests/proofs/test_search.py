"""Small searches. `python -m tests.proofs.search` searches with every fault at every place."""

import os
import subprocess
import sys

import pytest

from cluster_reconciler.decider.state import is_lost
from tests.kits.searches import searched
from tests.proofs.planted import plant
from tests.proofs.search.__main__ import main
from tests.proofs.search.place import one_node, two_nodes
from tests.proofs.search.ways import from_ready

pytestmark = pytest.mark.usefixtures("quiet_log")


@pytest.mark.proof
def test_two_nodes_that_are_lost_together_are_repaired_one_after_the_other():
    # given two ready nodes of one group, of which one may be repaired at a time
    search, found = searched(from_ready(two_nodes(2, 2)), states_max=4_000)

    # then one of them has waited, and from there, too, all becomes well without faults
    waits = [
        place
        for _, place in search.samples
        if sorted(is_lost(node) + 2 * node.under_repair for _, node in place.nodes) == [1, 2]
    ]
    assert waits
    assert found.ways_home == found.states


@pytest.mark.slow
def test_a_state_space_search_stopped_at_its_limit_still_checks_that_each_visited_state_can_converge():
    _, found = searched(one_node(), states_max=300)

    assert found.left > 0
    assert found.ways_home == found.states


@pytest.mark.slow
def test_a_failed_state_space_search_prints_its_steps_and_a_command_that_replays_them(
    monkeypatch, capsys
):
    plant("provisioners forget lost creates", monkeypatch.setattr)

    assert main(["one", "--faults", "2"]) == 1
    first = capsys.readouterr().out.splitlines()
    assert first[-1].startswith("Again: python -m tests.proofs.search one --faults 2 --replay ")
    assert main(first[-1].split()[4:]) == 0
    assert capsys.readouterr().out.splitlines()[:8] == first[2:10]


@pytest.mark.slow
def test_an_incomplete_state_space_search_reports_which_limit_it_reached(capsys):
    assert main(["one", "--states", "200"]) == 0
    assert "NOT closed: --states was reached" in capsys.readouterr().out


@pytest.mark.process
def test_the_state_space_search_visits_the_same_states_whatever_the_python_hash_seed(repository):
    program = (
        "from tests.proofs.search.place import one_node; from tests.proofs.search.search import Search\n"
        "search = Search(one_node(1), states_max=5000); found = search.run()\n"
        "import hashlib; forms = hashlib.sha256(b'|'.join(search._index)).hexdigest()\n"
        "print(found.states, found.transitions, found.depth, forms, sum(search.friendly))"
    )
    told = {
        subprocess.run(
            [sys.executable, "-c", program],
            cwd=repository,
            env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": str(repository)},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in ("0", "1")
    }

    assert len(told) == 1, told
