"""A group with `open_matrix` takes rows while the run is up."""

from concurrent.futures import Future
from datetime import timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.driver.interfaces import AddRows, Asked, StatusQuery
from cluster_reconciler.actors.store.file import RunStore, Stored
from cluster_reconciler.actors.testing.words import NO_JITTER, T0, shape
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.actors.trace.reader import read_trace
from cluster_reconciler.actors.trace.replay import Replay
from cluster_reconciler.actors.trace.writer import TraceWriter
from cluster_reconciler.decider import expand_shape
from cluster_reconciler.decider.open_matrix import with_open_matrix_rows
from cluster_reconciler.messages import OrderNodes, ShapeError
from cluster_reconciler.messages.matrix import normalize_rows
from tests.kits.decider.lives_kit import World, grid, job, service

pytestmark = pytest.mark.usefixtures("quiet_log")

MACHINE, POOL = "g.pool-0", {"reuse": True, "setup": "install"}


def trials(parallel=1, **keys):
    return job(count=0, open_matrix=True, parallel=parallel, **keys)


def ask(world, message):
    world.cluster.tell(Asked(message, reply := Future()))
    world.settle()
    return reply.result(0)


def add(world, *values):
    return ask(world, AddRows("g", normalize_rows({"x": value} for value in values)))


def work(world):
    while world.running:
        world.exit(*world.running)


@pytest.mark.slow
def test_twelve_trials_in_turn_share_one_setup_and_the_close_ends_their_machine():
    world = World(trials(4, **POOL))

    for number in range(12):
        assert add(world, number) == [f"g-{number}"]
        work(world)
        world.run(120)
        assert not world.status().finished
    world.order("close", "g")

    assert len(world.commands(MACHINE)) == 1 and len(world.provider.lives.started) == 13
    assert world.status().finished and [*world.states.values()] == ["succeeded"] * 12


def test_an_idle_machine_goes_although_the_client_lives_and_comes_back_for_a_row():
    world = World(trials(**POOL))
    add(world, 1)
    work(world)

    for _ in range(3):
        world.run(300)
        add(world)

    assert world.states == {"g-0": "succeeded"}
    assert world.status().open_for == {"g": timedelta(minutes=10)}
    add(world, 2)
    assert [*world.running] == [MACHINE]


@pytest.mark.parametrize("is_taken_over", [False, True])
def test_the_rows_of_a_silent_client_finish_and_then_the_run_does(is_taken_over):
    world = World(trials(idle_timeout=timedelta(seconds=60), **POOL))
    add(world, 1, 2)
    if is_taken_over:
        world.take_over()

    world.run(61)
    work(world)

    assert world.status().finished and world.states == {"g-0": "succeeded", "g-1": "succeeded"}


def test_a_client_that_returns_opens_the_matrix_again():
    world = World(trials())
    add(world, 1)
    world.order("close", "g")

    assert add(world, 2, 1, 2) == ["g-1", "g-0", "g-1"]
    work(world)

    assert not world.status().finished and len(world.provider.lives.started) == 2


def test_an_edit_keeps_the_added_rows():
    world = World(trials())
    add(world, 1, 2)

    world.change(trials(parallel=2))

    assert [*world.running] == ["g-0", "g-1"] and len(world.commands("g-0")) == 1


def test_a_kept_result_does_not_answer_a_row_after_the_step_before_it_has_changed():
    # given the result of a row that is not in the open matrix yet
    later = trials(after=("data",))
    world = World(grid("a", name="data"), grid("1", after=("data",)))
    work(world)
    world.change(grid("a", name="data"), later)

    world.change(grid("a", "b", name="data"), later)
    work(world)

    assert len(world.commands("g-0")) == 1
    assert add(world, 1) == [*world.running] == ["g-0"]


def test_added_rows_start_once_the_service_whose_address_they_use_is_there():
    world = World(trials(2, env={"DB": "address:db-0"}), service("db"))
    world.order("stop", "db")
    edits = world.told("generation")

    add(world, 1)
    add(world, 2)

    assert not world.running and world.told("generation") == edits
    world.order("start", "db")
    assert {*world.running} == {"db-0", "g-0", "g-1"}


def test_only_tasks_that_never_began_are_withdrawn():
    # given a success, a task between two tries, and a queued task
    world = World(trials())
    nodes = tuple(add(world, 1, 2, 3))
    world.exit("g-0")
    world.exit("g-1", code=1)

    for _ in range(2):
        assert ask(world, OrderNodes("withdraw", nodes)) == ["g-2"]

    assert ask(world, StatusQuery(nodes)) == world.status().nodes
    assert world.states["g-2"] == "cancelled" and not world.commands("g-2")


def test_a_status_query_uses_the_counts_of_the_planner(monkeypatch):
    world = World(trials())
    add(world, 1, 2, 3)
    world.exit("g-0")
    recounted = world.status()
    monkeypatch.delattr("cluster_reconciler.decider.lives.groups.GroupCounts.of")

    world.cluster.tell(Asked(StatusQuery(), reply := Future()))
    world.cluster.step()

    assert reply.result(0).status() == recounted


def test_a_row_for_a_pool_whose_setup_has_failed_is_skipped_with_the_cause():
    world = World(trials(restart="never", **POOL))
    add(world, 1)
    world.exit(MACHINE, code=1)

    [task] = ask(world, StatusQuery(tuple(add(world, 2))))

    assert task == world.status("g-1") and task.result == "skipped"


@pytest.mark.parametrize(
    ("message", "cause"),
    [
        (AddRows("other", ()), "no group 'other' with open_matrix"),
        (AddRows("g", ({"x": "1"}, {})), "has no values"),
        (AddRows("g", ({"x": "1"}, {"a b": "1"})), "cannot be a variable"),
        (OrderNodes("withdraw", ("g",)), "a single task, such as train-0, found g"),
    ],
)
def test_a_faulty_request_changes_nothing(message, cause):
    world = World(trials())

    with pytest.raises(ShapeError, match=cause):
        ask(world, message)

    assert add(world, 2) == ["g-0"]


@pytest.mark.parametrize("rows", [{"x": 1}, [{"x": None}], [{"x": "\ud800"}]])
def test_rows_hold_only_texts_and_numbers(rows):
    with pytest.raises(ValueError, match=r"row|surrogate"):
        normalize_rows(rows)


@pytest.mark.parametrize(
    ("groups", "cause"),
    [
        ([job(count=2, open_matrix=True)], "one task for each row"),
        ([service(count=0, open_matrix=True)], "a service never ends"),
        ([trials(), job("best", after=("g",))], "may always get more rows"),
    ],
)
def test_keys_that_cannot_work_with_an_open_matrix_are_refused(groups, cause):
    with pytest.raises(ShapeError, match=cause):
        shape(*groups).canonical()


@pytest.mark.parametrize("cancelled", [(), ("g-0",)])
@pytest.mark.parametrize(
    "keys", [{}, POOL, {**POOL, "parallel": None}, {"env": {"DB": "address:db-0"}}]
)
def test_adding_tasks_gives_the_same_as_expanding_the_whole_shape(keys, cancelled):
    first = shape(trials(**keys), service("db"))
    first = replace(first, rows={"g": ({"x": "old"},)}, cancelled=cancelled)

    grown = with_open_matrix_rows(expand_shape(first), "g", {0: {"x": "old"}, 1: {"x": "new"}})

    assert replace(grown, grown_from=None, added=()) == expand_shape(grown.shape)


def test_added_rows_are_appended_to_the_store_and_keep_their_numbers_after_damage(tmp_path):
    store, desired = RunStore(tmp_path / "store"), expand_shape(shape(trials()))
    desired = with_open_matrix_rows(desired, "g", {n: {"x": str(n)} for n in range(200)})
    store.write(Stored(desired.shape))
    whole, changes = store.path.read_bytes(), Path(f"{store.path}.changes")

    for number in 200, 201:
        desired = with_open_matrix_rows(desired, "g", {number: {"x": str(number)}})
        store.append(Stored(desired.shape))

    assert store.path.read_bytes() == whole and store.read() == Stored(desired.shape)
    changes.write_text(changes.read_text().replace('"200"', '"2oo"'))
    nodes = store.read().shape.expand()
    assert "g-200" not in nodes and nodes["g-201"].values == {"x": "201"}


def test_a_trace_with_added_rows_and_a_timeout_replays(tmp_path):
    world = SteppingWorld(shape(trials()), retry=NO_JITTER)
    trace = TraceWriter(tmp_path / "trace", shape=shape(trials()), policy=NO_JITTER, started_at=T0)
    world.cluster.record(trace)
    ask(world, StatusQuery(tuple(add(world, 1, 2))))
    ask(world, OrderNodes("withdraw", ("g-1",)))
    world.run(601)
    trace.close()

    header, *lines = read_trace(trace.path)
    replay = Replay(header)
    list(replay.run(lines))

    assert (replay.difference, replay.state) == (None, world.cluster.state)
