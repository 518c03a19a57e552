"""Which copies of checkpoints a start gets, and which are removed."""

import errno
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.runtime.provenance import Provenance
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.operations.checked_provider import CallFailed
from cluster_reconciler.messages import Fetched, Fetching, FetchOutputs, LifeSpec, Saved
from cluster_reconciler.messages.lives import Copy
from tests.kits.decider.lives_kit import World, gang, job

pytestmark = pytest.mark.usefixtures("quiet_log")

NOW = datetime(2030, 1, 1, tzinfo=UTC)


def test_a_gang_scheduled_jobs_checkpoint_stays_usable_after_an_incomplete_fetch_of_outputs(
    tmp_path,
):
    def describe(id_):
        run = world.cluster.desired.run_id
        return origins.Origin(ids=(id_,), run="", run_id=run, node="g-0", attempt=1, fetched_at=NOW)

    keys = {"outputs": ("ckpt",), "checkpoints": ("ckpt",), "restart_on": "new-machine"}
    world = World(gang(count=2, retries=0, **keys))
    (tree := tmp_path / "tree").mkdir()
    copy = str(tmp_path / "copy")
    with origins.labelling_outputs(origins.OriginStamp(describe), str(tree), copy):
        tree.rename(copy)
    world.cluster.observe("g-0", 1, Saved(1, copy))
    cut = Fetched(1, origin="of the fetch", is_cut=True)
    world.provider.script.fetch("g-0").play(lambda *_: cut, 1)

    world.exit("g-0", code=1)

    provenance = Provenance(DriverView(world.cluster._driver), None, NOW)
    assert [*provenance._locate_gang_checkpoints(world.node("g-1"), [copy])] == [copy]


@pytest.fixture
def saved(tmp_path):
    """A node, its provenance, and three copies of which it has reported the last."""
    world = World(job(outputs=("ckpt",), checkpoints=("ckpt",), outputs_to=str(tmp_path)))
    provenance = Provenance(DriverView(world.cluster._driver), None, NOW)
    provenance._secrets["g-0"] = frozenset
    copies = [tmp_path / f"checkpoints/g-0/20300101-00000{n}-{'a' * 12}" for n in range(3)]
    for copy in copies:
        copy.mkdir(parents=True)
        provenance.origin_stamp_for(world.node("g-0")).label_folder(str(copy))
    world.cluster.observe("g-0", 1, Saved(1, str(copies[-1])))
    world.settle()
    return world.node("g-0"), provenance, copies


@pytest.mark.parametrize("removed", [1, 3])
def test_a_job_resumes_from_the_previous_checkpoint_if_the_newest_was_deleted(saved, removed):
    node, provenance, copies = saved
    for copy in copies[-removed:]:
        copy.rmdir()

    given = provenance._with_located_folders(node, node.life, LifeSpec(2, resumes=str(copies[-1])))

    assert given.resumes == (str(copies[1]) if removed == 1 else "")


def test_pruning_keeps_only_the_newest_checkpoint_of_an_earlier_run(
    saved,
):
    node, provenance, copies = saved

    provenance._set_aside_old_checkpoints(node)
    provenance.prune_checkpoints(node)

    assert [one.name for one in copies[0].parent.glob("[2e]*")] == [f"earlier-{copies[-1].name}"]


@pytest.mark.parametrize(("code", "left"), [(errno.ENOSPC, 2), (errno.ECONNRESET, 3)])
def test_old_checkpoints_are_deleted_when_the_disk_is_full_unless_the_user_has_renamed_them(
    saved, code, left
):
    node, provenance, copies = saved
    best = copies[0].rename(copies[0].with_name("best"))

    provenance.drop_checkpoints_if_disk_full(node, OSError(code, ""), str(copies[-1]))

    assert best.exists() and copies[-1].exists() and len([*best.parent.glob("[2b]*")]) == left


def test_a_copy_that_was_put_back_is_removed_only_as_the_last_way_to_make_room(saved):
    node, provenance, copies = saved
    put_back = Copy(str(copies[0]), was_put_back=True)
    node = replace(node, life=replace(node.life, copies=(put_back,)))

    for left in [True, False, True], [False, False, True]:
        provenance.drop_checkpoints_if_disk_full(node, OSError(errno.ENOSPC, ""), str(copies[-1]))

        assert [copy.exists() for copy in copies] == left


def test_a_start_from_scratch_keeps_the_last_copy_of_each_earlier_machine(saved):
    node, provenance, copies = saved
    for copy in map(str, copies[1:]):
        origins.write(copy, replace(origins.read(copy), attempt=2))

    provenance._set_aside_old_checkpoints(node)

    left = sorted(path.name for path in copies[0].parent.glob("[2e]*"))
    assert left == [f"earlier-{copy.name}" for copy in copies[::2]]


@pytest.mark.parametrize("code", [0, 1])
def test_the_fetch_after_a_success_or_a_failure_takes_a_digest(tmp_path, code):
    world = World(job(outputs=("out",), outputs_to=str(tmp_path), retries=0))
    world.exit("g-0", code=code)
    node = world.node("g-0")
    provisioner = Mock(secrets=frozenset())
    provisioner.identity = world.identity("g-0")
    provisioner.carry_out.return_value = Fetching(0, 0)
    provenance = Provenance(DriverView(world.cluster._driver), None, NOW)

    provenance.run_operation(provisioner, FetchOutputs(Mock(), ("out",), str(tmp_path / "g-0")))

    assert provenance._stamps[node.attempt].needs_digest


@pytest.mark.parametrize(("file", "advice"), [("here", "put them back"), ("gone", "up --resume")])
def test_a_missing_input_advises_a_resume_if_the_shape_file_is_gone_too(
    saved, tmp_path, file, advice
):
    node, provenance, _ = saved
    (tmp_path / "here").touch()
    provenance._file = str(tmp_path / file)
    provenance._locate_outputs = lambda *_: None
    life = replace(node.life, began_at=NOW)

    with pytest.raises(CallFailed) as failure:
        provenance._with_located_folders(node, life, LifeSpec(1, inputs=(str(tmp_path / "a-0"),)))

    assert advice in str(failure.value)
