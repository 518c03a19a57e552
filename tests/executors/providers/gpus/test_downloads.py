"""On an SSH host, the next task gets the slot and GPUs of a job whose outputs are downloading."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from tests.kits.gpus.kit import lines
from tests.kits.ssh.hosts import lacks
from tests.kits.ssh.slow_line import SlowLine
from tests.kits.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.process, pytest.mark.server]

TASK = """
me=$CLUSTER_RECONCILER_RUN_NAME/$CLUSTER_RECONCILER_NODE
for used in slot-$CLUSTER_RECONCILER_SLOT $CLUSTER_RECONCILER_GPUS; do
  mkdir "$SHARED/busy-$used" || echo "$me: $used" >>"$SHARED/twice"
done
echo "$me $CLUSTER_RECONCILER_SLOT" >>"$SHARED/starts"
while [ -e "$SHARED/hold" ]; do sleep 0.05; done
mkdir -p "$SHARED/$me"
head -c 12000000 /dev/urandom | tee "$SHARED/$me/model" >model
for used in slot-$CLUSTER_RECONCILER_SLOT $CLUSTER_RECONCILER_GPUS; do
  rmdir "$SHARED/busy-$used"
done
. "$SHARED/last.sh"
"""
ONE_SLOT, ALL_GPUS = "", "gpu = 4"
either_limit = pytest.mark.parametrize("limit", [ONE_SLOT, ALL_GPUS], ids=["slot", "gpus"])


class Sweeps:
    """Runs on one host, whose downloads trickle until `speed_up`."""

    def __init__(self, bench, stack):
        self.bench, self.hold = bench, bench.shared / "hold"
        line = SlowLine(bench.lab, bench.lab.hosts[0])
        stack.enter_context(line.trickling_after(300_000, from_host=True))
        self.speed_up = stack.close
        (bench.shared / "node.sh").write_text(TASK)
        self.end_tasks_with("true")

    def end_tasks_with(self, command):
        (self.bench.shared / "last.sh").write_text(command)

    def up(self, name, count, *keys):
        group = "\n".join([f"count = {count}", "outputs = ['model']", *keys])
        return self.bench.run(name, "ssh", group).up()

    def started(self):
        return [name for name, _ in self.bench.starts()]

    def await_downloads(self, count, *runs):
        """Wait until `count` downloads have each advanced twice, and return the nodes' status."""
        seen = {}

        def have_advanced():
            nodes = {f"{run.name}/{node['node']}": node for run in runs for node in run.nodes()}
            for name, node in nodes.items():
                if node["wait_kind"] == "fetch":
                    seen.setdefault(name, set()).add(node["waits_for"])
            return sum(len(texts) > 2 for texts in seen.values()) >= count and [*nodes.values()]

        return until(have_advanced, lambda: [run.log.read_text() for run in runs])

    def finish(self, *runs):
        """Let the runs end, and check each result against what its last command has written."""
        self.speed_up()
        for run in runs:
            assert run.process.wait(DEADLINE_S) == 0, run.log.read_text()
            for node in run.nodes():
                if node["result"] != "cancelled":
                    original = self.bench.shared / run.name / node["node"] / "model"
                    fetched = self.bench.folder / node["outputs"] / "model"
                    assert node["result"] == "succeeded"
                    assert fetched.read_bytes() == original.read_bytes()
        assert not self.bench.given_twice()
        assert not self.folders()

    def folders(self):
        return [*self.bench.home.glob(".local/state/cluster-reconciler/host-*/*/place.json")]

    def exec_words(self, node, script):
        return "exec", "-r", "a", node, "--", "sh", "-c", script


@pytest.fixture
def sweeps(bench):
    with ExitStack() as stack:
        yield Sweeps(bench, stack)


@either_limit
def test_one_more_task_runs_during_a_download_and_neither_succeeds_before_its_outputs_arrive(
    sweeps, bench, limit
):
    run = sweeps.up("a", 4, limit)

    nodes = sweeps.await_downloads(2, run)

    first, _second = (name.removeprefix("a/") for name in sweeps.started())
    assert len(sweeps.folders()) == 2
    assert [node["result"] for node in nodes] == [None] * 4
    wait = "gpus" if limit else "slot"
    assert sorted(node["wait_kind"] for node in nodes) == ["fetch", "fetch", wait, wait]
    [host] = json.loads(bench.cli("hosts", "-r", "a", "--json"))["hosts"]
    assert (host["downloading"], host["slots_taken"]) == ([first], 0 if limit else 1)
    table = bench.cli("hosts", "-r", "a")
    assert f"{first} (downloading)" in table
    assert ("+1 on GPUs" in table) if limit else ("on GPUs" not in table)
    sweeps.finish(run)
    assert sorted(bench.starts()) == [(f"a/w-{index}", ["0"]) for index in range(4)]


@pytest.mark.parametrize("link", ["ln", "ln -s"])
def test_a_job_keeps_its_slot_if_the_next_task_could_overwrite_its_output(sweeps, link):
    sweeps.end_tasks_with(f'cat model >"$SHARED/scratch"; rm model; {link} "$SHARED/scratch" model')
    run = sweeps.up("a", 2)

    sweeps.await_downloads(1, run)

    assert len(sweeps.folders()) == 1
    sweeps.finish(run)


def test_a_job_in_a_workdir_keeps_its_slot_from_another_run(sweeps, bench):
    (workdir := bench.folder / "workdir").mkdir()
    first = sweeps.up("a", 1, f"workdir = '{workdir}'")
    sweeps.await_downloads(1, first)

    second = sweeps.up("b", 1, f"workdir = '{workdir}'")

    until(lambda: [node["wait_kind"] for node in second.nodes()] == ["slot"], second.nodes)
    sweeps.finish(first, second)


def test_a_takeover_downloads_both_folders_of_a_slot_and_adds_no_third(sweeps):
    run = sweeps.up("a", 3)
    sweeps.await_downloads(2, run)

    run.kill()
    sweeps.await_downloads(2, run.up())

    assert len(sweeps.folders()) == len(sweeps.started()) == 2
    sweeps.finish(run)
    assert sorted(sweeps.started()) == ["a/w-0", "a/w-1", "a/w-2"]


@either_limit
def test_runs_on_one_host_share_the_limit_on_folders_that_await_a_download(sweeps, limit):
    first = sweeps.up("a", 1, limit)
    sweeps.await_downloads(1, first)

    second = sweeps.up("b", 2, limit)
    sweeps.await_downloads(2, first, second)

    assert len(sweeps.folders()) == len(sweeps.started()) == 2
    sweeps.finish(first, second)


def test_a_job_that_is_restarted_during_its_download_waits_for_the_next_tasks_gpus(sweeps, bench):
    # given
    sweeps.end_tasks_with('[ "$(wc -l <"$SHARED/starts")" != 1 ] || touch "$SHARED/hold"')
    run = sweeps.up("a", 2, ALL_GPUS)
    first, second = until(lambda: len(names := sweeps.started()) == 2 and names)

    # when
    bench.cli("restart", "-r", "a", first.removeprefix("a/"), "--no-wait")
    sweeps.speed_up()

    # then
    run.await_nodes(running=1, waiting=1)
    assert len(sweeps.folders()) == 1
    sweeps.hold.unlink()
    sweeps.finish(run)
    assert sweeps.started() == [first, second, first]


def test_a_job_with_a_try_left_keeps_its_slot_and_gpus(sweeps):
    sweeps.end_tasks_with("[ -e tried ] || { touch tried; exit 1; }")

    run = sweeps.up("a", 2, ALL_GPUS, "retries = 1")
    sweeps.await_downloads(2, run)

    first, again, *_ = sweeps.started()
    assert first == again
    sweeps.finish(run)


def test_a_process_that_a_job_leaves_behind_has_ended_before_the_next_task_starts(sweeps, bench):
    sweeps.end_tasks_with(
        'exec 9>"$SHARED/lock"; flock -n 9 || echo "$me" >>"$SHARED/twice"\n'
        "setsid sleep 1000 >/dev/null 2>&1 &"
    )

    run = sweeps.up("a", 2, ALL_GPUS)
    sweeps.await_downloads(2, run)

    assert not bench.given_twice()
    sweeps.finish(run)


def test_an_exec_command_keeps_the_gpus_and_a_later_one_gets_none(sweeps, bench):
    # given
    sweeps.hold.touch()
    run = sweeps.up("a", 2, ALL_GPUS)
    [running], _ = run.await_nodes(running=1, waiting=1)
    show = 'echo "[$CUDA_VISIBLE_DEVICES]" >>"$SHARED/seen"'
    words = sweeps.exec_words(running["node"], f"{show}; cat")
    program = [sys.executable, "-m", "cluster_reconciler"]
    with subprocess.Popen([*program, *words], stdin=subprocess.PIPE, cwd=bench.folder):
        until((bench.shared / "seen").exists)

        # when the job ends, then
        sweeps.hold.unlink()
        sweeps.await_downloads(1, run)
        assert len(sweeps.started()) == 1

    # when the session has ended, then
    until(lambda: len(sweeps.started()) == 2)
    bench.cli(*sweeps.exec_words(running["node"], show))
    assert lines(bench.shared / "seen") == ["[0,1,2,3]", "[]"]
    sweeps.finish(run)


def test_a_gang_member_that_ends_early_keeps_its_gpus_until_the_gang_has_succeeded(sweeps, bench):
    # given
    late = bench.shared / "late"
    late.touch()
    sweeps.end_tasks_with(f'while [ "$me" = a/w-1 ] && [ -e {late} ]; do sleep 0.05; done')
    gang = sweeps.up("a", 2, "gpu = 2", "together = true")
    until(lambda: len(sweeps.started()) == 2 and len(bench.commands()) == 1)

    # when another run asks for GPUs, then
    other = sweeps.up("b", 1, "gpu = 2")
    other.await_nodes(running=0, waiting=1)

    # when the last member ends, then
    late.unlink()
    sweeps.await_downloads(3, gang, other)
    sweeps.finish(gang, other)
    assert len(sweeps.started()) == 3


def test_cancelling_a_job_during_its_download_leaves_the_next_task_its_gpus(sweeps, bench):
    # given
    sweeps.end_tasks_with('[ "$(wc -l <"$SHARED/starts")" != 1 ] || touch "$SHARED/hold"')
    run = sweeps.up("a", 3, ALL_GPUS)
    first, _ = until(lambda: len(names := sweeps.started()) == 2 and names)

    # when
    bench.cli("cancel", "-r", "a", first.removeprefix("a/"), "--no-wait")
    sweeps.speed_up()

    # then
    until(lambda: len(sweeps.folders()) == 1)
    run.await_nodes(running=1, waiting=1)
    assert len(sweeps.started()) == 2
    sweeps.hold.unlink()
    sweeps.finish(run)


def test_down_during_two_downloads_of_one_slot_brings_both_results(sweeps, bench):
    run = sweeps.up("a", 2, ALL_GPUS)
    sweeps.await_downloads(2, run)

    with ThreadPoolExecutor() as pool:
        down = pool.submit(bench.cli, "down", "a")
        sweeps.await_downloads(2, run)
        sweeps.speed_up()
        down.result()

    fetched = {path.read_bytes() for path in run.file.parent.glob("**/w-?/model")}
    assert fetched == {(bench.shared / name / "model").read_bytes() for name in sweeps.started()}
    assert (len(fetched), sweeps.folders()) == (2, [])


def test_a_drained_host_is_not_empty_until_a_job_without_a_slot_is_downloaded(sweeps, bench):
    run = sweeps.up("a", 1)
    sweeps.await_downloads(1, run)

    bench.cli("hosts", "-r", "a", "drain", "h0", "--no-wait")

    [host] = json.loads(bench.cli("hosts", "-r", "a", "--json"))["hosts"]
    assert (host["state"], host["downloading"], host["slots_taken"]) == ("draining", ["w-0"], 0)
    sweeps.finish(run)
    assert sweeps.started() == ["a/w-0"]


def test_a_full_local_disk_stops_a_sweep_after_two_tasks_and_loses_no_result(sweeps, bench):
    # given a disk for the outputs that is smaller than one model
    if os.getuid() != 0:
        lacks("root, for a mount namespace")
    (disk := bench.folder / "disk").mkdir()
    script = 'mount -t tmpfs -o size=4m none "$0" && echo && cat'
    words, pipe = ["unshare", "--mount", "sh", "-c", script, disk], subprocess.PIPE
    holder = bench.enter_context(subprocess.Popen(words, stdin=pipe, stdout=pipe))
    assert holder.stdout.readline()
    inside = ["nsenter", "--mount", f"--target={holder.pid}", f"--wd={bench.folder}"]
    sweeps.speed_up()

    # when
    run = bench.run("a", "ssh", f"count = 3\noutputs = ['model']\noutputs_to = '{disk}'")
    run.up(prefix=inside)
    # Make space after a failure too, because `down` would wait for it.
    enlarge = [*inside, "mount", "-o", "remount,size=64m", disk]
    bench.callback(subprocess.run, enlarge, check=True)
    until(lambda: sum("space" in str(node["error"]) for node in run.nodes()) == 2, run.nodes)

    # then
    assert [node["result"] for node in run.nodes()] == [None] * 3
    assert len(sweeps.folders()) == len(sweeps.started()) == 2

    # when there is space again, then
    subprocess.run(enlarge, check=True)
    assert run.process.wait(DEADLINE_S) == 0, run.log.read_text()
    assert len(sweeps.started()) == 3
    for node in run.nodes():
        original = bench.shared / "a" / node["node"] / "model"
        subprocess.run([*inside, "cmp", original, f"{node['outputs']}/model"], check=True)
