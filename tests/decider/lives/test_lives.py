"""Restarts on the same machine, jobs and their outputs."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.driver.outputs import Answered, Retire
from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.store.first_state import build_takeover_state
from cluster_reconciler.actors.store.tracker import StoredStateTracker
from cluster_reconciler.actors.testing.words import NO_JITTER, T0, group
from cluster_reconciler.decider import EndLife, transitions
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import (
    BootstrapClosed,
    CommandEnded,
    DesiredNodeShape,
    Drain,
    EndCause,
    EndpointLookup,
    Fetched,
    Fetching,
    HostEndpoint,
    LifeEnd,
    NodeLost,
    NodeMissing,
    NodeStage,
    NotFetched,
    OutputsAbandoned,
    Trigger,
)
from tests.kits.decider.lives_kit import World, job, refuses, service

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]

OTHER_IMAGE = DesiredNodeShape(image="other")


def test_a_service_that_exits_restarts_on_the_same_machine_after_a_delay_without_repeating_setup():
    world = World(service(setup="install"))
    assert (world.states, world.status("g-0").waits_for) == ({"g-0": "setup"}, "its setup")
    world.exit("g-0")

    world.exit("g-0", code=0)
    assert world.status("g-0").waits_for == "its restart after a failure"
    world.run(1)

    assert world.commands() == [(1, "install"), (1, "run"), (1, "run")]
    assert world.told("failed") == ["g-0 exited with code 0 (restart 1 in 1 s)"]
    assert world.cluster.converged and world.status("g-0").restarts == 1


def test_retrying_or_correcting_a_failed_setup_command_keeps_the_same_machine():
    world = World(job(setup="instal"))
    world.exit("g-0", code=127)
    world.run(1)

    world.change(job(setup="install"))
    world.exit("g-0")

    assert world.commands() == [(1, "instal"), (1, "instal"), (1, "install"), (1, "run")]
    assert world.told("failed")[0].startswith("g-0 `setup` exited with code 127")


@pytest.mark.parametrize(
    ("changed", "commands"),
    [
        (service(outputs=("a",), fetch_timeout=5), [(1, "run")]),
        (service(command="new"), [(1, "run"), (1, "new")]),
        (service(shape=DesiredNodeShape(options={"copy": "/b"})), [(1, "run"), (1, "run")]),
        (service(shape=OTHER_IMAGE), [(1, "run"), (2, "run")]),
        (service(restart_on="new-machine"), [(1, "run"), (2, "run")]),
    ],
)
def test_an_edited_service_is_restarted_or_replaced_only_if_the_changed_setting_requires_it(
    changed, commands
):
    world = World(service())

    world.change(changed)

    assert world.commands() == commands and world.cluster.converged


@pytest.mark.parametrize("most", [None, 1])
def test_turning_a_group_into_a_service_or_back_replaces_its_machines(
    most,
):
    plain = replace(group(count=2), max_unavailable=most)
    world = World(plain)

    world.change(service(count=2, max_unavailable=most))
    world.run(20)
    assert set(world.running) == {"g-0", "g-1"}
    world.change(plain)
    world.run(20)

    assert world.cluster.converged and not world.running
    assert world.provider.world.creations() == 6


def test_a_rolling_update_restarts_commands_one_by_one_and_stalls_on_a_failure():
    world = World(service(count=3, max_unavailable=1))

    world.change(service(count=3, max_unavailable=1, command="broken"))
    world.exit("g-0", code=1)
    world.run(30)
    assert [s.boot.start_swactor_command for s in world.running.values()] == [
        "broken",
        "run",
        "run",
    ]
    assert [stall.node for stall in world.status().stalled] == ["g-0"]
    world.change(service(count=3, max_unavailable=1, command="good"))
    world.run(20)

    assert world.cluster.converged and world.provider.world.creations() == 3


def test_a_rolling_update_waits_until_the_provider_says_whether_an_unlisted_machine_still_exists():
    world = World(service(count=2, max_unavailable=1))
    world.provider.script.lookup("g-0").play(refuses("no answer"), 1)
    world.cluster.observe("g-0", 1, NodeMissing("not listed"))

    world.change(service(count=2, max_unavailable=1, command="new"))
    assert len(world.commands("g-0") + world.commands("g-1")) == 2
    world.run(20)

    assert world.cluster.converged


def test_a_crashed_service_does_not_restart_until_the_node_that_it_depends_on_is_running_again():
    user = service("user", env={"HEAD": "address:head-0"}, setup="install")
    world = World(group("head"), user)
    world.exit("user-0", code=1)
    world.lose("head-0")
    world.provider.auto_join = False
    world.run(5)
    assert world.status("user-0").waits_for == "head-0 to be running"

    world.provider.auto_join = True
    world.provider.join(world.identity("head-0"))
    world.settle()

    assert world.running["user-0"].boot.env == {"HEAD": "127.0.0.1"}


def test_a_command_restarts_on_its_machine_when_an_address_that_it_uses_changes():
    world = World(group("head"), service("user", env={"HEAD": "address:head-0"}))
    attempt = world.node("user-0").attempt
    world.provider.endpoint_delay = timedelta(seconds=1)  # So that the endpoint is looked up.
    world.provider.script.lookup("head-0").answer(EndpointLookup(HostEndpoint("moved.test")))

    world.lose("head-0")
    world.run(10)

    assert world.running["user-0"].boot.env == {"HEAD": "moved.test"}
    assert world.commands("user-0") == [(attempt, "run")] * 2


def test_a_job_gets_no_machine_while_the_node_whose_address_it_needs_is_stopped():
    world = World(replace(group("head")), job("user", count=0))
    world.order("stop", "head")

    world.change(group("head"), job("user", env={"HEAD": "address:head-0"}))

    assert not world.live


def test_the_end_of_a_nodes_command_is_recorded_even_if_the_node_has_no_address_yet():
    ready = World(service()).node("g-0")
    found = replace(
        ready, record=replace(ready.record, connection=None, stage=NodeStage.LEASE_CREATED)
    )

    ended = transitions.apply(found, EndLife("g-0", 1, 1), T0, NO_JITTER)

    assert ended.record.stage is NodeStage.LEASE_CREATED and not ended.life.runs


def test_a_successful_job_runs_once_and_has_its_outputs_fetched_before_its_machine_is_destroyed():
    world = World(job(outputs=("model.pt",)))
    world.run(90)

    world.exit("g-0")
    world.run(600)

    assert world.provider.world.story()[-3:] == ["stop_command", "fetch_outputs", "destroy_lease"]
    node, status = world.status("g-0"), world.status()
    assert (node.result, node.exit_code, node.outputs) == ("succeeded", 0, "/results/g-0")
    assert node.duration.total_seconds() == 90 and world.commands() == [(1, "run")]
    assert status.finished and status.converged and status.failure is None
    assert world.told("finished") == ["None all jobs have ended"]


@pytest.mark.parametrize(
    ("keys", "attempts"),
    [
        ({"retries": 2}, [1, 1, 1]),
        ({"restart": "never"}, [1]),
        ({"retries": 1, "restart_on": "new-machine"}, [1, 2]),
    ],
)
def test_a_job_fails_when_its_tries_are_used_up(keys, attempts):
    world = World(job(outputs=("log",), **keys))

    for _ in attempts:
        world.exit("g-0", code=3)
        world.run(60)

    assert [attempt for attempt, _ in world.commands()] == attempts
    assert world.status().failure == "g-0: exited with code 3" and not world.live
    assert len(world.provider.lives.fetched) == len(set(attempts))
    assert "restart" not in world.told("failed")[-1]


def test_failed_starts_and_lost_machines_use_up_retries_but_lack_of_capacity_does_not():
    world = World(job(count=0, retries=2))
    world.provider.script.create("g-0").play(refuses("no capacity"), 5)
    world.provider.script.start("g-0").play(refuses("no secret"), 1)
    world.change(job(retries=2))
    world.run(200)
    assert world.running["g-0"].life.variables["CLUSTER_RECONCILER_TRY"] == "2"
    assert world.provider.world.creations() == 1

    for _ in range(2):
        world.lose("g-0", "preempted")
        world.run(100)

    assert world.status().failure == "g-0: preempted"


@pytest.mark.parametrize(("restart", "state"), [("on-failure", "running"), ("never", "failed")])
def test_a_job_stopped_by_a_reconciler_outage_gets_a_free_retry_unless_restarts_are_disabled(
    restart, state
):
    world = World(job(restart=restart, retries=0))

    world.provider.lives.end(world.identity("g-0"), EndCause.ORPHANED, "nobody was attached")
    world.run(1)

    assert world.states == {"g-0": state}


def test_a_job_starts_over_from_setup_when_its_machine_reports_running_an_outdated_command():
    world = World(job(setup="install"))
    world.exit("g-0")

    world.provider.lives.end(world.identity("g-0"), EndCause.OUTDATED, "another command")
    world.run(1)

    assert [command for _, command in world.commands()] == ["install", "run", "install"]


@pytest.mark.parametrize("cause", ["stop", "loss", "change"])
def test_a_job_that_succeeded_just_before_the_reconciler_stopped_it_is_recorded_as_succeeded(cause):
    world = World(job(outputs=("a",)))
    world.provider.lives._record_end(world.identity("g-0"), EndCause.EXIT, "exited with code 0", 0)

    if cause == "stop":
        world.order("stop", "g")
        world.order("start", "g")
    elif cause == "loss":
        world.lose("g-0")
    else:
        world.change(job(outputs=("a",), command="new"))
    world.run(60)

    assert world.told("succeeded") and world.provider.lives.fetched[0].attempt == 1
    assert world.commands() == [(1, "run")] + [(2, "new")] * (cause == "change")


def test_a_job_succeeds_even_if_its_command_exits_before_the_providers_start_call_returns():
    world = World(job(count=0))

    def ends_at_once(call, effect):
        effect()
        context = world.provider.world.session(call.identity).context
        context.report(BootstrapClosed(context.session_id))
        world.provider.exit(call.identity)

    world.provider.script.start("g-0").play(ends_at_once, 1)
    world.change(job())

    assert world.states == {"g-0": "succeeded"}


def test_a_running_node_ignores_an_exit_report_that_is_not_about_its_current_command():
    world = World(job(), group("plain"))
    first = world.node("g-0").record.bootstrap.session_id
    world.exit("g-0", code=1)
    world.run(1)

    for node in ("g-0", "plain-0"):
        for late in CommandEnded(first, LifeEnd(1, EndCause.EXIT, "", 0)), OutputsAbandoned():
            world.cluster.observe(node, world.node(node).attempt, late)
    world.settle()

    assert set(world.states.values()) == {"running"}


@pytest.mark.parametrize("fails", [False, True])
def test_changing_the_command_during_a_slow_start_runs_the_new_command(fails):
    world = World(service(count=0))

    def slow(_call, effect):
        world.pause(5)
        return refuses("too late")(None, None) if fails else effect()

    world.may_pause()
    world.provider.script.start("g-0").play(slow, 1)
    world.change(service())
    world.change(service(command="new"))
    world.run(10)

    assert world.running["g-0"].boot.start_swactor_command == "new" and world.cluster.converged
    world.close()


def test_an_edited_command_is_started_without_checking_whether_the_old_command_had_started():
    world = World(service(count=0))
    world.provider.script.start("g-0").lose_reply()
    world.change(service())

    world.change(service(command="new"))
    world.run(5)

    assert "find_bootstrap" not in world.provider.world.story()
    assert world.commands() == [(1, "run"), (1, "new")]


def test_a_job_picks_up_edited_code_on_a_manual_restart_but_not_on_an_automatic_retry():
    world = World(job(count=3, retries=1), code={"g": "first"})
    world.exit("g-0")
    world.exit("g-1", "g-2", code=1)
    world.order("restart", "g-0", code={"g": "second"})
    world.run(1)
    assert [session.life.code for session in world.running.values()] == ["second", "first", "first"]
    assert [node.has_old_code for node in world.status().nodes] == [False, True, True]
    world.exit("g-0")
    world.exit("g-1", code=1)

    world.order("rerun", "g")
    assert {n: s.life.code for n, s in world.running.items()} == {"g-1": "second", "g-2": "first"}
    world.order("update", "g", code={"g": "third"})

    assert {n: s.life.code for n, s in world.running.items()} == {"g-1": "third", "g-2": "third"}


def test_a_succeeded_job_reruns_when_its_command_changes_but_not_when_its_retry_limit_changes():
    world = World(job(count=2))
    world.exit("g-0")

    world.order("stop", "g")
    assert world.status().converged and not world.status().finished
    world.order("start", "g")
    world.change(job(count=2, retries=9))
    assert world.states == {"g-0": "succeeded", "g-1": "running"}
    world.change(job(count=2, command="new"))

    assert set(world.running) == {"g-0", "g-1"}


def test_a_machine_is_replaced_when_its_command_cannot_be_stopped_in_time():
    world = World(service())
    world.provider.script.stop("g-0").play(refuses("it does not end"), None)

    world.exit("g-0", code=1)
    world.run(500)
    assert world.node("g-0").attempt == 1
    world.run(400)

    assert world.commands() == [(1, "run"), (2, "run")]


def test_a_job_is_retried_on_a_new_machine_if_its_old_machine_disappears_before_the_retry():
    world = World(job(count=2, retries=1, outputs=("a",)))
    world.exit("g-0", code=1)
    world.provider.remove(world.identity("g-0"))
    world.provider.script.lookup("g-0").play(refuses("no answer"), 1)
    world.cluster.observe("g-0", 1, NodeMissing("not listed"))
    world.provider.exit(world.identity("g-1"), 1)
    world.provider.remove(world.identity("g-1"))

    world.run(20)

    assert set(world.running) == {"g-0", "g-1"} and world.provider.world.creations() == 4
    assert world.told("warning").count("g-1 its outputs were not fetched: its machine is gone") == 1


def test_a_fetch_does_not_time_out_while_it_makes_progress():
    world = World(job(outputs=("a",), fetch_timeout=10))
    sizes = iter(range(1, 201))
    world.provider.script.fetch("g-0").play(lambda *_: Fetching(next(sizes) * 1000, 10**6), 200)

    world.exit("g-0")
    world.run(20)
    assert world.status("g-0").waits_for == "the fetch of its outputs: 101 kB of 1.0 MB"
    world.run(30)

    assert world.states == {"g-0": "succeeded"}


@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        (refuses("the disk is full"), "(100 s): the disk is full"),
        (lambda *_: Fetching(5), "(100 s): nothing arrives"),
        (lambda *_: NotFetched("they are on h0"), "they are on h0"),
    ],
)
def test_a_failed_output_fetch_fails_the_job_without_rerunning_it(fault, cause):
    world = World(job(outputs=("a",), fetch_timeout=100))
    world.provider.script.fetch("g-0").play(fault, None)

    world.exit("g-0")
    world.run(99)
    assert bool(world.live) == ("100 s" in cause)
    world.run(100)

    assert world.status().failure.endswith(cause) and not world.live
    assert world.commands() == [(1, "run")]


@pytest.mark.parametrize("is_amid_outputs", [False, True])
def test_the_deadline_for_starting_a_command_is_extended_by_the_time_the_reconciler_was_suspended(
    is_amid_outputs,
):
    world = World(job(setup="install"))
    world.slow(world.provider.script.start("g-0"), 10)
    world.exit("g-0")
    deadline = world.node("g-0").progress.deadline

    world.cluster.clock.advance(night := timedelta(hours=8))
    if is_amid_outputs:
        answer = Answered(Retire(world.identity("g-0", 99)))
        world.cluster._driver.handle(answer, world.now)
    world.cluster.tell(Trigger())
    world.settle()

    assert world.node("g-0").progress.deadline == deadline + night
    world.run(10)
    assert world.commands() == [(1, "install"), (1, "run")]


@pytest.mark.parametrize("first_answer", [refuses("the link broke"), lambda *_: Fetching(5)])
@pytest.mark.parametrize("seconds", [101, 300, 8 * 3600])
def test_a_reconciler_suspended_during_a_fetch_completes_the_fetch_afterwards(
    first_answer, seconds
):
    world = World(job(outputs=("a",), fetch_timeout=100))
    script = world.provider.script.fetch("g-0")
    script.play(lambda *_: Fetching(5), 1)
    script.play(first_answer, 1)
    world.exit("g-0")

    world.cluster.clock.advance(timedelta(seconds=seconds))
    world.run(10)

    assert world.states == {"g-0": "succeeded"}


def test_a_fetch_blocked_by_a_full_disk_succeeds_once_the_user_picks_another_output_folder():
    world = World(job(outputs=("a",)))
    full = lambda call, effect: effect() if "/large" in call.argument else refuses("full")(0, 0)
    world.provider.script.fetch("g-0").play(full, None)
    world.exit("g-0")

    world.change(job(outputs=("a",), outputs_to="/large"))
    world.run(5)

    assert world.status("g-0").outputs == "/large/g-0"


@pytest.mark.parametrize("answer", [refuses("full"), lambda *_: Fetching(1)])
def test_a_drain_blocked_by_a_stuck_output_fetch_finishes_once_the_user_abandons_the_outputs(
    answer,
):
    world = World(service(outputs=("a",)))
    world.may_pause()
    world.provider.script.fetch("g-0").play(lambda *given: world.pause(9) or answer(*given), None)
    world.cluster.tell(Drain())
    world.run(1)
    assert world.live

    world.cluster.observe("g-0", 1, OutputsAbandoned())
    world.run(9)

    assert not world.live and world.cluster.converged
    world.close()


def test_a_fetch_that_completes_after_it_was_abandoned_says_that_the_outputs_are_home():
    world = World(service(outputs=("a",)))
    world.may_pause()
    world.provider.script.fetch("g-0").play(lambda *_: world.pause(9) or Fetched(1, 5), None)
    world.cluster.tell(Drain())
    world.run(1)

    world.cluster.observe("g-0", 1, OutputsAbandoned())
    world.run(1)
    tracker = StoredStateTracker(
        DriverView(world.cluster._driver), build_takeover_state(None, {}, world.cluster.desired)
    )
    assert "g-0" in tracker.file_content().lost_outputs
    world.provider.script.destroy("g-0").play(refuses("busy"), None)
    world.run(9)
    tracker.track_changes(["g-0"])

    [lost] = world.told("warning")
    [fetched] = world.told("fetched")
    assert "not fetched" in lost and fetched.endswith("after all")
    assert tracker.file_content().lost_outputs == {}
    world.close()


def test_a_success_that_waits_for_its_repeat_shows_no_exit_code_and_no_outputs():
    world = World(job(count=2, parallel=1, outputs=("a",)))
    world.exit("g-0")
    world.exit("g-1")
    assert world.status("g-1").exit_code == 0

    world.order("restart", "g")
    world.run(5)

    queued = world.status("g-1")
    assert queued.phase == "queued"
    assert (queued.exit_code, queued.duration, queued.outputs) == (None, None, None)


@pytest.mark.parametrize(("exit_code", "replaced"), [(None, 1), (137, 3)])
def test_nodes_that_vanish_are_replaced_gradually_but_nodes_that_exit_are_replaced_all_at_once(
    exit_code, replaced
):
    world = World(group(count=3))
    world.provider.auto_join = False

    for attempt, node in enumerate(("g-0", "g-1", "g-2"), 1):
        world.cluster.observe(node, attempt, NodeLost("it has ended", exit_code))
    world.run(10)

    assert world.provider.world.creations() == 3 + replaced


def is_away(_call, _effect):
    raise ProviderError("log in again", is_away=True)


@pytest.mark.parametrize("timeout", [10, 600])
def test_a_fetch_survives_a_provider_outage_longer_than_the_fetch_timeout(timeout):
    world, back = World(job(outputs=("a",), fetch_timeout=timeout)), []
    faults = iter([refuses("no link yet")])

    def fetch(call, effect):
        return next(faults, lambda *_: effect())(call, effect) if back else is_away(call, effect)

    world.provider.script.fetch("g-0").play(fetch, None)
    world.exit("g-0")

    world.run(1000)
    back.append(True)
    world.run(200)

    assert world.states == {"g-0": "succeeded"} and not world.live


def test_a_job_that_succeeds_during_a_long_provider_outage_is_not_rerun():
    world, back = World(job(retries=1)), []
    faults = iter([refuses("no link yet")])

    def stop(call, effect):
        success = LifeEnd(1, EndCause.EXIT, "exited", 0)
        return next(faults, lambda *_: success)(call, effect) if back else is_away(call, effect)

    world.provider.script.stop("g-0").play(stop, None)
    world.provider.lose(world.identity("g-0"), "it does not answer")

    world.run(1000)
    back.append(True)
    world.run(200)

    assert world.states == {"g-0": "succeeded"} and world.commands() == [(1, "run")]


@pytest.mark.parametrize(("code", "warnings"), [(0, ["g-0 has no output a"]), (1, [])])
def test_missing_outputs_cause_a_warning_only_for_a_succeeded_job(code, warnings):
    world = World(job(outputs=("a",), require_outputs=False, retries=0))
    world.provider.script.fetch("g-0").play(lambda *_: Fetched(missing=("a",)), None)

    world.exit("g-0", code=code)
    world.run(10)

    assert (world.told("warning"), world.live) == (warnings, frozenset())
