"""A Python program resumes its run, and reads its results and logs."""

import asyncio
import gc
import json
from inspect import signature
from pathlib import Path

import pytest

from cluster_reconciler import (
    AsyncCluster,
    Cluster,
    ClusterShape,
    Group,
    ProcessProvider,
    Run,
    RunLocked,
    ShapeRefused,
    StartFailed,
)
from cluster_reconciler.actors.runs.start import program_run
from cluster_reconciler.actors.store.file import RunStore
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.executors.support.log import logger
from tests.kits.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.process, pytest.mark.usefixtures("user")]

STORE = {"store": Path("run.json")}
NAME = {"serve": "sweep"}


def command():
    """Return a command that notes each start, and whose second task waits for the file `go`."""
    here = Path.cwd()
    wait = f"until [ $x = 1 ] || [ -e {here}/go ]; do sleep 0.1; done"
    return f"echo $x >> {here}/ran; {wait}; echo loss $x"


def sweep(*, more="", unattended=0, **options):
    keys = {"matrix": {"x": [1, 2]}, "restart": "never", "scalars": {"loss": "loss {}"}}
    shape = ClusterShape(groups=[Group("t", command=command() + more, **keys)])
    return Cluster.start(shape, providers=[ProcessProvider(unattended=unattended)], **options)


def sweep_file(**options):
    Path("sweep.toml").write_text(
        f'name = "sweep"\nunattended = "0s"\n[groups.t]\ncommand = "{command()}; echo > out"\n'
        'matrix.x = [1, 2]\nrestart = "never"\nscalars.loss = "loss {}"\noutputs = ["out"]\n'
    )
    return Cluster.from_file("sweep.toml", **options)


def workers(count, run_id=1, **options):
    shape = ClusterShape(run_id, groups=[Group("w", count=count, command="serve")])
    return Cluster.start(shape, providers=[MemoryProvider(kind="process")], **options)


def ran():
    return "".join(sorted(Path("ran").read_text().split()))


def wait_for_half(cluster):
    until(lambda: any(node.result for node in cluster.status().nodes) and ran() == "12")
    until(lambda: [*cluster.logs()])  # Closing without a drain hardly waits for the disk.


def losses(cluster):
    return [(row["state"], row["loss"]) for row in cluster.results().rows]


@pytest.mark.parametrize(
    ("start", "options", "drains"),
    [
        (sweep, STORE, True),
        (sweep, STORE, False),
        (sweep, NAME, True),
        (sweep, NAME | STORE, False),
        (sweep_file, {}, True),
        (sweep_file, {"serve": True}, False),
        (sweep_file, STORE, True),
    ],
)
def test_resume_runs_only_the_unfinished_task(start, options, drains):
    with start(**options) as first:
        wait_for_half(first)
        first.close(drains)

    with start(resume=True, **options) as second:
        until(lambda: ran() == "122")
        Path("go").touch()
        second.wait_finished(DEADLINE_S)
        assert losses(second) == [("succeeded", 1), ("succeeded", 2)]

    assert (ran(), losses(second)) == ("122", [("succeeded", 1), ("succeeded", 2)])
    assert [line.text for line in second.logs("t")] == ["loss 1", "loss 2"]
    assert not drains or losses(first) == [("succeeded", 1), ("stopped", None)]


@pytest.mark.parametrize(("options", "resume"), [(STORE, True), (NAME, True), (NAME, False)])
def test_the_next_start_adopts_the_running_job_of_a_resumable_run(options, resume):
    with sweep(unattended=600, resume=True, **options) as first:
        wait_for_half(first)
        first.close(drain=False)

    with sweep(unattended=600, resume=resume, **options) as second:
        Path("go").touch()
        second.wait_finished(DEADLINE_S)

    assert (ran(), losses(second)) == ("12", [("succeeded", 1), ("succeeded", 2)])


@pytest.mark.parametrize("was_ending", [False, True])
def test_a_job_that_ends_without_its_program_keeps_its_printed_numbers(was_ending):
    with sweep(unattended=600, **STORE) as first:
        wait_for_half(first)
        life = Path(first.status().nodes[1].details["directory"], "life.json")
        first.close(drain=False)
    Path("go").touch()
    until(lambda: json.loads(life.read_text()).get("end"))
    if was_ending:
        first._files().folder.mark_ending()

    with sweep(unattended=600, resume=True, **STORE) as second:
        second.wait_finished(DEADLINE_S)

    assert (ran(), losses(second)) == ("12", [("succeeded", 1), ("succeeded", 2)])


def test_stale_results_are_marked_and_repeated_on_request_and_a_plain_start_warns(monkeypatch):
    said, store = [], RunStore("run.json")
    monkeypatch.setattr(program_run, "log_warning", said.append)
    store.note("mine", 1)
    Path("go").touch()

    def finish(**options):
        with sweep(**options) as cluster:
            cluster.wait_finished(DEADLINE_S)
        return len(ran()), len(cluster.results().stale)

    assert finish(store=store) == (2, 0)
    assert finish(more="; true", resume=True, **STORE) == (2, 2)
    assert finish(more="; true", resume="stale", **STORE) == (4, 0)
    assert finish(resume=True, store=Path("other.json")) == (6, 0)
    assert finish(**STORE) == (8, 0)
    assert "repeats 2 tasks that had finished" in said[-1]
    assert store.read().notes == {"mine": 1}


@pytest.mark.parametrize(("count", "resume", "wanted"), [(2, True, 3), (1, True, 1), (2, False, 2)])
def test_resume_keeps_a_scaled_count_unless_the_program_has_a_new_one(count, resume, wanted):
    with workers(2, **STORE) as first:
        first.scale(w=3)
        first.wait_converged(DEADLINE_S)
        first.close(drain=False)

    with workers(count, resume=resume, **STORE) as second:
        assert second.wait_converged(DEADLINE_S).counts.ready == wanted


@pytest.mark.parametrize(("first_word", "wanted"), [("first", "updated"), ("edited", "edited")])
def test_resume_keeps_the_last_shape_unless_the_program_has_a_new_first_one(first_word, wanted):
    def shape(word, count=1):
        keys = {"command": "exec sleep 300", "restart": "always", "env": {"WORD": word}}
        return ClusterShape(groups=[Group("w", count=count, **keys)])

    def start(word):
        providers = [ProcessProvider(unattended=600)]
        return Cluster.start(shape(word), providers=providers, resume=True, **STORE)

    def attempts(cluster):
        return [node.attempt for node in cluster.wait_converged(DEADLINE_S).nodes]

    # given a program that has changed a variable and a count, and has been restarted since
    with start("first") as first:
        first.update_desired(shape("updated", 2))
        before = attempts(first)
        first.close(drain=False)
    start("first").close(drain=False)

    # when it starts again, then only an edit of its first shape replaces the nodes
    with start(first_word) as last:
        (group,) = last.shape.groups
        assert (group.boot.env["WORD"], group.count) == (wanted, 2)
        assert (attempts(last) == before) is (wanted == "updated")


def test_resume_refuses_a_nameless_run_and_a_store_that_is_not_its_own():
    with pytest.raises(
        ValueError, match="the earlier run cannot be found without a name or a state file"
    ):
        workers(1, resume=True)
    with pytest.raises(ValueError, match="resume: expected"):
        workers(1, resume="yes", **STORE)
    with workers(1, **STORE), pytest.raises(RunLocked):
        workers(1, resume=True, **STORE)
    with pytest.raises(StartFailed, match="belongs to run 1"):
        workers(1, run_id=2, resume=True, **STORE)


def test_a_nameless_cluster_has_results_and_logs_for_as_long_as_it_is_referenced():
    async def main():
        async with AsyncCluster(sweep()) as cluster:
            lines = cluster.logs(follow=True)
            assert (await anext(lines)).text == "loss 1"
            await asyncio.to_thread(Path("go").touch)
            await cluster.wait_finished(DEADLINE_S)
        assert [line.text async for line in lines] == ["loss 2"]
        assert (await cluster.results(sort="loss", descending=True)).rows[0]["loss"] == 2
        return cluster.sync._files().folder.path

    folder = asyncio.run(main())

    until(lambda: gc.collect() >= 0 and not folder.exists())


@pytest.mark.parametrize("kind", [Cluster, AsyncCluster])
@pytest.mark.parametrize("name", ["results", "logs"])
def test_a_cluster_takes_the_same_arguments_as_a_run(kind, name):
    assert [*signature(getattr(kind, name)).parameters] == [
        *signature(getattr(Run, name)).parameters
    ]


def test_a_cluster_from_a_file_refuses_a_shape_from_before_the_last_change(user):
    user.write(count=0)
    with Cluster.from_file("cluster.toml") as cluster:
        outdated = cluster.shape
        cluster.scale(w=1)

        with pytest.raises(ShapeRefused, match="than the current generation 2"):
            cluster.update_desired(outdated)


def test_the_logs_of_a_service_can_be_read_after_its_cluster_has_closed(user):
    user.write(count=1)
    with Cluster.from_file("cluster.toml") as cluster:
        until(lambda: [*cluster.logs("w")])

    assert [line.text for line in cluster.logs()] == ["up a"]


@pytest.mark.parametrize("drains", [True, False])
def test_a_resumed_open_matrix_repeats_no_row_that_has_succeeded(drains):
    group = Group("t", command=command(), open_matrix=True, restart="never")
    Path("go").touch()

    for rows in [{"x": 1}], [{"x": 2}, {"x": 1}]:
        shape, providers = ClusterShape(groups=[group]), [ProcessProvider(unattended=600)]
        with Cluster.start(shape, providers=providers, resume=True, **STORE) as cluster:
            cluster.add_rows("t", rows)
            cluster.close_matrix("t")
            cluster.wait_finished(DEADLINE_S)
            cluster.close(drains)

    assert ran() == "12"
    assert [line.text for line in cluster.logs()] == ["loss 1", "loss 2"]


@pytest.mark.parametrize("at_start", [[], [1]])
def test_a_resumed_cluster_repeats_no_finished_row_that_an_update_adds(at_start):
    def shape(values, generation):
        keys = {"command": command(), "matrix": {"x": values}, "restart": "never"}
        return ClusterShape(generation=generation, groups=[Group("t", **keys)] if values else [])

    Path("go").touch()

    for values in [1, 2], [1, 2, 3]:
        first = shape(at_start, 1)
        with Cluster.start(first, providers=[ProcessProvider()], resume=True, **STORE) as cluster:
            cluster.update_desired(shape(values, cluster.shape.generation + 1))
            cluster.wait_finished(DEADLINE_S)

    assert ran() == "123"


def test_two_stores_with_resume_are_two_runs():
    with (
        workers(1, resume=True, **STORE) as one,
        workers(1, resume=True, store=Path("b.json")) as two,
    ):
        assert one.shape.run_id != two.shape.run_id


def test_a_drained_store_resumes_with_its_own_id_after_a_plain_start_and_after_a_move(monkeypatch):
    top, ids = Path.cwd(), set()
    keys = {"command": f"echo 1 >> {top}/ran; echo > out", "restart": "never", "outputs": ["out"]}
    (top / "0").mkdir()

    for place, resume in enumerate([False, True, True]):
        monkeypatch.chdir(top / f"{place}")
        shape = ClusterShape(groups=[Group("t", **keys)])
        with Cluster.start(shape, providers=[ProcessProvider()], resume=resume, **STORE) as cluster:
            cluster.wait_finished(DEADLINE_S)
            ids.add(cluster.shape.run_id)
        monkeypatch.chdir(top)
        Path(f"{place}").rename(f"{place + 1}")

    assert (len(ids), ran()) == (3, "1")


def test_a_plain_start_warns_if_it_takes_nodes_that_another_store_has_left(monkeypatch):
    first, said = sweep(unattended=DEADLINE_S, **STORE), []
    wait_for_half(first)
    first.close(drain=False)
    monkeypatch.setattr(logger, "warning", lambda text, *parts: said.append(text.format(*parts)))

    sweep(unattended=DEADLINE_S, store=Path("b.json")).close()

    assert f"which {Path.cwd()}/b.json does not list" in "".join(said)
