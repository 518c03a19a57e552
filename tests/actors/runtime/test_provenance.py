"""Which folders the start of a gang's member gets."""

from datetime import UTC, datetime

import pytest

from cluster_reconciler.actors.runtime.provenance import Provenance
from cluster_reconciler.executors import origins
from cluster_reconciler.messages import Fetched, Saved
from tests.kits.decider.lives_kit import World, gang

pytestmark = pytest.mark.usefixtures("quiet_log")

NOW = datetime(2030, 1, 1, tzinfo=UTC)


def test_a_run_without_a_name_shares_a_copy_that_a_cut_fetch_has_followed(tmp_path):
    def describe(id_):
        run = world.cluster.desired.run_id
        return origins.Origin(ids=(id_,), run="", run_id=run, node="g-0", attempt=1, fetched_at=NOW)

    keys = {"outputs": ("ckpt",), "checkpoints": ("ckpt",), "restart_on": "new-machine"}
    world = World(gang(count=2, retries=0, **keys))
    (tree := tmp_path / "tree").mkdir()
    copy = str(tmp_path / "copy")
    with origins.placing(origins.Stamp(describe), str(tree), copy):
        tree.rename(copy)
    world.cluster.observe("g-0", 1, Saved(1, copy))
    cut = Fetched(1, origin="of the fetch", is_cut=True)
    world.provider.script.fetch("g-0").play(lambda *_: cut, 1)

    world.exit("g-0", code=1)

    provenance = Provenance(lambda: world.cluster.state, None, NOW)
    assert [*provenance._of_members(world.node("g-1"), [copy])] == [copy]
