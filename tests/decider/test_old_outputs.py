"""Which output folders move to `earlier/` although no new result replaces them."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.decider import old_outputs
from cluster_reconciler.decider.old_outputs import RunLabel
from cluster_reconciler.messages import ClusterShape, DesiredNodeShape, Fetched
from tests.kits.decider.lives_kit import World, grid, job, service

pytestmark = pytest.mark.usefixtures("quiet_log")

HERE = DesiredNodeShape(options={"workdir": "/project"})


def step(name, **keys):
    return job(name, outputs=("out",), **keys)


def tidied(*groups, is_afresh):
    chosen = old_outputs.groups_to_tidy(ClusterShape(groups=groups), is_afresh=is_afresh)
    return {group.group_id: home for group, home in chosen}


def test_a_fresh_run_tidies_the_groups_of_jobs_with_outputs_and_known_rows():
    search = replace(step("search"), count=0, open_matrix=True)
    others = search, job("silent"), service("web", outputs=("log",))

    assert tidied(step("trial"), *others, is_afresh=True) == {"trial": "/results"}


def test_a_resumed_run_tidies_only_the_groups_before_a_step_in_a_workdir():
    chain = step("a"), step("b", after=("a",)), step("merge", after=("b",), shape=HERE)
    others = step("c"), step("copied", after=("c", "merge"))

    assert [*tidied(*chain, *others, is_afresh=False)] == ["a", "b"]


def test_only_a_folder_of_the_group_that_has_no_job_is_left_over():
    group = grid("1", "2", name="trial")
    names = ["trial-0", "trial-1", "trial-2", "trial-big-2", "other-2", "trial", "earlier"]

    left = old_outputs.folders_without_job(ClusterShape(groups=(group,)), group, names)

    assert left == ["trial-2"]


def test_the_sources_are_the_copies_workdirs_and_inputs_of_all_groups():
    copied = job("a", shape=DesiredNodeShape(options={"copy": "/code"}), inputs={"d": "/data"})
    plain = service("b", shape=HERE)
    plain = replace(plain, boot=replace(plain.boot, lifecycle=None))

    paths = old_outputs.source_paths(ClusterShape(groups=(copied, plain)))

    assert [*paths] == ["/code", "/data", "/project"]


@pytest.mark.parametrize(
    ("node", "source", "moves"),
    [
        ("t-2", "/project", True),
        ("t-2", "/project/outputs/t-20", True),
        ("t-2", "/project/outputs/t-2", False),
        ("t-2", "/project/outputs/t-2/model.pt", False),
        ("t-0", "/project", False),
    ],
)
def test_a_source_and_a_copy_of_another_jobs_folder_stay(node, source, moves):
    assert old_outputs.may_move("/project/outputs/t-2", node, [source]) is moves


@pytest.mark.parametrize(
    ("label", "is_file_gone", "is_same"),
    [
        (RunLabel(1, "renamed", "/a.toml"), False, True),
        (RunLabel(2, "run", "/a.toml"), False, True),
        (RunLabel(2, "other", "/a.toml"), False, False),
        (RunLabel(1, "run", "/b.toml"), False, False),
        (RunLabel(1, "run", "/b.toml"), True, True),
        (RunLabel(2, "other", "/b.toml"), True, False),
    ],
)
def test_a_run_is_known_by_its_id_or_name_and_by_its_file(label, is_file_gone, is_same):
    assert label.is_same_run(RunLabel(1, "run", "/a.toml"), is_file_gone=is_file_gone) is is_same


def ended(output, code=0, **keys):
    world = World(job(outputs=(output,), restart="never", **keys))
    world.exit("g-0", code=code)
    return world.node("g-0")


@pytest.mark.parametrize(
    ("output", "keys", "moves"),
    [
        ("*.pt", {}, True),
        ("*.pt", {"code": 1}, False),
        ("*.pt", {"require_outputs": False}, False),
        ("model.pt", {}, False),
        ("model.pt", {"together": True}, True),
    ],
)
def test_only_a_success_without_files_outdates_the_previous_result(output, keys, moves):
    node = ended(output, **keys)

    assert old_outputs.outdates_previous_result(node, Fetched(0, 0, (output,))) is moves


def test_a_job_that_has_continued_from_its_previous_result_keeps_it():
    node = ended("*.pt")
    node = replace(node, life=replace(node.life, resumes="/results/g-0"))

    assert not old_outputs.outdates_previous_result(node, Fetched(0, 0, ("*.pt",)))
