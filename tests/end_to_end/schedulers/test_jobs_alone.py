"""By default, a job in Slurm's queue needs no reconciler."""

import json
import os
import signal
import sys

import pytest

from tests.kits.process.process_kit import paths_under
from tests.kits.schedulers.alice import PROGRAM, Alice
from tests.kits.schedulers.box import HOME
from tests.kits.schedulers.queued_jobs import (
    HELD,
    SECRET,
    ends,
    results,
    run_to_the_end,
    runs,
    stored,
    submit,
    submit_and_leave,
    up_with,
    watched_states,
    write,
)
from tests.kits.schedulers.slurm_cluster import Slurm
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

pytestmark = [pytest.mark.server, pytest.mark.timeout(300)]
proof = pytest.mark.proof


@pytest.fixture
def alice(running_slurm):
    with Alice(running_slurm) as made:
        made.words.append(f"TOKEN={SECRET}")
        yield made
    running_slurm.clear()


def queue_two_tasks(alice):
    """Queue a task that succeeds and one that fails, kill `up`, and return their job ids."""
    (alice.folder / "train.sh").write_text('echo "lr $lr, token $KEY"; cat made >model; exit $code')
    write(
        alice,
        f"""{HELD}
        matrix = [{{ lr = "a:b", code = 0 }}, {{ lr = "c d", code = 3 }}]
        copy = "."
        env.KEY = "env:TOKEN"
        setup = "echo setup >>~/runs; printf %s $KEY | wc -c >made"
        command = "echo command >>~/runs; sh train.sh"
        restart = "never"
        outputs = ["model"]
        """,
    )
    return submit_and_leave(alice, 2)


@pytest.mark.parametrize("has_passes", [True, *proofs(False)])
def test_a_sweep_that_takes_turns_can_be_left_only_if_slurm_runs_the_reconciler(alice, has_passes):
    write(alice, f"{HELD}\ncount = 2\nparallel = 1\ncommand = 'true'\nrestart = 'never'")
    if has_passes:
        file, table = alice.folder / "cluster.toml", "[providers.cluster]"
        file.write_text(file.read_text().replace(table, f"{table}\nreconciler = 'job'"))

    alice("up -d --no-wait")

    if has_passes:
        assert json.loads(alice("wait --can-leave --json"))["leaving"]["safe"] == "now"
        until(lambda: "next pass" in alice("status"), "the first reconciler has exited")
        assert "you can leave now: Slurm" in alice("status")
    else:
        assert 'to leave sooner, set reconciler = "job"' in alice("status")
        until(lambda: "job-0 would finish" in alice("status -v"), "the queued job can start alone")
        alice("cancel job-1")
        until(lambda: "you can leave now, but" in alice("status"), "only wall times are in the way")
    alice("down")


def test_queued_slurm_jobs_run_without_a_reconciler_and_keep_their_results_for_later(
    alice,
):
    # given
    jobs = queue_two_tasks(alice)
    assert "queued jobs (job-0, job-1) start by themselves" in alice("status", code=1)

    # when
    told_by_slurm = run_to_the_end(alice, jobs)

    # then
    assert sorted(told_by_slurm) == [("COMPLETED", "0:0"), ("FAILED", "3:0")]
    files = [one for one in paths_under(alice.cluster.home, "*") if one.is_file()]
    assert [one for one in files if SECRET.encode() in one.read_bytes()] == []
    first, second = results(alice, code=5)
    assert (first["result"], first["last_failure"]) == ("succeeded", None)
    assert (second["result"], second["exit_code"]) == ("failed", 3)
    assert "batch script" not in second["error"]
    assert (alice.folder / "outputs/job-0/model").read_text() == f"{len(SECRET)}\n"
    assert alice("logs job-0").startswith("lr a:b, token ")
    assert SECRET not in alice("logs job-0")
    assert (sorted(runs(alice)), alice.left()) == (["command"] * 2 + ["setup"] * 2, [])


def test_a_queued_job_reads_the_target_that_its_setup_has_made_for_a_link_in_an_input(alice):
    for name in "set", "build":
        (alice.folder / name).mkdir()
    (alice.folder / "build/vocab").write_text("laptop\n")
    (alice.folder / "set/vocab").symlink_to("../build/vocab")
    keys = 'inputs.set = "set"\nsetup = "mkdir build && echo node >build/vocab"'
    write(alice, f'{HELD}\n{keys}\ncommand = "cat set/vocab >>~/runs"\nrestart = "never"')

    run_to_the_end(alice, submit_and_leave(alice))

    assert runs(alice) == ["node"]
    assert results(alice)[0]["result"] == "succeeded"


class TestJobsThatEndedWithoutAReconciler:
    """These tests share one run, and none of them collects its results."""

    @pytest.fixture(scope="class")
    @staticmethod
    def alice(running_slurm):
        with Alice(running_slurm) as alice:
            alice.words.append(f"TOKEN={SECRET}")
            run_to_the_end(alice, queue_two_tasks(alice))
            yield alice
        running_slurm.clear()

    def test_status_shows_exit_codes_before_the_jobs_results_are_fetched(self, alice):
        assert [(n["state"], n["exit_code"]) for n in alice.nodes()] == [
            ("finishing", 0),
            ("failed", 3),
        ]
        said = alice("status", code=1)
        assert "2 of 2 jobs ended, 2 not collected yet" in said and "queued" not in said
        assert said.count("`wait` to collect its result") == 2

    def test_results_command_lists_uncollected_jobs_and_suggests_the_wait_command(self, alice):
        table = json.loads(alice("results --json"))
        assert [row["state"] for row in table["rows"]] == ["finishing", "failed"]
        assert "`wait` collects the results" in table["warnings"][0]

    def test_fetch_command_suggests_the_wait_command_for_collecting_a_succeeded_jobs_outputs(
        self, alice
    ):
        said = alice.run("sh", "-c", f"{PROGRAM} fetch 2>&1 || true")
        assert "succeeded: job-0" in said and "`wait` collects" in said and "queued" not in said

    def test_status_from_the_python_api_warns_that_jobs_it_shows_as_queued_may_already_have_ended(
        self, alice
    ):
        ask = "import cluster_reconciler as c; print(*c.connect().status().warnings)"
        assert "may have ended, which `status` shows" in alice.run(sys.executable, "-c", ask)

    def test_the_ps_and_logs_commands_warn_that_their_information_is_out_of_date(self, alice):
        for verb in ("ps", "logs"):
            assert "`wait` updates it" in alice.run("sh", "-c", f"{PROGRAM} {verb} 2>&1")


@pytest.mark.parametrize("top", [pytest.param("", marks=proof), "unattended = 0"])
def test_slurm_records_a_jobs_exit_code_when_a_reconciler_is_connected_to_the_job(alice, top):
    # given
    write(
        alice,
        'count = 2\ncommand = "exit $((CLUSTER_RECONCILER_INDEX * 3))"\nrestart = "never"',
        top,
    )
    earlier = alice.cluster.jobs("all")

    # when
    alice("up", code=5)

    # then
    jobs = alice.cluster.jobs("all").keys() - earlier.keys()
    assert sorted(ends(alice, jobs)) == [("COMPLETED", "0:0"), ("FAILED", "3:0")]


@pytest.mark.parametrize("export", ["ALL", *proofs("NONE")])
def test_a_failed_setup_fails_the_job_without_running_its_command(alice, export):
    # given
    write(
        alice,
        f"""sbatch = "--hold --export={export}"
        setup = "echo no such package >&2; exit 7"
        command = "echo command >>~/runs"
        restart = "never"
        """,
    )

    # when
    told_by_slurm = run_to_the_end(alice, submit_and_leave(alice))

    # then
    [node] = results(alice, code=5)
    assert (told_by_slurm, node["exit_code"]) == ([("FAILED", "7:0")], 7)
    assert node["error"].startswith("`setup` exited with code 7")
    assert "no such package" in node["error"]
    assert (runs(alice), alice.left()) == ([], [])


def test_the_exit_code_is_recovered_after_slurm_has_purged_the_job(tmp_path):
    with Slurm(tmp_path, "MinJobAge=2") as slurm, Alice(slurm) as alice:
        # given a job that has ended alone an hour ago
        write(alice, f'{HELD}\ncommand = "exit 7"\nrestart = "never"')
        [job] = submit_and_leave(alice)
        slurm.admin("scontrol", "release", job)
        until(lambda: not slurm.jobs("all"), "Slurm has forgotten it")
        machines = f"{HOME}/.local/state/cluster-reconciler/machines"
        alice.run("find", machines, "-exec", "touch", "-hd", "1 hour ago", "{}", "+")

        # when
        [node] = results(alice, code=5)

        # then
        assert node["exit_code"] == 7
        assert f"job-0 had ended: its machine with the id {job} no longer runs" in alice("events")


def test_a_new_reconciler_attaches_to_a_slurm_job_that_started_unattended_without_restarting_it(
    alice,
):
    # given
    command = "echo command >>~/runs; echo early; until [ -e ~/go ]; do sleep 0.1; done; echo late"
    write(alice, f'{HELD}\nsetup = "echo setup >>~/runs"\ncommand = "{command}"\nrestart = "never"')
    [job] = submit_and_leave(alice)
    alice.cluster.admin("scontrol", "release", job)
    until(lambda: "command" in runs(alice), "it runs")

    # when
    up = alice.up()
    until(lambda: watched_states(alice) == ["running"], "it is attached")
    (alice.cluster.home / "go").touch()

    # then
    assert up.outer.wait(DEADLINE_S) == 0
    assert (runs(alice), alice("logs job-0")) == (["setup", "command"], "early\nlate\n")
    assert (ends(alice, [job]), alice.left()) == ([("COMPLETED", "0:0")], [])


def test_a_retry_on_the_same_machine_does_not_repeat_the_setup(alice):
    # given
    command = "echo command >>~/runs; sleep 3; [ $CLUSTER_RECONCILER_TRY = 2 ]"
    write(
        alice,
        f"""setup = "echo setup >>~/runs; echo 1 >made-by-setup"
        command = "{command}"
        restart = "on-failure"
        """,
    )

    # when
    alice("up")

    # then the file of the setup does not count as a result that must be kept
    assert (runs(alice), alice.left()) == (["setup", "command", "command"], [])
    assert "may still run" not in alice("events")


@pytest.mark.parametrize(("edit", "stays"), [("echo new$X", True), ("echo $X", False)])
def test_a_job_that_is_edited_in_the_queue_runs_the_new_command(alice, edit, stays):
    # given
    group = HELD + '\ncommand = "{} >>~/runs"\nenv.X = "{}"\nrestart = "never"'
    write(alice, group.format("echo old", ""))
    up = submit(alice)
    [before] = alice.machines()

    # when the command changes, or also `env`, which Slurm has got with the job
    write(alice, group.format(edit, "" if stays else "new"))
    alice("apply --yes --no-wait")

    def is_stored():
        starts = paths_under(alice.cluster.home, "stored-start")
        return any(edit.encode() in one.read_bytes() for one in starts)

    until(is_stored, "the new start is stored")
    up.kill()
    [after] = alice.machines()
    run_to_the_end(alice, [after])

    # then
    assert (runs(alice), after == before) == (["new"], stays)
    assert [node["result"] for node in results(alice)] == ["succeeded"]


def test_a_job_cancelled_in_the_slurm_queue_is_resubmitted_even_with_restarts_disabled(alice):
    # given
    write(alice, f'{HELD}\ncommand = "echo command >>~/runs"\nrestart = "never"')
    [first] = submit_and_leave(alice)
    alice.cluster.admin("scancel", first)

    # when
    up = alice.up()
    until(lambda: alice.machines() not in ([], [first]), "it is submitted again")
    run_to_the_end(alice, alice.machines())

    # then
    assert (up.outer.wait(DEADLINE_S), runs(alice), alice.left()) == (0, ["command"], [])


def test_down_command_cancels_a_queued_job_and_leaves_nothing_behind(alice):
    # given
    write(alice, f'{HELD}\ncommand = "echo command >>~/runs"\nrestart = "never"\noutputs = ["m"]')
    submit_and_leave(alice)

    # when
    alice("down")

    # then
    assert (runs(alice), alice.left()) == ([], [])


def test_a_finished_job_is_not_repeated_after_the_state_file_is_lost(alice):
    # given
    write(
        alice,
        f'{HELD}\ncommand = "echo command | tee -a m >>~/runs"\nrestart = "never"\noutputs = ["m"]',
    )
    run_to_the_end(alice, submit_and_leave(alice))
    for path in paths_under(alice.cluster.home, "store.json*"):
        alice.run("rm", "-r", f"{HOME}/{path.relative_to(alice.cluster.home)}")

    # when
    alice(f"up --timeout {DEADLINE_S}")

    # then
    assert (alice.folder / "outputs/job-0/m").read_text() == "command\n"
    assert (runs(alice), alice.left()) == (["command"], [])


def test_a_slurm_job_started_without_a_reconciler_is_stopped_in_time_to_save_before_its_wall_time(
    alice,
):
    # given
    command = "trap 'echo saved >checkpoint; exit' TERM; sleep 600 & wait"
    write(
        alice,
        f'{HELD}\ntime = "1m"\ncommand = "{command}"\nrestart = "never"\noutputs = ["checkpoint"]',
    )

    # when
    told_by_slurm = run_to_the_end(alice, submit_and_leave(alice))

    # then
    [node] = results(alice, code=5)
    assert told_by_slurm == [("FAILED", "143:0")]
    assert "wall time" in node["error"]
    assert (alice.folder / "outputs/job-0/checkpoint").read_text() == "saved\n"


def test_status_warns_that_a_queued_job_will_not_start_its_command_until_a_reconciler_runs_again(
    alice,
):
    # given
    write(alice, f'{HELD}\ncommand = "true"\nrestart = "never"', 'unattended = "72h"')
    up = alice.up()
    files = lambda: paths_under(alice.cluster.home, "status.json")
    until(lambda: any('"queue"' in one.read_text() for one in files()), "it is queued")

    # when
    up.kill()

    # then
    assert "queued nodes (job-0) do not start their commands until" in alice("status", code=1)


@pytest.mark.parametrize("is_there", [True, False])
def test_the_workdir_is_checked_when_the_job_starts_and_not_when_it_is_submitted(alice, is_there):
    # given an output that appears while the job is queued
    alice.run("mkdir", "lab")
    group = 'workdir = "lab"\ncommand = "echo new >b"\nrestart = "never"\noutputs = ["a", "b"]'
    write(alice, f"{HELD}\n{group}\nrequire_outputs = false")
    jobs = submit_and_leave(alice)
    alice.run("sh", "-c", "echo other >lab/a" if is_there else "mv lab away")

    # when
    [(state, _)] = run_to_the_end(alice, jobs)

    # then
    if is_there:
        assert (state, results(alice)[0]["missing_outputs"]) == ("COMPLETED", ["a"])
        assert (alice.folder / "lab/b").read_text() == "new\n"
    else:
        alice.run("mv", "away", "lab")
        assert state == "FAILED"
        assert "is not an accessible folder" in results(alice, code=5)[0]["error"]


def test_with_unattended_0_a_slurm_job_ends_soon_after_its_reconciler_is_killed(alice):
    # given a reconciler with the idle timer, and no other timer that could end the job
    group = '[groups.job]\nprovider = "cluster"\ncommand = "exec sleep 3600"\nrestart = "never"'
    alice.write(f"unattended = 0\n{group}", f"lost_after = {NEVER_S}")
    up = alice.start(PROGRAM, "up")
    until(lambda: [n["state"] for n in alice.nodes()] == ["running"], "it runs")

    # when
    up.kill()

    # then
    until(lambda: not alice.machines(), "the job ends")


def test_a_command_that_exits_0_just_as_its_slurm_job_is_cancelled_counts_as_failed(alice):
    # given a reconciler that hears of the exit and the cancellation together
    write(alice, 'command = "until [ -e ~/go ]; do sleep 0.1; done"\nrestart = "never"')
    up = alice.up()
    until(lambda: [n["state"] for n in alice.nodes()] == ["running"], "it runs")
    os.kill(up.pid, signal.SIGSTOP)
    (alice.cluster.home / "go").touch()
    [record] = paths_under(alice.cluster.home, "state.json")
    until(lambda: '"ended"' in record.read_text(), "it has exited")
    alice.cluster.admin("scancel", *alice.machines())
    until(lambda: not alice.machines(), "the job has ended")

    # when
    os.kill(up.pid, signal.SIGCONT)
    up.outer.send_signal(signal.SIGCONT)  # `nsenter` stops with its child.

    # then
    assert up.outer.wait(DEADLINE_S) == 5


def test_restarting_a_queued_slurm_job_resubmits_it_with_the_current_values_of_its_env_file(alice):
    # given
    (alice.folder / "vars").write_text("LR=old\n")
    write(alice, f'{HELD}\nenv_file = "vars"\ncommand = "echo $LR >>~/runs"\nrestart = "never"')
    up = submit(alice)
    before = alice.machines()

    # when
    (alice.folder / "vars").write_text("LR=new\n")
    alice("restart job-0 --no-wait")
    until(lambda: alice.machines() not in ([], before), "it is submitted again")
    run_to_the_end(alice, alice.machines())

    # then
    assert (up.outer.wait(DEADLINE_S), runs(alice)) == (0, ["new"])


@pytest.mark.parametrize("is_queued", [True, False])
def test_an_output_declared_after_submission_counts_as_missing_if_the_file_predates_the_job(
    alice, is_queued
):
    # given
    alice.run("sh", "-c", "mkdir lab; echo old >lab/model")
    command = "echo command >>~/runs; until [ -e ~/go ]; do sleep 0.1; done; echo new >b"
    group = f'{HELD}\nworkdir = "lab"\ncommand = "{command}"\nrestart = "never"\noutputs = '
    write(alice, group + '["b"]')
    up = submit(alice)
    if not is_queued:
        alice.cluster.admin("scontrol", "release", *alice.machines())
        until(lambda: runs(alice), "it runs")

    # when
    write(alice, group + '["b", "model"]')
    alice("apply --yes --no-wait")
    alice.cluster.admin("scontrol", "release", *alice.machines(), check=False)
    (alice.cluster.home / "go").touch()

    # then
    assert (up.outer.wait(DEADLINE_S), alice.nodes()[0]["missing_outputs"]) == (5, ["model"])
    assert (alice.folder / "outputs/job-0/b").read_text() == "new\n"


ENDLESS_STORING = """
import asyncio, os
from cluster_reconciler.executors.providers.remote.agent.node import RemoteNode
async def store_start(*_):
    {}
RemoteNode.store_start = store_start
"""


def test_a_job_runs_exactly_once_if_slurm_starts_it_while_its_files_are_still_uploading(alice):
    # given
    write(alice, 'copy = "."\ncommand = "echo command >>~/runs"\nrestart = "never"')
    earlier = alice.cluster.jobs("all")

    # when
    alice.run(*up_with(ENDLESS_STORING.format("await asyncio.Event().wait()")))

    # then
    assert (runs(alice), len(alice.cluster.jobs("all").keys() - earlier.keys())) == (["command"], 1)


def test_a_slurm_job_cancelled_before_it_was_given_its_command_is_resubmitted_without_using_a_retry(
    alice,
):
    # given a reconciler that has died just before
    write(alice, f'{HELD}\ncommand = "echo command >>~/runs"\nrestart = "never"')
    alice.run(*up_with(ENDLESS_STORING.format("os._exit(9)")), code=9)
    [first] = alice.machines()
    alice.cluster.admin("scancel", first)

    # when
    up = alice.up()
    until(lambda: alice.machines() not in ([], [first]), "it is submitted again")
    run_to_the_end(alice, alice.machines())

    # then
    assert (up.outer.wait(DEADLINE_S), runs(alice)) == (0, ["command"])


def test_a_job_without_retries_fails_when_its_setup_command_exceeds_the_wall_time(alice):
    setup = "echo setup >>~/runs; sleep 600"
    write(alice, f'time = "1m"\nsetup = "{setup}"\ncommand = "true"\nrestart = "never"')

    alice("up", code=5)

    assert runs(alice) == ["setup"]


@proof
def test_up_command_fails_for_a_job_that_can_never_start_even_with_a_long_poll_interval(alice):
    write(alice, 'time = "5h"\ncommand = "true"\nrestart = "never"')
    with (alice.folder / "cluster.toml").open("a") as file:
        file.write('poll_interval = "11s"\n')

    code = alice.up().outer.wait(DEADLINE_S)

    assert (code != 0, "lower `time`" in alice.log.read_text()) == (True, True)


@proof
def test_up_command_fails_if_a_slurm_job_released_from_hold_exceeds_the_partitions_time_limit(
    alice,
):
    # given a hold, which hides that the site adds a time above the partition's limit
    sbatch = alice.own_programs / "sbatch"
    sbatch.write_text('#!/bin/sh\nexec /usr/bin/sbatch --time=5:00:00 "$@"')
    sbatch.chmod(0o755)
    write(alice, f'{HELD}\ncommand = "true"\nrestart = "never"')
    up = submit(alice)

    # when
    alice.cluster.admin("scontrol", "release", *alice.machines())

    # then
    assert up.outer.wait(DEADLINE_S) != 0
    assert "job-0 gets no machine" in (said := alice.log.read_text())
    assert ("lower `time`" in said, "its turn has come" in said, alice.left()) == (True, False, [])


def test_down_command_ends_a_job_whose_folder_cannot_be_written(alice):
    # given a queued job whose start cannot be withdrawn
    write(alice, f'{HELD}\ncommand = "echo command >>~/runs"\nrestart = "never"')
    submit_and_leave(alice)
    alice.run("sh", "-c", "chmod -R a-w ~/.local/state/cluster-reconciler/machines")

    # when
    alice("down --timeout 30", code=None)

    # then
    assert (alice.machines(), runs(alice)) == ([], [])
    assert json.loads(alice("ps --json"))["runs"] == []


def test_a_failed_job_whose_folder_has_become_unwritable_still_releases_its_slurm_allocation(alice):
    # given a command after which no file can be made beside its working folder
    command = "chmod a-w ~/.local/state/cluster-reconciler/machines/*; exit 1"
    keys = 'restart = "on-failure"\nretries = 2\nrestart_on = "same-machine"'
    write(alice, f'command = "{command}"\n{keys}', top="")

    # when
    said = alice(f"up --timeout {DEADLINE_S}", code=5)

    # then
    assert ("cannot be stopped" in said, alice.machines()) == (False, [])


OVERTAKEN = """
import subprocess, sys
from cluster_reconciler.actors.interfaces.cli.up import detached
def launch_late(*words, launch=detached.launch_reconciler):
    subprocess.run([sys.executable, "-m", "cluster_reconciler", "up"], check=True)
    return launch(*words)
detached.launch_reconciler = launch_late
"""


def test_wait_command_does_not_rerun_jobs_if_the_run_ends_just_before_it_starts_a_reconciler(alice):
    # given
    write(alice, f'{HELD}\ncommand = "echo command >>~/runs"\nrestart = "never"')
    run_to_the_end(alice, submit_and_leave(alice))

    # when the run ends between the decision to take over and the start of that reconciler
    said = alice.run(*up_with(OVERTAKEN)[:-1], "wait", f"--timeout={DEADLINE_S}")

    # then
    assert (said.count("1 of 1 job succeeded"), alice.left()) == (2, [])


def test_up_command_fails_and_names_a_mistyped_sbatch_option(alice):
    write(alice, 'sbatch = "--exlusive"\ncommand = "true"\nrestart = "never"')

    code = alice.up().outer.wait(DEADLINE_S)

    assert (code != 0, "'--exlusive'; check `sbatch`" in alice.log.read_text()) == (True, True)


def test_cancelled_and_removed_tasks_leave_the_queue_and_the_rest_runs_without_a_reconciler(alice):
    keys = f'{HELD}\nrestart = "never"\ncommand = "echo old$x >>~/runs"'
    write(alice, f"{keys}\nmatrix.x = [1, 2, 3]")
    up = submit(alice, 3)

    alice("cancel x=1 --no-wait")
    write(alice, f"{keys.replace('old', 'new')}\nmatrix.x = [1, 2]")
    alice("apply --no-restart --yes --no-wait")
    until(lambda: len(alice.machines()) == len(stored(alice)) == 1, "two have left the queue")
    up.kill()
    run_to_the_end(alice, alice.machines())

    assert [node["result"] for node in results(alice)] == ["cancelled", "succeeded"]
    assert (runs(alice), alice.left()) == (["old2"], [])
