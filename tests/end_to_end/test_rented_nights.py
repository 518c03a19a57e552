"""A night without a reconciler at both clouds' stand-ins, through the command line.

The machines' shutdown timers fire only when a test advances them.
"""

import json
import os
import re
import signal
import time
from datetime import datetime

import pytest

from cluster_reconciler.actors.system.text import size_text
from cluster_reconciler.executors.node.keeper import timer
from cluster_reconciler.executors.providers.remote.machines.timers import LOGIN_S, RELEASE_S
from cluster_reconciler.executors.providers.remote.transport.channel import PING_S, PINGS_MAX
from tests.kits.clouds.cloud_clock import CENT_S, PATIENT, PRICE
from tests.kits.clouds.held_fetch import HELD_AT_BYTES, held_fetch
from tests.kits.clouds.rented_job import (
    HOUR,
    JOB,
    OUTPUTS,
    SPOT,
    STOP_S,
    await_job_end,
    clock,
    cloud,
    end_reconciler,
    has_job_ended,
    model,
)
from tests.kits.clouds.shutdown_timers import await_timer_check, expire_timers, seconds_left
from tests.kits.process.process_kit import paths_under
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

__all__ = ["clock", "cloud"]
pytestmark = [pytest.mark.server, pytest.mark.timeout(300)]
ON_VAST = pytest.mark.parametrize("cloud", ["vast", *proofs("ec2")], indirect=True)
ON_EC2 = pytest.mark.parametrize("cloud", ["ec2", *proofs("vast")], indirect=True)
"""Both clouds run the same timer, so CI checks most cases on one, and the other is a proof."""
STATED_S = 300
"""The seconds for which a machine stays on after its job."""
ALONE_S = 72 * HOUR
SOON_LOST = "lost_after = '2s'"
"""The provider's setting for tests in which a machine must be kept although that time has passed."""
BUDGET = "budget = { total = 5.00 }"
SECOND = "test $CLUSTER_RECONCILER_INDEX = 1 && exit; until"
RETRIES = f"restart = 'on-failure'\n{OUTPUTS}"


def start(cloud, keys=RETRIES, top=BUDGET, job=JOB):
    """Start an unattended job, and return the box on which it runs."""
    cloud.write(top, job + keys)
    cloud.project.up()
    cloud.project.until(lambda: "| began" in cloud.project.said(), "the job runs")
    return cloud.machines()[0].box


def leave(cloud, how):
    cloud.project.process.send_signal(signal.SIGKILL if how == "killed" else signal.SIGSTOP)
    if how == "killed":
        cloud.project.process.wait()


def end_and_stop(cloud, box, code=0, clock=None):
    """Let the job exit with `code`, and wait until its machine has stopped itself."""
    box.run(f"echo {code} >/run/code")
    await_job_end(box)
    expire_timers([box], cloud.is_stopped, within=STATED_S, clock=clock)


def morning(cloud, how):
    """Collect the result by a subcommand or the frozen `up`.  Return its exit code and output."""
    project = cloud.project
    if how != "frozen":
        return project.run(how)
    project.process.send_signal(signal.SIGCONT)
    return project.process.wait(DEADLINE_S), project.said()


def assert_collected(cloud, lines=("ran",)):
    assert (model(cloud), len(cloud.machines()), cloud.left()) == ([*lines], 1, [])


@pytest.mark.parametrize(
    ("cloud", "how"),
    [
        ("vast", "frozen"),
        ("vast", "down"),
        ("ec2", "up"),
        *proofs(("vast", "up"), ("vast", "wait")),
        *proofs(("ec2", "wait"), ("ec2", "frozen"), ("ec2", "down")),
    ],
    indirect=["cloud"],
)
def test_an_unattended_job_runs_once_and_its_result_is_fetched_from_the_stopped_machine(cloud, how):
    box = start(cloud)
    assert "machines bill until their timers stop them" in cloud.project.said()
    leave(cloud, "frozen" if how == "frozen" else "killed")

    end_and_stop(cloud, box)
    code, said = morning(cloud, how)

    assert code == 0, said
    assert_collected(cloud)
    assert not re.search("failed|restart|to replace", said), said
    assert how == "frozen" or "rents 1 machine" not in said, said


@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
def test_a_short_lost_after_does_not_shorten_the_time_to_log_in_to_a_restarted_machine(cloud):
    cloud.configure(SOON_LOST)
    box = start(cloud)
    leave(cloud, "killed")
    end_and_stop(cloud, box)

    cloud.fake.wake(cloud.machines()[0].id)

    assert until(lambda: seconds_left(box), "the timer runs again") == LOGIN_S


@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
def test_a_job_that_is_edited_after_its_machine_has_stopped_is_not_reported_as_failed(cloud):
    box = start(cloud)
    assert cloud.project.run("wait", "--can-leave")[0] == 0
    leave(cloud, "killed")
    end_and_stop(cloud, box)

    cloud.write(BUDGET, f"command = 'echo second >model'\n{RETRIES}")
    code, said = cloud.project.run("up", "--yes")

    assert (code, model(cloud)) == (0, ["second"]), said
    assert "its machine has stopped; asking for its result" in said
    assert not re.search(r"failed|\(restart", said), said


DOUBT = "which may hold its work. Provider"


def await_second_try(cloud):
    """Wait until the job runs on a new machine, and the first machine is destroyed."""
    cloud.project.until(lambda: cloud.project.said().count("| began") == 2, "a second try")
    cloud.project.until(lambda: cloud.left() == cloud.machines()[1:], "the first machine is gone")


@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
@pytest.mark.parametrize("how", ["up", "frozen"])
def test_a_spot_machine_stops_with_its_result_which_is_fetched_in_the_morning(cloud, how):
    cloud.configure(SOON_LOST)
    box = start(cloud, SPOT + RETRIES)
    leave(cloud, "frozen" if how == "frozen" else "killed")
    deadline = time.time() + 2.5 * 2

    end_and_stop(cloud, box)
    until(lambda: time.time() > deadline, "the timer's deadline has passed on our clock too")
    code, said = morning(cloud, how)

    assert code == 0, said
    assert_collected(cloud)


@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
@pytest.mark.parametrize("listed_as", ["outbid", "stop"])
def test_a_spot_machine_that_stops_before_its_deadline_is_replaced_at_once(cloud, listed_as):
    start(cloud, SPOT + RETRIES)

    getattr(cloud.fake, listed_as)(cloud.machines()[0].id)

    await_second_try(cloud)
    assert "it is being started" not in cloud.project.said()


@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
@pytest.mark.parametrize("waits_as", ["exited", "scheduling"])
def test_a_spot_machine_that_is_found_stopped_gets_fetch_timeout_to_start(cloud, waits_as):
    start(cloud, f"{SPOT}{RETRIES}fetch_timeout = '3s'")
    leave(cloud, "killed")
    cloud.fake.outbid(number := cloud.machines()[0].id)
    if waits_as == "scheduling":
        cloud.fake.gpus_taken.add(number)

    cloud.project.up()

    await_second_try(cloud)
    assert "It is kept for at most 3s (fetch_timeout)" in cloud.project.said()


@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
def test_a_spot_machine_keeps_its_result_while_a_lack_of_credit_prevents_its_start(cloud):
    box = start(cloud, f"{SPOT}{RETRIES}fetch_timeout = '5s'")
    assert "a spot machine that then does not start within 5s" in " ".join(
        cloud.project.said().split()
    )
    leave(cloud, "killed")
    end_and_stop(cloud, box)
    cloud.fake.credit = 0

    cloud.project.up()
    cloud.project.until(lambda: "cannot be started now" in cloud.project.said(), "it is refused")
    deadline = time.time() + 2 * 5
    until(lambda: time.time() > deadline, "fetch_timeout has passed")
    assert cloud.left() == cloud.machines()[:1]
    assert "It is kept until that is fetched" in cloud.project.said()
    cloud.fake.credit = 100

    assert cloud.project.process.wait(2 * DEADLINE_S) == 0, cloud.project.said()
    assert_collected(cloud)


def await_doubt(cloud):
    cloud.project.until(lambda: DOUBT in cloud.project.run("status")[1], "the status shows a wait")


@pytest.mark.parametrize(
    ("cloud", "way_out"), [("vast", False), ("vast", True), ("ec2", False)], indirect=["cloud"]
)
def test_a_stopped_machine_is_kept_while_the_listing_is_empty(cloud, way_out):
    box = start(cloud)
    leave(cloud, "killed")
    end_and_stop(cloud, box)
    cloud.hide_machines(True)

    cloud.project.up()
    await_doubt(cloud)
    assert cloud.left() == cloud.machines()
    assert "gone;" not in cloud.project.said()

    if way_out:
        said = cloud.project.run("down", "--abandon-outputs")[1]
        assert cloud.project.process.wait(DEADLINE_S) != 0, said
    else:
        cloud.hide_machines(False)
        assert cloud.project.process.wait(DEADLINE_S) == 0
        assert_collected(cloud)


def start_jobs(cloud, count):
    start(cloud, f"{RETRIES}count = {count}")
    cloud.project.until(lambda: cloud.project.said().count("| began") == count, "all jobs run")
    assert cloud.project.run("wait", "--can-leave")[0] == 0
    return cloud.machines()


@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
def test_a_listing_that_omits_some_machines_ends_only_those_whose_loss_a_lookup_confirms(cloud):
    # given a stopped machine with its result, one that is gone, and one that runs on
    stopped, gone, running = start_jobs(cloud, 3)
    leave(cloud, "killed")
    end_and_stop(cloud, stopped.box)
    cloud.fake._destroy(gone.id, key=gone.key)

    # when the next reconciler sees only the last
    stopped.is_listed = False
    cloud.project.up()

    # then it replaces the lost machine, and waits for the stopped one
    cloud.project.until(lambda: len(cloud.machines()) > 3, "the lost machine is replaced")
    await_doubt(cloud)
    new = cloud.machines()[3]
    assert cloud.left() == [stopped, running, new]
    assert re.search("earlier start: 1 kept, (1 gone, 1|2) unknown", cloud.project.said())

    # and every job leaves one result
    stopped.is_listed = True
    until(lambda: new.box and new.status == "running", "the new machine runs")
    for machine in running, new:
        machine.box.run("echo 0 >/run/code")
    assert cloud.project.process.wait(DEADLINE_S) == 0, cloud.project.said()
    models = [path.read_text() for path in cloud.project.folder.glob("outputs/*/model")]
    assert (models, len(cloud.machines()), cloud.left()) == (["ran\n"] * 3, 4, [])


@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
def test_one_listing_confirms_the_loss_of_many_machines(cloud):
    machines = start_jobs(cloud, 3)
    leave(cloud, "killed")
    for machine in machines:
        cloud.fake._destroy(machine.id, key=machine.key)

    cloud.project.up()

    cloud.project.until(lambda: len(cloud.left()) == 3, "all are replaced")
    assert "earlier start: 3 gone" in cloud.project.said()


@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
@pytest.mark.parametrize("is_away", [False, True])
def test_the_only_machine_of_a_job_is_replaced_once_a_lookup_confirms_its_loss(cloud, is_away):
    start(cloud)
    if is_away:
        leave(cloud, "killed")

    cloud.destroy_machine()
    if is_away:
        cloud.project.up()

    await_second_try(cloud)


@pytest.mark.parametrize("cloud", ["vast", "ec2"], indirect=True)
def test_a_machine_that_the_state_file_and_the_first_listing_lack_is_removed(cloud):
    # given a state file from before the rental of a second machine
    start(cloud)
    [store] = cloud.project.folder.parent.glob("state/cluster-reconciler/runs/*/store.json")
    behind = store.read_bytes()
    cloud.write(f"unattended = 'finish'\n{BUDGET}", f"{JOB}{RETRIES}count = 2")
    assert cloud.project.run("apply", "--yes", "--no-wait")[0] == 0
    cloud.project.until(lambda: cloud.project.said().count("| began") == 2, "both jobs run")
    leave(cloud, "killed")
    store.write_bytes(behind)
    first, stray = cloud.machines()

    # when the takeover does not see that machine
    cloud.hide_machines(True)
    cloud.project.up()
    cloud.project.until(lambda: "found 1 machine" in cloud.project.said(), "it has taken over")
    cloud.hide_machines(False)

    # then a later listing removes it
    until(lambda: stray not in cloud.left(), "it is destroyed", takes_s=30)
    assert first in cloud.left()


def leaving(cloud):
    return json.loads(cloud.project.run("status", "--json")[1])["leaving"]


@ON_VAST
def test_a_user_who_waits_until_leaving_is_safe_has_the_result_in_the_morning(cloud):
    # given a job that is still in its setup when `up -d` returns
    project, setup = cloud.project, "setup = 'until test -e /run/go; do sleep 0.1; done'\n"
    cloud.write(BUDGET, JOB + RETRIES + setup)
    said = project.run("up", "-d")[1]
    assert re.search("too early to leave.*wait --can-leave", said), said
    assert "worker-0 would not start until you are back; machines bill $" in said
    assert project.run("wait", "--can-leave", "--timeout=0.1s")[0] == 4

    # when the user waits for the moment, and leaves at once
    box = cloud.machines()[0].box
    box.run("touch /run/go")
    code, said = project.run("wait", "--can-leave")
    end_reconciler(project)
    assert (code, "you can leave now" in said) == (0, True), said
    end_and_stop(cloud, box)

    # then
    assert morning(cloud, "wait")[0] == 0
    assert_collected(cloud)


@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
def test_tasks_that_wait_for_a_reused_machine_make_it_too_early_to_leave(cloud):
    cloud.set_price(1.0)
    top = "budget = { total = 50.00, per_hour = 1.50 }"
    cloud.write(top, f"{JOB}{RETRIES}reuse = true\ncount = 3")

    said = cloud.project.run("up", "-d")[1]
    until(lambda: leaving(cloud)["finish"], "the first task runs")

    answer = leaving(cloud)
    assert "too early to leave" in said
    assert (answer["safe"], len(answer["wait"])) == ("later", 2)
    assert 'set controller = "HOST"' in answer["lines"][0]


def freeze_keeper(box):
    """Stop the keeper's process, and return its pid on the machine."""
    until(lambda: box.read(timer.JOB).strip(), "the keeper has told the timer about its job")
    found = box.run("""grep -rhos '"keeper": *[0-9]*' --include state.json ~ /home""")
    pid = found.split(":")[-1]
    box.run(f"kill -STOP {pid}")
    return pid


@ON_VAST
def test_a_rented_machine_stays_on_when_the_process_supervising_its_job_is_suspended(
    cloud,
):
    box = start(cloud, f"restart = 'never'\n{OUTPUTS}")
    leave(cloud, "killed")

    keeper = freeze_keeper(box)
    box.advance(3 * STATED_S)
    await_timer_check(box)

    assert not cloud.is_stopped()
    box.run(f"kill -CONT {keeper}")
    end_and_stop(cloud, box)
    assert cloud.project.run("up")[0] == 0
    assert_collected(cloud)


@ON_EC2
def test_a_rented_machine_enforces_the_time_limit_even_if_job_supervision_hangs(
    cloud,
):
    began_at = time.time()
    box = start(cloud, f"restart = 'never'\n{OUTPUTS}time_limit = '{NEVER_S:g}s'")
    leave(cloud, "killed")

    freeze_keeper(box)
    used_s = int(time.time() - began_at) + 1

    box.advance(int(NEVER_S) - used_s)
    await_timer_check(box)
    assert box.is_on and not cloud.stops()

    box.advance(used_s + STOP_S + 8)
    until(cloud.is_stopped, "the time limit is reached")


@ON_VAST
def test_only_the_disk_of_a_stopped_machine_counts_towards_the_estimated_cost(cloud, clock):
    box, project = start(cloud), cloud.project
    leave(cloud, "killed")
    clock.advance_with_renewals(box, 15 * CENT_S)
    end_and_stop(cloud, box, clock=clock)

    shown = [project.run(verb)[1] for verb in ("ps", "status")]
    project.run("gc", "cluster.toml", "--yes")
    clock.advance(30 * CENT_S)
    code, said = project.run("up")

    assert all(re.search(r"its disk costs \$0\.\d+ a day", " ".join(x.split())) for x in shown)
    assert code == 0, said
    assert_collected(cloud)
    estimate = float(re.findall(r"about \$([\d.]+) of", said)[-1])
    assert estimate == pytest.approx(cloud.cost(), abs=0.1)


@pytest.mark.parametrize(
    ("cloud", "how"), [("vast", "up"), *proofs(("ec2", "frozen"))], indirect=["cloud"]
)
def test_a_powered_off_machine_is_not_charged_to_the_budget_as_if_running(cloud, clock, how):
    top = f"budget = {{ total = 0.80, margin = {5 * CENT_S} }}"
    box = start(cloud, f"{RETRIES}count = 2\nparallel = 1", top, JOB.replace("until", SECOND))
    leave(cloud, "frozen" if how == "frozen" else "killed")
    end_and_stop(cloud, box, clock=clock)
    clock.advance(85 * CENT_S)  # A running machine would have spent the total.

    code, said = morning(cloud, how)

    assert (code, model(cloud), len(cloud.machines()), cloud.left()) == (0, ["ran"], 2, []), said
    assert cloud.cost() < 0.80


@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
@pytest.mark.parametrize("is_away", [*proofs(False), True], ids=["watched", "takeover"])
def test_an_offline_machine_with_unfetched_outputs_is_not_destroyed_at_the_fetch_timeout(
    cloud, is_away
):
    cloud.configure(SOON_LOST)
    # `down` waits out `stop_time` for an offline machine, and this job is never asked to stop.
    job = JOB.replace(f"stop_time = {STOP_S}", "stop_time = 2")
    box, project = start(cloud, f"{RETRIES}fetch_timeout = '1s'", job=job), cloud.project
    (rental,) = cloud.machines()
    if is_away:
        leave(cloud, "killed")
        end_and_stop(cloud, box)
    cloud.fake.offline(rental.id)
    if is_away:
        project.up()
    project.until(lambda: "kept until it returns" in project.said(), "it is noticed")
    noticed_at = time.time()
    project.until(lambda: time.time() > noticed_at + 8, "fetch_timeout is long over")
    assert (len(cloud.machines()), bool(rental.ended)) == (1, False)

    if is_away:
        cloud.fake.stop(rental.id)
        assert project.process.wait(DEADLINE_S) == 0
        assert_collected(cloud)
    else:
        assert (project.run("down", "--abandon-outputs")[0], cloud.left()) == (0, [])


@pytest.mark.parametrize("cloud", ["ec2"], indirect=True)
@pytest.mark.parametrize("top", ["", *proofs("unattended = '1h'")], ids=["default", "a time"])
def test_a_job_runs_without_the_iam_permission_to_stop_instances(cloud, top):
    cloud.fake.allowed.discard("ec2:StopInstances")
    cloud.write(f"{top}\n{BUDGET}", f"command = 'echo ran >model'\n{RETRIES}")

    answers = [cloud.project.run(verb) for verb in ("doctor", "up")]

    assert [code for code, _ in answers] == [0, 0], answers
    assert_collected(cloud)


@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
def test_a_job_whose_budget_is_removed_gets_the_limit_of_three_days(cloud):
    box = start(cloud)
    cloud.write("", JOB + RETRIES)

    code, said = cloud.project.run("apply", "--yes")

    assert code == 0, said
    until(lambda: seconds_until_limit(box) == ALONE_S + STATED_S, "the machine has the limit")


@ON_EC2
@pytest.mark.parametrize("outputs", [OUTPUTS, *proofs("")], ids=["outputs", "none"])
def test_a_job_that_fails_unattended_keeps_its_exit_code_and_outputs(cloud, outputs):
    box = start(cloud, f"restart = 'never'\ntime_limit = '1h'\n{outputs}", top="")
    leave(cloud, "killed")

    end_and_stop(cloud, box, 3)
    code, said = cloud.project.run("up")

    assert (code, "exited with code 3" in said) == (5, True), said
    assert (len(cloud.machines()), cloud.left()) == (1, [])
    assert not outputs or model(cloud) == ["ran"]


@ON_EC2
def test_a_job_without_a_reconciler_saves_its_work_and_stops_when_the_budget_runs_out(cloud, clock):
    box = start(cloud, top="budget = { total = 0.30 }")
    leave(cloud, "killed")
    paid_s = seconds_until_limit(box)
    assert 27 * CENT_S < paid_s <= 30 * CENT_S

    clock.advance_with_renewals(box, paid_s - STOP_S)
    await_job_end(box)
    expire_timers([box], cloud.is_stopped, within=STOP_S, clock=clock)
    assert cloud.cost() < 0.30 + 0.03
    code, said = cloud.project.run("up")

    assert code == 6, said
    assert_collected(cloud, ["ran", "saved"])


@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
@pytest.mark.parametrize("cause", ["taken", *proofs("broken")])
def test_a_machine_that_cannot_boot_is_kept_until_its_outputs_are_fetched(cloud, cause):
    cloud.configure(SOON_LOST)
    box, project = start(cloud, f"{RETRIES}fetch_timeout = '1s'"), cloud.project
    (rental,) = cloud.machines()
    leave(cloud, "killed")
    end_and_stop(cloud, box)
    cloud.fake.gpus_taken.add(rental.id)
    if cause == "broken":
        rental.message = "Error response from daemon: failed to start container: GPU error"

    project.up()
    project.until(lambda: rental.status == "scheduling", "its start is asked for")
    asked_at = time.time()
    project.until(lambda: time.time() > asked_at + 8, "fetch_timeout is long over")
    leave(cloud, "killed")
    assert "It is kept until that is fetched, and its disk costs $0.12 a day" in project.said()
    cloud.fake.free_gpus(rental.id)
    project.up()

    assert project.process.wait(DEADLINE_S) == 0
    assert_collected(cloud)


@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
@pytest.mark.parametrize("outputs", [OUTPUTS, *proofs("")], ids=["outputs", "none"])
def test_down_command_with_the_abandon_outputs_flag_destroys_a_machine_that_cannot_boot_again(
    cloud, outputs
):
    box = start(cloud, f"restart = 'on-failure'\n{outputs}")
    leave(cloud, "killed")
    end_and_stop(cloud, box)
    cloud.fake.gpus_taken.add(cloud.machines()[0].id)

    code, said = cloud.project.run("down", "--abandon-outputs")

    assert (code, cloud.left()) == (0, []), said


WEIGHTS_BYTES = 3 * HELD_AT_BYTES
LARGE_JOB = JOB.replace("trap", f"head -c {WEIGHTS_BYTES} /dev/urandom >weights; trap")
LARGE_OUTPUTS = "restart = 'on-failure'\noutputs = ['model', 'weights']\n"
PATIENT_FETCH = f"{LARGE_OUTPUTS}fetch_timeout = '24h'"


def arrived(cloud):
    """The bytes in the folder of outputs, also of a fetch under way."""
    paths = paths_under(cloud.project.folder / "outputs", "*")
    files = (path for path in paths if ".results" not in path.parts)
    return sum(one.stat().st_blocks * 512 for one in files if one.is_file())


def await_fetch(cloud):
    cloud.project.until(lambda: arrived(cloud) >= HELD_AT_BYTES, "the fetch is held")


def fetch_deadline(project):
    """Return the Unix time at which a held fetch is given up, or 0 if the status shows none."""
    assert project.process.poll() is None, project.said()
    [node] = json.loads(project.run("status", "--json")[1])["nodes"]
    is_held = f"{size_text(HELD_AT_BYTES)} of" in (node["waits_for"] or "")
    return datetime.fromisoformat(node["until"]).timestamp() if is_held else 0


@ON_VAST
def test_a_machine_stays_on_during_a_long_fetch_and_stops_if_the_reconciler_dies(cloud, clock):
    clock.stay_awake()
    box, project = start(cloud, PATIENT_FETCH, f"{BUDGET}\n{PATIENT}", LARGE_JOB), cloud.project
    leave(cloud, "killed")
    with held_fetch(box):
        end_and_stop(cloud, box, clock=clock)
        project.up()
        await_fetch(cloud)
        clock.advance_with_renewals(box, 2 * STATED_S)
        await_timer_check(box)
        assert len(cloud.stops()) == 1
        leave(cloud, "killed")
        expire_timers([box], cloud.is_stopped, within=STATED_S, clock=clock)

    code, said = project.run("up")

    assert code == 0, said
    assert_collected(cloud)
    assert (project.folder / "outputs/worker-0/weights").stat().st_size == WEIGHTS_BYTES


@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
def test_time_in_which_the_reconciler_is_frozen_does_not_count_against_fetch_timeout(cloud, clock):
    project = cloud.project
    top = "unattended = '1h'\nretry.operation_timeout = '15m'"
    cloud.write(top, f"{LARGE_JOB}{LARGE_OUTPUTS}fetch_timeout = '20m'")
    project.up()
    project.until(lambda: "| began" in project.said(), "the job runs")
    box = cloud.machines()[0].box

    with held_fetch(box):
        box.run("echo 0 >/run/code")
        await_fetch(cloud)
        deadline = until(lambda: fetch_deadline(project), "the last progress is counted")
        leave(cloud, "frozen")
        frozen_at = time.time()
        clock.advance(30 * 60)
        until(lambda: time.time() > frozen_at + PING_S * (PINGS_MAX + 1), "the pings time out")
        project.process.send_signal(signal.SIGCONT)

        # The fetch is still held, because any progress would renew the deadline too.
        until(lambda: fetch_deadline(project) >= deadline + 30 * 60, "the deadline is postponed")

    assert project.process.wait(DEADLINE_S) == 0, project.said()
    assert (project.folder / "outputs/worker-0/weights").stat().st_size == WEIGHTS_BYTES


@ON_VAST
def test_down_command_completes_a_fetch_that_was_interrupted_by_the_budget_limit(cloud, clock):
    clock.stay_awake()
    top = f"budget = {{ total = 0.30, margin = {10 * CENT_S} }}\n{PATIENT}"
    box, project = start(cloud, PATIENT_FETCH, top, LARGE_JOB), cloud.project

    with held_fetch(box):
        clock.advance_with_renewals(box, 20 * CENT_S)
        await_fetch(cloud)
        # The reconciler acts only seconds before the machine's own timer would.
        clock.advance(10 * CENT_S, machines=False)
        project.until(lambda: "budget.total is reached" in project.said(), "the fetch is paused")
        until(cloud.is_stopped, "the machine stops")
        assert cloud.cost() < 0.30 + 0.05
        leave(cloud, "killed")  # In place of the drain's two minutes.
    code, said = project.run("down")

    assert code == 0, said
    assert_collected(cloud, ["ran", "saved"])


@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
def test_fully_fetched_files_are_kept_when_the_budget_runs_out_in_the_middle_of_a_fetch(
    cloud, clock
):
    clock.stay_awake()
    top = f"budget = {{ total = 0.25, margin = {10 * CENT_S} }}\n{PATIENT}"
    # With an `unattended` time, the machine is destroyed at the budget's end instead of stopped.
    cloud.write(f"unattended = '1h'\n{top}", LARGE_JOB + PATIENT_FETCH)
    cloud.project.up()
    cloud.project.until(lambda: "| began" in cloud.project.said(), "the job runs")

    with held_fetch(box := cloud.machines()[0].box):
        clock.advance_with_renewals(box, 15 * CENT_S)
        await_fetch(cloud)
        clock.advance_with_renewals(box, 9 * CENT_S)
        assert cloud.project.process.wait(DEADLINE_S) == 6

    kept = cloud.project.folder / "outputs/incomplete/worker-0"
    assert ([one.name for one in kept.iterdir()], cloud.left()) == (["model"], [])
    assert f"fetched completely are in {kept}" in cloud.project.said()


@ON_EC2
def test_an_unreachable_machine_is_kept_and_its_result_is_fetched_after_it_stops(cloud):
    cloud.configure(SOON_LOST)
    box, project = start(cloud), cloud.project
    box.run("kill -STOP $(pidof sshd sshd-session)")
    project.until(lambda: "its job may still run" in project.run("status")[1], "it is silent")

    end_and_stop(cloud, box)

    assert project.process.wait(DEADLINE_S) == 0
    assert_collected(cloud)


@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
@pytest.mark.parametrize("how", ["up", *proofs("frozen")])
def test_a_rented_machine_without_a_reconciler_destroys_itself_after_the_unattended_timeout(
    cloud, clock, how
):
    project = cloud.project
    cloud.write("unattended = '8m'", f"{JOB}restart = 'never'\ntime_limit = '8h'\n{OUTPUTS}")
    said = project.run("up", "-d")[1]
    pid = json.loads(project.run("status", "--json")[1])["run"]["pid"]
    os.kill(pid, signal.SIGSTOP if how == "frozen" else signal.SIGKILL)
    try:
        box = cloud.machines()[0].box
        box.run("echo 0 >/run/code")
        await_job_end(box)
        expire_timers([box], lambda: not cloud.left(), within=10 * 60 + 1, clock=clock)
    finally:
        if how == "frozen":
            os.kill(pid, signal.SIGCONT)
    told = project.run("wait" if how == "frozen" else "up", seconds=200)[1]

    assert "worker would finish and lose all unfetched outputs" in said
    assert "leave `unattended` unset" in said
    assert "its timer has probably destroyed it" in told


@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
@pytest.mark.parametrize("unattended", ["finish", *proofs("1h")])
def test_if_the_api_key_expires_a_finished_jobs_machine_destroys_itself_and_stops_costing_money(
    cloud, clock, unattended
):
    clock.stay_awake()
    project = cloud.project
    cloud.write(f"unattended = '{unattended}'\n{BUDGET}\n{PATIENT}", JOB + RETRIES)
    project.up()
    project.until(lambda: "| began" in project.said(), "the job runs")
    box = cloud.machines()[0].box
    clock.advance_with_renewals(box, 5 * CENT_S)
    cloud.fake.key = "another"

    box.run("echo 0 >/run/code")
    until(lambda: seconds_left(box) <= RELEASE_S, "the machine is released")
    expire_timers([box], lambda: not cloud.left(), within=RELEASE_S, clock=clock)

    def estimate():
        status = json.loads(project.run("status", "--json")[1])
        return status["run"]["spend"]["total"], datetime.fromisoformat(status["at"]).timestamp()

    def hourly_rate():
        (first, began), (second, ended) = estimate(), estimate()
        return 3600 * (second - first) / (ended - began)

    until(lambda: hourly_rate() < PRICE / 10, "at most the disk still counts")
    clock.advance(30 * CENT_S)
    assert (model(cloud), cloud.machines()[0].destroyed_by) == (["ran"], "itself")
    assert estimate()[0] == pytest.approx(cloud.cost(), abs=0.04)


def seconds_until_limit(box):
    """Return the seconds up to which the job may postpone its machine's end."""
    return int(box.read(timer.ORDERS).split()[1]) - box.paused_uptime


def leave_for_three_days(cloud, box):
    """Leave until a job without limits must begin to stop, and check that it runs until then."""
    until(lambda: seconds_until_limit(box) > ALONE_S, "the machine has its limit")
    leave(cloud, "killed")
    await_timer_check(box)
    box.advance(ALONE_S - HOUR)
    await_timer_check(box)
    assert box.is_on and not has_job_ended(box)
    box.advance(HOUR - STOP_S)
    await_job_end(box)


@ON_EC2
def test_a_job_without_limits_is_stopped_after_three_days_and_the_next_up_continues(cloud):
    # given
    go_on = "grep -qs saved model && echo continued >>model && exit; trap"
    box = start(cloud, OUTPUTS, top="", job=JOB.replace("trap", go_on))

    # when
    leave_for_three_days(cloud, box)
    expire_timers([box], cloud.is_stopped, within=STATED_S)
    code, said = cloud.project.run("up")

    # then
    assert (code, "was stopped after 72 hours without a reconciler" in said) == (0, True), said
    assert (model(cloud), cloud.left()) == (["ran", "saved", "continued"], [])


@pytest.mark.parametrize("cloud", ["ec2"], indirect=True)
def test_a_hung_spot_machine_waits_three_more_days_with_what_its_job_has_saved(cloud):
    box = start(cloud, f"{OUTPUTS}{SPOT}", top="")

    leave_for_three_days(cloud, box)

    until(lambda: seconds_left(box) >= ALONE_S, "the machine waits")
    expire_timers([box], lambda: not cloud.left(), within=ALONE_S + STOP_S)


def finish_alone(cloud, box):
    leave(cloud, "killed")
    box.run("echo 0 >/run/code")
    await_job_end(box)
    await_timer_check(box)


def assert_collected_after_three_days(cloud, box):
    box.advance(ALONE_S - HOUR)
    await_timer_check(box)
    code, said = cloud.project.run("up")
    assert code == 0, said
    assert_collected(cloud)


@pytest.mark.parametrize("cloud", ["ec2"], indirect=True)
def test_a_machine_that_cannot_stop_waits_three_days_with_its_result(cloud):
    box = start(cloud, f"{OUTPUTS}{SPOT}", top="")

    finish_alone(cloud, box)

    assert_collected_after_three_days(cloud, box)


@pytest.mark.parametrize("cloud", ["ec2"], indirect=True)
@pytest.mark.parametrize(
    ("outputs", "top", "seconds"),
    [("outputs = ['other']\n", "", 15 * 60 + STOP_S), (OUTPUTS, "budget.total = 1.00", 10 * HOUR)],
    ids=["no result", "a budget"],
)
def test_a_machine_that_cannot_stop_waits_only_with_a_result_and_within_the_budget(
    cloud, outputs, top, seconds
):
    cloud.set_price(1.0)
    box = start(cloud, f"{outputs}{SPOT}", top)
    leave(cloud, "killed")

    box.run("echo 3 >/run/code")
    await_job_end(box)

    until(lambda: seconds_left(box) <= seconds, "the keeper has set the time to wait")
    expire_timers([box], lambda: not cloud.left(), within=seconds)


@ON_VAST
def test_a_machine_that_was_rented_with_a_destroying_timer_waits_after_a_takeover(cloud):
    # given a machine with the timer of an `unattended` time, which was also that of old releases
    box, project = start(cloud, top="unattended = '1h'"), cloud.project
    leave(cloud, "killed")
    cloud.write("", JOB + RETRIES)

    # when
    project.up()
    project.until(lambda: "bills for up to 72h" in project.said(), "the timer's kind is known")
    until(lambda: seconds_until_limit(box) == 2 * ALONE_S, "the machine has the new limit")
    disks, said = spend(cloud)["keep_disks"], " ".join(leaving(cloud)["lines"])
    finish_alone(cloud, box)

    # then
    assert (disks, "stop" in said) == (0, False), said
    assert_collected_after_three_days(cloud, box)


@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
def test_a_reused_machine_that_is_outbid_during_its_setup_costs_no_try(cloud):
    cloud.configure(SOON_LOST)
    project, setup = cloud.project, "echo installing; until test -e /run/go; do sleep 0.1; done"
    keys = f"retries = 0\nspot = true\nreuse = true\ncount = 2\nparallel = 1\nsetup = '{setup}'"
    cloud.write("", f"command = 'echo ran >model'\n{RETRIES}{keys}")
    project.up()
    project.until(lambda: "| installing" in project.said(), "the setup runs")

    cloud.fake.prepare = "touch /run/go"
    cloud.fake.outbid(cloud.machines()[0].id)

    assert project.process.wait(DEADLINE_S) == 0, project.said()
    assert (model(cloud), cloud.left()) == (["ran"], [])


@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
@pytest.mark.parametrize("keys", ["", *proofs("reuse = true")], ids=["own", "reuse"])
def test_a_machine_that_is_outbid_during_the_upload_costs_no_try(cloud, keys):
    # given a first machine whose Python gets only the first 3 MB of its input
    project, python = cloud.project, 'python3 "$@"'
    held = "{ stdbuf -o0 head -c 3000000; sleep 999; }"
    cloud.fake.prepare = f"echo '{held} | {python}' >/run/python"
    cloud.configure(f"{SOON_LOST}\npython = 'sh /run/python'")
    (project.folder / "code").mkdir()
    # An upload of this size gets its own connection, so the main one keeps working.
    (project.folder / "code/data").write_bytes(os.urandom(9_000_000))
    keys = f"retries = 0\nspot = true\ncopy = 'code'\n{keys}"
    cloud.write("", f"command = 'echo ran >model'\n{RETRIES}{keys}")
    project.up()
    project.until(lambda: "the copy of" in project.run("status", "--json")[1], "the upload runs")

    cloud.fake.prepare = f"echo 'exec {python}' >/run/python"
    cloud.fake.outbid(cloud.machines()[0].id)

    assert project.process.wait(DEADLINE_S) == 0, project.said()
    assert (model(cloud), cloud.left()) == (["ran"], [])


def night_of_a_sweep(cloud, clock, keys):
    """Leave a sweep of two tasks alone until the first has ended and its machine has stopped."""
    clock.stay_awake()
    keys = f"{RETRIES}count = 2\nparallel = 1\n{keys}"
    box = start(cloud, keys, f"{BUDGET}\n{PATIENT}", JOB.replace("until", SECOND))
    assert spend(cloud)["keep_disks"] == 1
    leave(cloud, "killed")
    end_and_stop(cloud, box, clock=clock)


def spend(cloud):
    return json.loads(cloud.project.run("status", "--json")[1])["run"]["spend"]


@ON_VAST
def test_the_morning_after_a_night_on_a_reused_machine_has_true_costs_and_causes(cloud, clock):
    night_of_a_sweep(cloud, clock, "reuse = true")

    disks = spend(cloud)["keep_disks"]
    code, said = cloud.project.run("up")

    assert (code, disks) == (0, 1), said
    assert not re.search("person|credit", said), said
    jobs = json.loads(cloud.project.run("results", "--json")[1])["rows"]
    assert all(job["cost"] for job in jobs), jobs
    assert sum(job["cost"] for job in jobs) == pytest.approx(cloud.cost(), abs=0.04)


@pytest.mark.parametrize("cloud", ["vast"], indirect=True)
@pytest.mark.parametrize("keys", ["reuse = true", *proofs("")], ids=["reuse", "own"])
def test_queued_tasks_go_on_while_others_have_the_gpus_of_a_stopped_machine(cloud, clock, keys):
    # given
    night_of_a_sweep(cloud, clock, keys)
    project, (rental,) = cloud.project, cloud.machines()
    cloud.fake.gpus_taken.add(rental.id)

    # when
    project.up()
    project.until(lambda: rental.status == "scheduling", "its start is asked for")
    clock.advance(125)

    # then the second task runs, and the first result outlasts another takeover
    project.until((project.folder / "outputs/worker-1/model").exists, "the second task has run")
    project.until(lambda: cloud.left() == [rental], "the second machine is given back")
    project.until(lambda: "somebody else may have rented" in project.said(), "the cause is shown")
    leave(cloud, "killed")
    cloud.fake.free_gpus(rental.id)
    code, said = project.run("up")
    assert (code, model(cloud), len(cloud.machines()), cloud.left()) == (0, ["ran"], 2, []), said
