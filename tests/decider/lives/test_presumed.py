"""Results that are kept on the presumption that a repeat of an earlier step changes no file."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.runs.resume.keeping import (
    EarlierWork,
    StateFileCompleteness,
    decide_which_jobs_to_reuse,
)
from cluster_reconciler.actors.testing.words import shape
from cluster_reconciler.decider.lives.presumed import check_rerun_outputs
from cluster_reconciler.messages import Fetched
from cluster_reconciler.messages.start_mode import Mode
from tests.kits.decider.lives_kit import World, job

pytestmark = pytest.mark.usefixtures("quiet_log")

PREP = job("prep", restart="never", outputs=("out",))
TRAIN = job("train", after=("prep",))
NEW = job("new", after=("train",))


def repeating_prep():
    """Return a run that repeats `prep` and presumes its files for `train`, and has gained `new`."""
    world = World(PREP, TRAIN)
    for node in "prep-0", "train-0":
        world.exit(node)
        world.run(60)
    grown = shape(PREP, TRAIN, NEW, generation=2).canonical()
    facts = EarlierWork(world.stored(), StateFileCompleteness.INTACT, grown, (), mode=Mode.STALE)
    presumed = {"train": (("prep-0", "files"),)}
    facts = replace(facts, afresh=frozenset({"prep-0"}), presumed=presumed)
    world.take_over(old_file=decide_which_jobs_to_reuse(facts, world.now).stored, edited=grown)
    world.run(60)
    return world


@pytest.mark.parametrize("is_killed", [False, True])
def test_other_files_repeat_the_later_step_before_anything_that_follows_it(is_killed):
    world = repeating_prep()
    if is_killed:
        world.take_over()
        world.run(60)
    assert [*world.running] == ["prep-0"]

    for node, following in ("prep-0", "train-0"), ("train-0", "new-0"):
        world.exit(node)
        world.run(60)
        assert [*world.running] == [following]


def test_the_same_files_leave_the_later_result_alone():
    driver = repeating_prep().cluster._driver
    nodes = dict(driver.state.nodes)
    same = replace(nodes["train-0"].life, presumes=(), fetch=Fetched(result_id="files"))
    nodes["prep-0"] = replace(nodes["prep-0"], life=same)

    ((train, runs_again),) = check_rerun_outputs("prep-0", nodes, driver.desired)

    assert not runs_again
    assert train.life == replace(nodes["train-0"].life, presumes=())


@pytest.mark.parametrize("end", ["fails", "is cancelled", "is removed"])
def test_a_repeat_without_a_success_keeps_the_later_result_and_holds_nothing_up(end):
    world = repeating_prep()

    if end == "fails":
        world.exit("prep-0", code=1)
    elif end == "is cancelled":
        world.order("cancel", "prep-0")
    else:
        world.change(replace(TRAIN, after=()), NEW)
    world.run(60)

    assert [*world.running] == ["new-0"]
    assert len(world.commands("train-0")) == 1


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_skipped_repeat_holds_up_nothing_after_a_kept_result(is_killed):
    # given that the two steps before a kept result are repeated, and a step after it is new
    steps = job("raw", restart="never"), replace(PREP, after=("raw",)), TRAIN
    world = World(*steps)
    for node in "raw-0", "prep-0", "train-0":
        world.exit(node)
        world.run(60)
    grown = shape(*steps, NEW, generation=2).canonical()
    facts = EarlierWork(world.stored(), StateFileCompleteness.INTACT, grown, (), mode=Mode.STALE)
    presumed = {"train": (("raw-0", "files"), ("prep-0", "files"))}
    facts = replace(facts, afresh=frozenset({"raw-0", "prep-0"}), presumed=presumed)
    world.take_over(old_file=decide_which_jobs_to_reuse(facts, world.now).stored, edited=grown)
    world.run(60)

    # when the first of them fails
    world.exit("raw-0", code=1)
    if is_killed:
        world.take_over()
    world.run(60)

    assert [*world.running] == ["new-0"]
    assert len(world.commands("train-0")) == 1
