"""Clusters of a Python program: from a file, and reached by the command line."""

import pytest

from cluster_reconciler import (
    Cluster,
    ClusterClosed,
    ProcessProvider,
    RunLocked,
    ShapeFileError,
    list_runs,
    load_shape,
)
from tests.kits.baseline import Baseline
from tests.kits.runtime.cluster_kit import nodes, start, started
from tests.kits.waiting import DEADLINE_S, until


@pytest.mark.process
def test_the_from_file_method_loads_and_validates_a_shape_file_as_the_cli_does(user):
    user.write(more='provider = "own"\n[providers.own]\nkind = "process"\nstate_dir = "nodes"')
    with Cluster.from_file(user.folder / "cluster.toml") as cluster:
        node = cluster.wait_converged(DEADLINE_S).nodes[0]
        assert node.details["directory"].startswith(str(user.folder / "nodes"))
        assert list_runs() == ()
    user.commands(0)

    user.write(count=-1)
    with pytest.raises(ShapeFileError) as refused:
        Cluster.from_file("cluster.toml")
    assert str(refused.value) == user("validate", 2).strip()


@pytest.mark.process
def test_the_cli_can_see_a_python_programs_cluster_until_the_cluster_is_closed(user):
    baseline, shape = Baseline(), load_shape("cluster.toml").shape

    with Cluster.start(shape, providers=[ProcessProvider()], serve="mine"):
        assert "run mine: 2 of 2" in user("wait")
        assert "Python program" in user("ps") and "differs" not in user("status")
        until(lambda: user("logs mine w-0") == "up a\n")
        assert "no shape file" in user("apply -y", 2)
        with pytest.raises(RunLocked):
            start(shape=shape, provider=ProcessProvider(), serve="mine")

    assert (list_runs(), user.commands(0), user("logs w-0")) == ((), set(), "up a\n")
    baseline.wait_for_new_threads_to_end()


@pytest.mark.process
def test_nodes_keep_running_when_a_run_passes_from_the_cli_to_a_python_program_and_back(user):
    user.write(top='name = "job"\nunattended = "1h"')
    user("up -d")
    before = user.commands(2)
    with pytest.raises(RunLocked):
        Cluster.from_file("cluster.toml", serve=True)
    user.kill()
    with pytest.raises(RunLocked, match="serve=True"):
        Cluster.from_file("cluster.toml")

    cluster = Cluster.from_file("cluster.toml", serve=True)
    assert "no changes" in user("apply")
    cluster.close(drain=False)

    assert "2 kept" in user("up -d") and user.commands(2) == before


def test_the_cli_can_scale_and_shut_down_a_cluster_that_a_python_program_manages(user):
    with started(serve=True) as cluster:
        cluster.update_desired(nodes(2, generation=2))
        assert user.json("wait 7")["differences"] == []
        user("scale g=3")
        assert cluster.status().counts.ready == 3

        assert "nothing is left" in user("down")

        with pytest.raises(ClusterClosed):
            cluster.status()


def test_down_command_lists_the_machines_left_by_an_exited_python_program(user):
    cluster = started(serve="mine")
    user("wait")
    cluster.close(drain=False)

    assert "Python program of run mine has ended" in user("status", 1)
    assert "g-0 at provider memory" in user("down", 1)
    assert list_runs() == ()


def test_a_cluster_that_fails_to_start_from_python_leaves_no_stored_run(user):
    with pytest.raises(FileNotFoundError):
        start(serve=True, trace=user.folder / "no" / "trace")
    with pytest.raises(ValueError, match="serve"):
        start(serve="")
    with pytest.raises(TypeError, match="no argument providers"):
        Cluster.from_file("cluster.toml", providers=[])

    assert list_runs() == ()


@pytest.mark.process
def test_the_choice_of_the_leaving_node_survives_a_takeover_and_an_apply_of_the_count(user):
    top = 'name = "job"\nunattended = "1h"'
    user.write(top=top, count=3)
    user("up -d")
    before = user.commands(3)
    assert "leaves w=2" in user("scale w=1 --remove w-0", 2)

    user("scale w=2 --remove w-0")
    left = user.commands(2)
    user.kill()
    assert "2 kept" in user("up -d")
    user.write(top=top, count=2)
    user("apply -y")

    assert [node["node"] for node in user.json("status")["nodes"]] == ["w-1", "w-2"]
    assert user.commands(2) == left < before


@pytest.mark.process
def test_a_program_that_takes_over_keeps_the_nodes_that_its_predecessor_left(user):
    user.write(count=3)
    shape, store = load_shape("cluster.toml").shape, user.folder / "store.json"

    def program():
        return Cluster.start(
            shape, providers=[ProcessProvider(unattended=3600)], store=store, resume=True
        )

    first = program()
    first.wait_converged(DEADLINE_S)
    first.remove_nodes("w-0")
    before = {node.node: node.attempt for node in first.wait_converged(DEADLINE_S).nodes}
    first.close(drain=False)

    with program() as second:
        after = {node.node: node.attempt for node in second.wait_converged(DEADLINE_S).nodes}

    assert after == before and after.keys() == {"w-1", "w-2"}
