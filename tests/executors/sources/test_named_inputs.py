"""Inputs in the tree that a node gets."""

import pytest

from cluster_reconciler.executors.node.trees.delivery import INPUTS, deliver
from cluster_reconciler.executors.node.trees.listing import pack_entries, unpack_entries
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.process.working_folder import (
    ProcessOptions,
    WorkingFolder,
)
from cluster_reconciler.executors.sources.code import inputs_tree
from cluster_reconciler.executors.sources.named_inputs import link_inputs
from cluster_reconciler.messages import BootSpec, BootstrapSessionSpec, Lifecycle, LifeSpec
from cluster_reconciler.messages.matrix import MatrixFiles


def prepare_local(lease, life):
    session = BootstrapSessionSpec(1, "w-0", "lease", None, BootSpec(), None, life=life)
    WorkingFolder(lease, ProcessOptions()).copy_code_and_inputs(session)


def prepare_remote(lease, life):
    tree = inputs_tree(life)
    assert unpack_entries(pack_entries(tree.entries)) == tree.entries
    deliver(tree, str(lease), f"{lease}/work", "all", INPUTS)


@pytest.mark.parametrize("prepare", [prepare_local, prepare_remote])
def test_restoring_a_checkpoint_does_not_overwrite_input_files_that_have_the_same_path(
    tmp_path, prepare
):
    for name in ("set/rows", "resumes/a/data/rows", "resumes/a/step", "resumes/b"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(name)
    (tmp_path / "link").symlink_to("set")
    inputs = {"a/data": f"{tmp_path}/link", "b/c/rows": f"{tmp_path}/set/rows"}
    life, work = LifeSpec(1, resumes=f"{tmp_path}/resumes", named_inputs=inputs), tmp_path / "work"

    prepare(tmp_path, life)

    assert (work / "a/data").is_symlink() == (prepare is prepare_local)
    assert (work / "a/step").exists()
    for path in (work / "a/data/rows", work / "b/c/rows", tmp_path / "set/rows"):
        assert path.read_text() == "set/rows"


@pytest.mark.parametrize("prepare", [prepare_local, prepare_remote])
def test_a_node_fails_to_start_if_an_input_path_does_not_exist(tmp_path, prepare):
    with pytest.raises((OSError, ProviderError), match=r"No such file.*gone"):
        prepare(tmp_path, LifeSpec(1, named_inputs={"data": f"{tmp_path}/gone"}))


def prepare_task(folder, **named):
    """Prepare a local task that has the file `t/a` of `folder`, and the `inputs` in `named`."""
    lifecycle = Lifecycle(inputs=named, matrix_files=MatrixFiles("f", str(folder), "t/*", 0))
    life = LifeSpec(1, named_inputs={"t/a": f"{folder}/t/a", **named})
    boot = BootSpec(lifecycle=lifecycle)
    session = BootstrapSessionSpec(1, "w-0", "lease", None, boot, None, life=life)
    WorkingFolder(folder / "lease", ProcessOptions()).copy_code_and_inputs(session)


@pytest.mark.parametrize("is_behind_a_link", [False, True])
def test_a_local_task_links_its_inputs_and_never_replaces_its_original(tmp_path, is_behind_a_link):
    (work := tmp_path / "lease/work").mkdir(parents=True)
    (tmp_path / "t").mkdir()
    (original := tmp_path / "t/a").write_text("mine")
    if is_behind_a_link:
        (work / "t").symlink_to(tmp_path / "t")

    prepare_task(tmp_path, data=f"{tmp_path}/t")

    assert (work / "data").is_symlink()
    assert (work / "t/a").samefile(original) == is_behind_a_link
    assert (work / "t/a").read_text() == original.read_text() == "mine"


def test_a_task_whose_file_is_gone_names_it_and_the_way_out(tmp_path):
    with pytest.raises(ProviderError, match=r"t/a'; put it back, or .*`files` and use `apply`"):
        prepare_task(tmp_path)


def test_linking_an_input_refuses_to_replace_an_existing_workdir_file(tmp_path):
    (tmp_path / "data").write_text("mine")

    with pytest.raises(OSError, match="cannot replace the file"):
        link_inputs(str(tmp_path), {"data": str(tmp_path)})

    assert (tmp_path / "data").read_text() == "mine"


def test_an_input_file_stays_intact_if_its_destination_is_the_same_file_through_a_symlink(tmp_path):
    for folder in ("store", "code", "lease"):
        (tmp_path / folder).mkdir()
    (source := tmp_path / "store/base.pt").write_text("weights")
    (tmp_path / "code/models").symlink_to(tmp_path / "store")
    life = LifeSpec(1, copy=f"{tmp_path}/code", named_inputs={"models/base.pt": str(source)})

    prepare_local(tmp_path / "lease", life)

    seen = tmp_path.joinpath("lease", "work", "models", "base.pt")
    assert source.read_text() == seen.read_text() == "weights"
