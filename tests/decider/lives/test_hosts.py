"""A host on which jobs fail that succeed elsewhere gets no more, is named, and costs no tries."""

import pytest

from cluster_reconciler import EventKind
from cluster_reconciler.actors.testing.words import NO_JITTER, T0, shape
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.decider.life import Ending, JobResult, Life, Setback
from cluster_reconciler.decider.lives.hosts import FaultyHostDetector, HostAvoidanceReason
from cluster_reconciler.messages import EndCause
from tests.kits.decider.fleet import Fleet, Rack
from tests.kits.decider.lives_kit import gang, job
from tests.kits.trace.replay_kit import replayed, trace_world

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]


def on(*hosts):
    return lambda _index, host: host in hosts


def blamed(world):
    return [text for text in world.told(EventKind.WARNING) if "hosts resume" in text]


@pytest.mark.parametrize(("restart_on", "queues"), [("same-machine", True), ("new-machine", False)])
def test_a_failing_host_is_reported_and_avoided_and_every_job_succeeds(restart_on, queues):
    world = Fleet(job(count=9, restart_on=restart_on), fails=on("a"), queues=queues)

    world.work()

    assert world.results == {"succeeded": 9}
    assert len(world.jobs_on("a")) <= 3
    [warning] = world.status().warnings
    assert warning.startswith("host a gets no more jobs of g: g-")
    assert warning.endswith("succeeded on another host; `hosts resume a` puts it back into use")
    assert blamed(world) == [f"None {warning}"]


def test_jobs_that_all_failed_on_one_host_are_retried_once_a_job_succeeds_on_another_host():
    world = Fleet(job(count=7, retries=1, outputs=("log",)), fails=on("a"), seconds=60)
    world.work(until=lambda: world.results["failed"] == 3)
    assert not world.told(EventKind.PROGRESS)
    assert "host a gets no jobs of g for now" in world.status().warnings[0]

    world.work()

    assert world.results == {"succeeded": 7}
    assert len(world.jobs_on("a")) == 3
    last = [life for life in world.provider.lives.started if life.identity.node == "g-0"][-1]
    assert last.session.life.resumes == "/results/g-0"


def test_two_failing_hosts_are_both_reported():
    world = Fleet(job(count=3, retries=2), fails=on("a", "b"))

    world.work()

    assert world.results == {"succeeded": 3}
    assert [text.split()[1] for text in world.status().warnings] == ["a", "b"]


def test_a_host_that_starts_failing_jobs_is_avoided_even_if_a_job_succeeded_there_earlier():
    world = Fleet(job(count=12, retries=1), fails=lambda index, host: host == "a" and index > 0)

    world.work()

    assert world.results == {"succeeded": 12}
    assert len(blamed(world)) == 1


@pytest.mark.parametrize("restart_on", ["same-machine", "new-machine"])
def test_no_host_is_blamed_when_all_jobs_fail_on_every_host(restart_on):
    world = Fleet(job(count=10, retries=1, restart_on=restart_on), fails=on(*"abc"))

    world.work()

    assert {len(world.starts(node)) for node in world.states} == {2}
    assert not world.status().warnings
    assert not [event for event in world.cluster.events if "host" in event.text]


@pytest.mark.parametrize(("keys", "most"), [({"retries": 1}, 4), ({"restart": "never"}, 1)])
def test_tasks_that_fail_on_every_host_end_without_a_host_being_blamed(keys, most):
    world = Fleet(job(count=12, **keys), fails=lambda index, _host: 2 <= index < 8, hosts="abc")

    world.work()

    assert world.results == {"succeeded": 6, "failed": 6}
    assert max(len(world.starts(node)) for node in world.states) <= most
    assert not blamed(world)


def test_failures_on_a_faulty_host_do_not_count_against_a_jobs_retries_even_if_it_fails_elsewhere_too():
    world = Fleet(job(count=5), fails=lambda index, host: host == "a" or index == 0, seconds=30)

    world.work()

    assert world.results == {"succeeded": 4, "failed": 1}
    assert (world.starts("g-0").count("a"), len(world.starts("g-0"))) == (4, 8)


@pytest.mark.parametrize("reuse", [False, True])
def test_zero_retries_prevents_a_rerun_even_if_the_tasks_host_may_be_to_blame_for_the_failure(
    reuse,
):
    world = Fleet(job(count=2, retries=0, reuse=reuse), fails=on(), hosts="ab")
    if reuse:
        world.exit("g.pool-0", "g.pool-1")
    world.exit("g-0")

    world.exit("g-1", code=1)
    world.run(60)

    assert (world.states["g-1"], len(world.commands("g-1"))) == ("failed", 1)


@pytest.mark.parametrize("keys", [{"restart": "never"}, {"retries": 0}])
def test_a_host_is_avoided_after_three_jobs_fail_on_it_even_with_retries_disabled(
    keys,
):
    world = Fleet(job(count=9, **keys), fails=on("a"), seconds=30)

    world.work()

    assert world.results == {"succeeded": 6, "failed": 3}
    assert {len(world.starts(node)) for node in world.states} == {1}
    assert [text for text in world.told(EventKind.PROGRESS) if "`hosts resume a`" in text]


def record_a_failure_after_a_success(path):
    two_tasks = shape(job(count=2, retries=0))
    world = SteppingWorld(
        two_tasks, retry=NO_JITTER, providers=lambda now: [Rack(now, "ab", False)]
    )
    writer = trace_world(world, path, NO_JITTER)
    world.settle()
    for node, exit_code in ("g-0", 0), ("g-1", 1):
        assert world.provider.exit(world.identity(node), exit_code)
        world.settle()
    writer.close()
    return path


def test_the_trace_of_a_job_that_fails_with_zero_retries_replays_identically(tmp_path):
    path = record_a_failure_after_a_success(tmp_path / "trace.jsonl")

    assert replayed(path)[0].difference is None


def test_a_host_blamed_for_job_failures_is_used_again_when_a_job_also_fails_on_a_healthy_host():
    world = Fleet(job(count=9, parallel=3, restart="never"), fails=lambda n, _: n in {2, 3, 4, 6})

    world.work()

    assert "None host c gets jobs of g again" in world.told(EventKind.PROGRESS)
    assert not world.status().warnings


def test_a_failing_job_is_retried_on_the_same_machine_while_it_has_retries_left():
    world = Fleet(job(count=2), fails=lambda index, _: not index and len(world.starts("g-0")) < 4)
    world.exit("g-1")

    world.work()

    assert world.commands("g-0") == [(1, "run")] * 4
    assert not world.status().warnings


def test_a_job_runs_on_a_known_bad_host_if_it_is_the_only_host_and_fails_after_limited_retries():
    world = Fleet(job(count=3, retries=2), fails=on("a"), hosts="ab")
    world.order("stop", "g-2")
    world.work()

    world.provider.hosts = "a"
    world.order("start", "g-2")
    world.work()

    assert (world.states["g-2"], world.starts("g-2")) == ("failed", "a" * 3 * 3)


def test_a_new_reconciler_keeps_avoiding_a_host_that_was_found_to_be_bad():
    world = Fleet(job(count=8), fails=lambda index, host: host == "a" or index == 0, seconds=30)
    world.work(until=lambda: blamed(world))
    warnings, before = world.status().warnings, world.jobs_on("a")

    world.take_over(down=1)
    assert world.status().warnings == warnings
    world.work()

    assert world.results == {"succeeded": 7, "failed": 1}
    assert (world.jobs_on("a"), len(world.starts("g-0"))) == (before, 8)


def test_a_failing_host_that_the_user_unblocks_stays_unblocked_after_a_reconciler_restart():
    world = Fleet(job(count=12), fails=on("a"))
    world.work(until=lambda: blamed(world))
    world.fails, before = on(), world.jobs_on("a")

    world.order("resume", "a")
    world.take_over(down=1)
    world.work()

    assert world.jobs_on("a") > before
    assert not world.status().warnings


def test_status_says_how_to_let_a_waiting_job_retry_on_the_host_where_it_failed():
    world = Fleet(job(count=3, retries=1), fails=on("a"), hosts="ab", queues=True)
    world.order("stop", "g-2")
    world.exit("g-1")
    world.order("start", "g-2")
    world.run(5)  # It takes the good host, and keeps it.
    for _ in range(2):
        world.exit("g-0", code=1)
        world.run(60)
    [warning] = world.status().warnings
    assert warning.startswith("the next try of g-0 waits for a host other than a; `hosts resume a`")

    world.order("resume", "a")
    world.run(60)

    assert world.starts("g-0") == "aaa"


def test_changing_the_command_clears_bad_host_warnings():
    world = Fleet(job(count=4), fails=on("a"))
    world.work()

    world.change(job(count=4, command="mended"))

    assert blamed(world)
    assert not world.status().warnings


def test_gangs_and_manually_stopped_jobs_get_no_extra_retries_after_failing_on_a_bad_host():
    groups = job(count=2, retries=1), gang("h", count=1, retries=1)
    world = Fleet(*groups, fails=on("a", "c"), seconds=30)
    world.work(until=lambda: world.results["failed"] == 2)

    world.order("stop", "g-0")
    world.work()

    assert (world.starts("g-0"), world.starts("g-1"), world.starts("h-0")) == ("aa", "b", "cc")


def test_a_host_is_no_longer_marked_bad_once_enough_of_its_failed_jobs_also_fail_elsewhere():
    here, there = Setback("a", T0, 1), Setback("b", T0, 1)
    lives = {f"g-{n}": Life(host="a", setbacks=(here,)) for n in range(4)}
    judge = FaultyHostDetector(lives | {"g-4": Life(host="c")})

    judge.record_job_change("g-0", lives["g-0"], Life(host="b", setbacks=(here, there)))
    assert judge.faulty_hosts() == {"a": HostAvoidanceReason.FAILING}
    judge.record_job_change("g-1", lives["g-1"], Life(host="b", setbacks=(here, there)))

    assert not judge.faulty_hosts()


def test_a_failing_host_is_not_avoided_while_no_other_is_known():
    lives = {f"g-{n}": Life(host="a", setbacks=(Setback("a", T0, 1),)) for n in range(3)}

    judge = FaultyHostDetector(lives)

    assert judge.faulty_hosts() == {}


def test_blaming_a_host_requires_proof_that_the_job_succeeded_on_another_host():
    success = Ending(EndCause.EXIT, T0, result=JobResult.SUCCEEDED)

    judge = FaultyHostDetector({"g-0": Life(end=success, setbacks=(Setback("a", T0, 4),))})

    assert not judge.faulty_hosts()


@pytest.mark.parametrize("reuse", [False, True])
def test_a_final_exit_code_is_neither_retried_nor_held_against_the_host(reuse):
    group = job(count=7, parallel=3, final_exit_codes=(1,), reuse=reuse)
    world = Fleet(group, fails=on("a"), seconds=60)

    world.work(until=lambda: world.results["failed"] + world.results["succeeded"] == 7)

    assert world.results["failed"] > 3
    assert {len(world.starts(f"g-{index}")) for index in range(7)} == {1}
    assert not world.status().warnings


def test_an_exit_code_that_is_not_final_is_retried():
    world = Fleet(job(count=1, retries=1, final_exit_codes=(2,)), fails=on("a"))

    world.work()

    assert world.starts("g-0") == "aa"
