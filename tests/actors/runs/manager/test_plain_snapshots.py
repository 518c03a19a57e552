"""Which providers' plain services get a snapshot of `copy`, and when a program renews it."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler import Cluster, ClusterShape, Group, ProcessProvider
from cluster_reconciler.executors.kinds.plug_in_proxy import wrap_plug_in
from cluster_reconciler.executors.providers.memory import MemoryProvider
from tests.kits.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.process, pytest.mark.usefixtures("user")]


@pytest.mark.parametrize(
    ("make", "folder"), [(MemoryProvider, "."), (MemoryProvider, "none"), (ProcessProvider, "none")]
)
def test_a_provider_that_ignores_copy_runs_its_service_without_a_snapshot(make, folder):
    provider = make()
    group = Group("web", provider=provider.kind, command="exec sleep 300")
    group = replace(group, shape=replace(group.shape, options={"copy": folder}))

    with Cluster.start(ClusterShape(groups=[group]), providers=[provider]) as cluster:
        cluster.scale(web=2)
        Path("edit").touch()

        assert cluster.wait_converged(DEADLINE_S).counts.ready == 2
        assert (cluster.shape.code, cluster.edited_code()) == ({}, {})


def test_a_program_renews_the_code_by_changing_the_group_or_by_update_code(tmp_path):
    code, log = tmp_path / "code", tmp_path / "log"
    code.mkdir()

    def shape(word):
        command = f"echo {word}-$(cat version) >> {log}; exec sleep 300"
        return ClusterShape(groups=[Group("web", command=command, copy=code)])

    def after(version, change, starts):
        (code / "version").write_text(version)
        change()
        until(lambda: log.exists() and len(log.read_text().split()) == starts)
        return log.read_text().split()[-1]

    (code / "version").write_text("1")
    plug_in = wrap_plug_in(ProcessProvider(), "process", [])
    with Cluster.start(shape("a"), providers=[plug_in]) as cluster:
        assert after("1", cluster.wait_converged, 1) == "a-1"
        assert after("22", lambda: cluster.scale(web=2), 2) == "a-1"
        assert after("22", lambda: cluster.update_desired(shape("b")), 3) == "b-22"
        cluster.wait_converged(DEADLINE_S)
        assert after("333", cluster.update_code, 4) == "b-333"
