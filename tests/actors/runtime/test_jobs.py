"""Jobs through `Cluster`, with real local nodes."""

import asyncio
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import pytest

from cluster_reconciler import (
    AsyncCluster,
    Cluster,
    ClusterError,
    ClusterShape,
    DrainIncomplete,
    Group,
    JobsFailed,
    NotFinished,
    ProcessProvider,
    RetryPolicy,
    ShapeRefused,
)
from cluster_reconciler.actors.store.file import RunStore
from cluster_reconciler.executors import MemoryProvider
from tests.kits.waiting import DEADLINE_S

QUICK = RetryPolicy(initial_delay=timedelta(seconds=0.02), max_delay=timedelta(seconds=0.1))


@pytest.fixture
def project(tmp_path, monkeypatch):
    (folder := tmp_path / "project").mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return folder


def start(*groups, unattended=0, kind=Cluster, **options):
    provider = ProcessProvider(join_after=0.05, unattended=unattended)
    shape = ClusterShape(groups=groups)
    return kind.start(shape, providers=[provider], retry=QUICK, debug_invariants=True, **options)


def until(cluster, kind, node=None):
    return next(e for e in cluster.events(past=True) if e.kind == kind and node in {None, e.node})


@pytest.mark.process
def test_a_gang_scheduled_job_resumes_after_a_failure_and_passes_its_outputs_to_the_next_job(
    project,
):
    Path("train.sh").write_text(
        "echo try >> checkpoint\n"
        'if [ "$CLUSTER_RECONCILER_TRY" = 1 ]; then\n'
        f"  touch {project}/../began-$RANK; [ $RANK = 0 ] && exec sleep 100\n"
        f"  until [ -e {project}/../began-0 ]; do sleep 0.01; done; exit 7\n"
        "fi\n"
        'echo "$RANK/$WORLD_SIZE $(cat installed) $(wc -l < checkpoint)" > model.pt\n'
    )
    job = {"copy": ".", "restart": "on-failure"}
    rank = Group(
        "rank", count=2, setup="echo once >> installed", command="sh train.sh", together=True,
        outputs=["model.pt"], **job,
    )  # fmt: skip
    merge = Group(
        "merge", command="cat outputs/*/model.pt > all", after="rank", outputs="all", **job
    )
    trace = project.parent / "run.jsonl"

    with start(rank, merge, trace=trace) as cluster:
        status = cluster.wait_finished(DEADLINE_S)

    assert Path("outputs/merge-0/all").read_text() == "0/2 once 2\n1/2 once 2\n"
    assert [(n.result, n.exit_code) for n in status.nodes] == [("succeeded", 0)] * 3
    replay = [Path(sys.executable).with_name("cluster-reconciler"), "replay", trace]
    assert subprocess.run(replay, capture_output=True, check=False).returncode == 0


@pytest.mark.process
def test_updating_a_jobs_code_reruns_only_its_failed_task(
    project,
):
    Path("task.sh").write_text('[ "$CLUSTER_RECONCILER_INDEX" = 0 ] || { echo bug >&2; exit 3; }')
    task = Group("task", count=2, parallel=1, copy=".", command="sh task.sh", restart="never")

    with start(task) as cluster:
        Path("task.sh").write_text(f"echo $CLUSTER_RECONCILER_NODE >> {project}/../fixed")
        with pytest.raises(JobsFailed, match="1 of 2 jobs failed: task-1: exited with code 3: bug"):
            cluster.wait_finished(DEADLINE_S)
        assert cluster.edited_code() == {"task": ["task-1"]}
        cluster.update_code()
        cluster.wait_finished(DEADLINE_S)

        assert Path("../fixed").read_text() == "task-1\n" and not cluster.edited_code()


@pytest.mark.process
def test_calling_update_code_restarts_a_service_whose_files_were_edited(project):
    Path("serve.sh").write_text("exec sleep 100")

    with start(Group("web", copy=".", command="sh serve.sh")) as cluster:
        cluster.wait_converged(DEADLINE_S)
        Path("serve.sh").write_text("exec sleep 200")
        assert cluster.edited_code() == {"web": ["web-0"]}
        cluster.update_code()

        assert (
            cluster.wait_converged(DEADLINE_S).nodes[0].restarts == 1 and not cluster.edited_code()
        )
        with pytest.raises(ClusterError, match="no job to wait for"):
            cluster.wait_finished()


@pytest.mark.process
@pytest.mark.parametrize("loses_the_file", [False, True])
def test_a_job_that_finishes_while_no_reconciler_is_running_is_not_rerun_by_the_next_reconciler(
    project, loses_the_file
):
    witness, go, store = (project.parent / name for name in ("witness", "go", "store.json"))
    command = f"echo ran >> {witness}; until [ -e {go} ]; do sleep 0.01; done; echo 1 > result"
    task = Group("task", copy=".", command=command, restart="never", outputs="result")
    first = start(task, unattended=60, store=store)
    first.wait_converged(DEADLINE_S)
    with pytest.raises(NotFinished, match="0 of 1 jobs have ended"):
        first.wait_finished(0)
    first.close(drain=False)
    go.touch()
    Path("notes").write_text("an edit in between")
    if loses_the_file:
        store.unlink()

    second = start(task, unattended=60, store=store)
    second.wait_finished(DEADLINE_S)
    second.close(drain=False)
    with start(task, unattended=60, store=store) as third:
        assert third.wait_finished(0).nodes[0].outputs == str(project / "outputs/task-0")

    assert witness.read_text() == "ran\n" and Path("outputs/task-0/result").read_text() == "1\n"
    assert not Path(f"{store}.code").exists()


@pytest.mark.process
def test_a_finished_jobs_machine_is_kept_until_the_success_is_written_to_the_state_file(
    project, monkeypatch
):
    store, write = RunStore(project.parent / "store.json"), RunStore.write

    def full(self, stored):
        if any(attempt.life.has_succeeded for attempt in stored.attempts):
            raise OSError(28, "No space left on device")
        write(self, stored)

    with start(Group("task", count=0, command="true", restart="never"), store=store) as cluster:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(RunStore, "write", full)
            cluster.scale(task=1)
            assert "stays until its success is stored" in until(cluster, "retry").text
            assert cluster.possibly_left()

        cluster.wait_finished(DEADLINE_S)


@pytest.mark.process
def test_a_drain_keeps_a_machine_with_unfetchable_outputs_until_abandon_outputs_is_called(project):
    cluster = start(
        Group("web", command="echo 1 > log; exec sleep 100", outputs="log", restart="always")
    )
    cluster.wait_converged(DEADLINE_S)
    Path("outputs").write_text("a file is in the way")

    with pytest.raises(DrainIncomplete, match="web-0"):
        cluster.drain(0)
    assert "its outputs cannot be fetched" in until(cluster, "retry").text
    cluster.abandon_outputs()
    cluster.close()

    assert [path.read_text() for path in project.parent.glob("state/**/unfetched/**/log")] == [
        "1\n"
    ]


@pytest.mark.process
def test_async_cluster_waits_for_jobs_and_reruns_failed_jobs(project):
    task = Group("task", workdir=".", command="[ -e again ] || ! touch again", restart="never")

    async def main():
        async with start(task, kind=AsyncCluster) as cluster:
            with pytest.raises(JobsFailed):
                await cluster.wait_finished(DEADLINE_S)
            await cluster.rerun_failed()
            return await cluster.wait_finished()

    assert asyncio.run(main()).counts.succeeded == 1


@pytest.mark.parametrize("method", ["stop_command", "fetch_outputs"])
def test_jobs_are_refused_on_a_provider_that_cannot_stop_commands_or_fetch_outputs(project, method):
    provider = type("Old", (MemoryProvider,), {method: None})("process")
    shape = ClusterShape(groups=[Group("task", command="true", restart="never", outputs="a")])

    with pytest.raises(ShapeRefused, match=f"implement `{method}`"):
        Cluster.start(shape, providers=[provider])


@pytest.mark.process
def test_a_thread_can_start_a_stored_job_with_code_after_the_main_thread_has_ended(project):
    Path("result").write_text("copied")
    program = """if True:
        import pathlib, threading
        from cluster_reconciler import Cluster, ClusterShape, Group, ProcessProvider

        def run():
            threading.main_thread().join()
            task = Group("task", copy=".", command="grep copied result", restart="never")
            shape, store = ClusterShape(groups=[task]), pathlib.Path("../store.json").resolve()
            with Cluster.start(shape, providers=[ProcessProvider()], store=store) as cluster:
                print(cluster.wait_finished().nodes[0].result)

        threading.Thread(target=run).start()
    """

    printed = subprocess.check_output([sys.executable, "-c", program], timeout=DEADLINE_S)

    assert printed == b"succeeded\n"
