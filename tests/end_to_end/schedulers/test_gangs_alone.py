"""By default, a gang that is one job of Slurm needs no reconciler."""

import json

import pytest

from tests.kits.process.process_kit import paths_under
from tests.kits.schedulers.alice import Alice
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
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.server, pytest.mark.timeout(300)]
proof = pytest.mark.proof

SLURM = {"hosts": 3, "accounting": True}
FACTS = "echo $RANK/$WORLD_SIZE $(uname -n) $MASTER_ADDR $PET_MASTER_ADDR $CLUSTER_RECONCILER_PEERS"
BEGINS = "echo command$RANK >>~/runs"
PLAIN = """count = 2
restart = "never"
outputs = ["result"]
command = "echo at $MASTER_ADDR >result"
"""
WAITS = "until [ -e ~/go ]; do sleep 0.1; done"


@pytest.fixture
def alice(running_slurm):
    with Alice(running_slurm) as made:
        made.words.append(f"TOKEN={SECRET}")
        yield made
    running_slurm.clear()


def gang(alice, command, count=2, *, more=HELD, setup="", restart="never", provider=""):
    keys = f'count = {count}\ntogether = true\nrestart = "{restart}"\noutputs = ["result"]\n{more}'
    write(alice, f"{keys}\nsetup = '''{setup}'''\ncommand = '''{command}'''")
    with (alice.folder / "cluster.toml").open("a") as file:
        file.write(provider)


def outputs(alice):
    return [one.read_text().strip() for one in sorted(alice.folder.glob("outputs/job-*/result"))]


def next_job(alice, *earlier):
    until(lambda: {*alice.machines()} - {*earlier}, "it is submitted again")
    return alice.machines()


def failures(alice):
    events = map(json.loads, alice("events --json").splitlines())
    return [(one["node"], one["text"]) for one in events if one["kind"] == "failed"]


def test_a_queued_gang_runs_without_a_reconciler_and_the_wait_command_collects_its_results(alice):
    # given a gang in the queue whose last member is slow to set up, and no reconciler
    setup = "[ $RANK = 2 ] && sleep 2; echo setup >>~/runs; printf %s $KEY | wc -c >made"
    command = f"{BEGINS}; {FACTS} $(cat made) >result; echo token $KEY"
    gang(alice, command, 3, more=f'{HELD}\nenv.KEY = "env:TOKEN"', setup=setup)
    [job] = submit_and_leave(alice, 3)
    assert "queued jobs (job-0, job-1, job-2) start by themselves" in alice("status", code=1)
    files = [one for one in paths_under(alice.cluster.home, "*") if one.is_file()]
    assert [one for one in files if SECRET.encode() in one.read_bytes()] == []

    # when
    run_to_the_end(alice, [job])

    # then no command has begun before the last setup had ended
    assert runs(alice)[:3] == ["setup"] * 3
    assert alice.cluster.record(job) == ("COMPLETED", "0:0")
    files = [one for one in paths_under(alice.cluster.home, "*") if one.is_file()]
    assert [one for one in files if SECRET.encode() in one.read_bytes()] == []
    assert [(n["state"], n["exit_code"]) for n in alice.nodes()] == [("finishing", 0)] * 3
    assert [(n["result"], n["last_failure"]) for n in results(alice)] == [("succeeded", None)] * 3
    assert outputs(alice) == [f"{n}/3 n{n + 1} n1 n1 n1,n2,n3 {len(SECRET)}" for n in range(3)]
    assert alice("logs job-1").startswith("token ")
    assert (sorted(runs(alice)[3:]), alice.left()) == (["command0", "command1", "command2"], [])


@pytest.mark.parametrize("part", ["command", pytest.param("setup", marks=proof)])
def test_a_failing_gang_member_ends_the_whole_slurm_job_with_that_members_exit_code(alice, part):
    # given a member that fails once the others have got as far
    others_are_there = "until [ -e ~/at0 ] && [ -e ~/at2 ]; do sleep 0.1; done"
    fails = f"touch ~/at$RANK; if [ $RANK = 1 ]; then {others_are_there}; exit 3; fi"
    saves = "trap 'echo saved >result; exit 0' TERM"
    command = f"{BEGINS}; {saves}; {fails}; while :; do sleep 0.1; done"
    gang(alice, command, 3, setup=fails if part == "setup" else "")
    [job] = submit_and_leave(alice, 3)

    # when
    run_to_the_end(alice, [job])

    # then the exit with 0 of those that were stopped is no success
    assert alice.cluster.record(job) == ("FAILED", "3:0")
    assert [node["state"] for node in alice.nodes()] == ["failed"] * 3
    nodes = results(alice, code=5)
    assert [node["result"] for node in nodes] == ["failed"] * 3
    assert all("job-1 failed first" in n["error"] and "code 3" in n["error"] for n in nodes)
    has_run = part == "command"
    assert (len(runs(alice)), outputs(alice)) == (3 * has_run, ["saved"] * 2 * has_run)
    assert alice.left() == []


def test_a_new_reconciler_retries_a_gang_that_failed_while_no_reconciler_was_running(alice):
    # given
    fails = "[ $RANK = 0 ] && sleep 600; until grep -q command0 ~/runs; do sleep 0.1; done; exit 3"
    command = f"{BEGINS}; [ $CLUSTER_RECONCILER_TRY = 2 ] || {{ {fails}; }}"
    gang(alice, f"{command}; {FACTS} >result", restart="on-failure")
    run_to_the_end(alice, submit_and_leave(alice, 2))

    # when
    up = alice.up()
    run_to_the_end(alice, next_job(alice))

    # then
    assert (up.outer.wait(DEADLINE_S), len(runs(alice)), len(outputs(alice))) == (0, 4, 2)


@pytest.mark.parametrize("first", ["true", *proofs(WAITS)])
def test_a_new_reconciler_restarts_no_member_of_a_running_or_partly_finished_slurm_gang(
    alice, first
):
    # given
    command = f"{BEGINS}; if [ $RANK = 0 ]; then {first}; else {WAITS}; fi; {FACTS} >result"
    gang(alice, command, setup="echo setup >>~/runs")
    [job] = submit_and_leave(alice, 2)
    alice.cluster.admin("scontrol", "release", job)
    until(lambda: len(runs(alice)) == 4, "it runs")
    if first == "true":
        until(lambda: "ended: " in alice.cluster.admin("squeue", "-ho%k"), "one has left")

    # when
    up = alice.up()
    until(lambda: watched_states(alice)[1:] == ["running"], "it is attached")
    (alice.cluster.home / "go").touch()

    # then
    assert (up.outer.wait(DEADLINE_S), len(runs(alice)), failures(alice)) == (0, 4, [])
    assert outputs(alice) == ["0/2 n1 n1 n1 n1,n2", "1/2 n2 n1 n1 n1,n2"]
    assert (alice.cluster.record(job), alice.left()) == (("COMPLETED", "0:0"), [])


@pytest.mark.parametrize("provider", ["", "state_dir = '/dev/shm/own'"])
def test_gang_members_start_their_commands_only_after_setup_has_succeeded_on_all_members(
    alice, provider
):
    # given a setup that fails once, with and without a shared disk
    setup = (
        "if [ $RANK = 1 ]; then sleep 2; [ $CLUSTER_RECONCILER_TRY = 2 ]; fi && echo setup >>~/runs"
    )
    command = f"{BEGINS}; {FACTS} >result"
    gang(alice, command, more="", setup=setup, restart="on-failure", provider=provider)
    earlier = alice.cluster.jobs("all")

    # when
    alice("up")

    # then
    assert (runs(alice)[:2], len(runs(alice))) == (["setup"] * 2, 4)
    assert outputs(alice) == ["0/2 n1 n1 n1 n1,n2", "1/2 n2 n1 n1 n1,n2"]
    assert ends(alice, alice.cluster.jobs("all").keys() - earlier.keys()) == [("COMPLETED", "0:0")]


STORES_ONE = """
import asyncio, os
from cluster_reconciler.executors.providers.remote.agent.node import RemoteNode
store, is_stored = RemoteNode.store_start, asyncio.Event()
async def store_start(node, *arguments):
    if node.identity.node == "job-1":
        await is_stored.wait()
        os._exit(9)
    await store(node, *arguments)
    is_stored.set()
RemoteNode.store_start = store_start
"""


@pytest.mark.parametrize("is_over", [False, *proofs(True)])
def test_a_multi_node_slurm_job_waits_until_every_node_has_received_its_command(alice, is_over):
    # given a reconciler that has died between the two
    gang(alice, f"{BEGINS}; {FACTS} >result", setup="echo setup$RANK >>~/runs")
    alice.run(*up_with(STORES_ONE), code=9)
    [job] = alice.machines()
    alice.cluster.admin("scontrol", "release", job)
    until(lambda: paths_under(alice.cluster.home, "at-start.*"), "one is set up")
    if is_over:  # As after its idle time.
        first = alice.cluster.on_host("n2", "pgrep", "-of", "^python3 .*class FirstProcess")
        alice.cluster.on_host("n2", "kill", first.strip())
        until(lambda: not alice.machines(), "the job has ended")
    assert runs(alice) == ["setup0"]

    # when
    up = alice.up()
    if is_over:
        run_to_the_end(alice, next_job(alice))

    # then no try is lost
    assert up.outer.wait(DEADLINE_S) == 0
    assert sorted(runs(alice)) == ["command0", "command1", *["setup0"] * (1 + is_over), "setup1"]
    assert outputs(alice) == ["0/2 n1 n1 n1 n1,n2", "1/2 n2 n1 n1 n1,n2"]


@pytest.mark.parametrize("is_watched", [False, *proofs(True)])
def test_a_gang_cancelled_in_the_slurm_queue_is_resubmitted_without_using_a_retry(
    alice, is_watched
):
    # given
    gang(alice, f"{BEGINS}; {FACTS} >result", 3)
    up = submit(alice, 3)
    [first] = alice.machines()
    if not is_watched:
        up.kill()

    # when
    alice.cluster.admin("scancel", first)
    up = up if is_watched else alice.up()
    run_to_the_end(alice, next_job(alice, first))

    # then
    assert (up.outer.wait(DEADLINE_S), len(runs(alice)), alice.left()) == (0, 3, [])


@pytest.mark.parametrize(
    ("edit", "count", "stays"), [("", 2, True), *proofs(('env.X = "1"', 2, False), ("", 3, False))]
)
def test_a_gang_scheduled_job_whose_command_is_edited_while_it_is_queued_runs_the_new_command(
    alice, edit, count, stays
):
    # given
    gang(alice, "echo old >result")
    up = submit(alice, 2)
    [before] = alice.machines()

    # when
    gang(alice, "echo edited$X $WORLD_SIZE >result", count, more=f"{HELD}\n{edit}")
    alice("apply --yes --no-wait")

    def are_stored():
        starts = paths_under(alice.cluster.home, "stored-start")
        return sum(b"echo edited" in one.read_bytes() for one in starts) == count

    until(are_stored, "the new starts are stored")
    up.kill()
    [after] = alice.machines()
    run_to_the_end(alice, [after])

    # then
    assert [node["result"] for node in results(alice)] == ["succeeded"] * count
    assert outputs(alice) == [f"edited{'1' * bool(edit)} {count}"] * count
    assert (after == before, alice.left()) == (stays, [])


def test_down_command_cancels_a_queued_gang_and_leaves_nothing_behind(alice):
    gang(alice, BEGINS)
    submit_and_leave(alice, 2)

    alice("down")

    assert (runs(alice), alice.left()) == ([], [])


@proof
def test_a_queued_slurm_gang_with_a_single_member_runs_to_success_without_a_reconciler(alice):
    gang(alice, f"{FACTS} >result", 1)

    run_to_the_end(alice, submit_and_leave(alice))

    assert ([n["result"] for n in results(alice)], outputs(alice)) == (
        ["succeeded"],
        ["0/1 n1 n1 n1 n1"],
    )


@proof
@pytest.mark.parametrize("was_gang", [False, True])
def test_queued_slurm_jobs_are_resubmitted_when_their_group_becomes_or_stops_being_a_gang(
    alice, was_gang
):
    # given
    keys = f"{PLAIN}\n{HELD}\n"
    write(alice, keys + "together = true" * was_gang)
    up = submit(alice, 2)
    before = alice.machines()

    # when
    write(alice, keys + "together = true" * (not was_gang))
    alice("apply --yes --no-wait")

    def are_new():
        jobs = {*alice.machines()}
        return len(jobs) == 1 + was_gang and jobs.isdisjoint(before)

    until(are_new, "they are submitted again")
    run_to_the_end(alice, alice.machines())

    # then
    assert (up.outer.wait(DEADLINE_S), outputs(alice)) == (0, ["at" if was_gang else "at n1"] * 2)


DELAYS_ONE_MEMBER = """
import asyncio
from cluster_reconciler.executors.providers.remote.batch.stored_starts import UnattendedStarts
store = UnattendedStarts._write_start_request
async def store_late(starts, record, awaiting, session):
    if record.identity.attempt == 1 and awaiting.asked.boot.lifecycle.together:
        await asyncio.Event().wait()
    await store(starts, record, awaiting, session)
UnattendedStarts._write_start_request = store_late
"""


@proof
def test_a_new_gang_gets_one_slurm_job_although_a_member_is_stopped_before_it_leaves_its_own(alice):
    # given two queued jobs
    write(alice, f"{PLAIN}\n{HELD}")
    up = alice.start(*up_with(DELAYS_ONE_MEMBER))
    until(lambda: len(stored(alice)) == 2, "the starts are stored")
    before = alice.machines()

    # when they become a gang, and only one finds that its job does not fit
    write(alice, f"{PLAIN}\n{HELD}\ntogether = true")
    alice("apply --yes --no-wait")
    next_job(alice, *before)
    until(lambda: len(alice.machines()) == 1, "only the gang's job is left")
    run_to_the_end(alice, alice.machines())

    # then
    assert (up.outer.wait(DEADLINE_S), outputs(alice)) == (0, ["at n1"] * 2)


@proof
def test_turning_a_gang_into_independent_jobs_restarts_them_without_the_gangs_env_variables(
    alice,
):
    # given
    gang(alice, f"{BEGINS}; sleep 600", more="")
    up = alice.up()
    until(lambda: len(runs(alice)) == 2, "it runs")

    # when its members become plain jobs in the same allocation
    write(alice, PLAIN)
    alice("apply --yes --no-wait")

    # then
    assert (up.outer.wait(DEADLINE_S), outputs(alice)) == (0, ["at"] * 2)


@proof
def test_a_slurm_gang_with_more_members_than_hosts_succeeds_without_using_a_retry(alice):
    gang(alice, "echo ${MASTER_ADDR:?} >result", 4, more="", setup="true")

    alice("up")

    assert (len(outputs(alice)), len({*outputs(alice)})) == (4, 1)


@proof
@pytest.mark.parametrize(
    ("count", "more"),
    [(2, 'sbatch = "--hold --nodes=1"'), (4, f'{HELD}\npartition = "p"')],
    ids=["asked for", "too few hosts"],
)
def test_status_warns_that_a_gang_of_separate_slurm_jobs_needs_a_reconciler_to_start(
    alice, count, more
):
    # given
    gang(alice, "echo ${MASTER_ADDR:?} >result", count, more=more, setup="true")
    up = alice.up()

    def are_queued():
        """By the status that outlasts the reconciler."""
        files = paths_under(alice.cluster.home, "status.json")
        nodes = [node for one in files for node in json.loads(one.read_text())["nodes"]]
        return [node["wait_kind"] for node in nodes if node["machine"]] == ["queue"] * count

    until(are_queued, "each has a job")

    # when
    up.kill()

    # then
    said = alice("status", code=1)
    assert "do not start their commands until" in said and "by themselves" not in said
    up = alice.up()
    run_to_the_end(alice, alice.machines())
    assert (up.outer.wait(DEADLINE_S), len(outputs(alice))) == (0, count)
