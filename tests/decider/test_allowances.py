"""No deadline cuts a node's own times short, and the status shows the limit that counts."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler import BootSpec, ReadyCheck, RetryPolicy
from cluster_reconciler.actors.testing import words
from cluster_reconciler.actors.testing.words import SESSION, at, node, seen
from cluster_reconciler.decider.allowances import extra_startup_timeout, join_deadline
from cluster_reconciler.decider.standstill import suspended_time
from cluster_reconciler.messages import (
    BootstrapCancelled,
    BootstrapObserved,
    BootstrapStage,
    Drain,
    Lifecycle,
)

HOUR = timedelta(hours=1)
VERIFY = {"verify_commands": ("fetch", "unpack"), "verify_time": HOUR}
READY = {"ready": ReadyCheck(port=8000, timeout=HOUR)}
CHECKING = BootstrapObserved(SESSION, BootstrapStage.BOOT_CHECKING)
STARTING = BootstrapObserved(SESSION, BootstrapStage.SWACTOR_STARTING)


def cluster_of(step=words.bootstrapping, retry=words.NO_JITTER, **boot):
    group = replace(words.group(), boot=BootSpec(start_swactor_command="serve", **boot))
    cluster = words.cluster(words.shape(group), retry=retry)
    step(cluster)
    return cluster


def wait_of(cluster):
    [status] = cluster.status().nodes
    return status.waits_for, status.until


@pytest.mark.parametrize(
    ("boot", "report", "hours"),
    [
        ({"verify_commands": ("fetch",)}, CHECKING, 0),
        (VERIFY, CHECKING, 2),
        (VERIFY, STARTING, 0),
        (VERIFY | READY, CHECKING, 3),
        (VERIFY | READY, STARTING, 1),
        (VERIFY | READY, words.JOINED, 0),
    ],
)
def test_a_nodes_startup_deadline_allows_extra_time_for_its_remaining_startup_checks(
    boot, report, hours
):
    cluster = cluster_of(**boot)

    seen(cluster, report)

    assert node(cluster).progress.deadline == at(600) + hours * HOUR


@pytest.mark.parametrize(("report", "hours"), [(CHECKING, 1), (STARTING, 0)])
def test_edited_code_has_setup_time_to_be_installed_before_the_command(report, hours):
    cluster = cluster_of()
    seen(cluster, report)
    record = node(cluster).record
    boot = replace(record.desired.boot, lifecycle=Lifecycle(install=(".",), setup_time=HOUR))
    record = replace(record, desired=replace(record.desired, boot=boot))

    assert extra_startup_timeout(replace(node(cluster), record=record)) == hours * HOUR


def test_the_startup_timeout_is_extended_by_the_timeout_of_the_readiness_check():
    cluster = cluster_of(**READY)

    assert cluster.advance(4199) == []
    cluster.advance(1)

    assert "(600 s) after the 3600 s for its checks" in node(cluster).record.failed_reason


@pytest.mark.parametrize(
    ("boot", "report", "what", "until"),
    [
        (VERIFY | READY, CHECKING, "its checks", 7200),
        (VERIFY | READY, STARTING, "port 8000 to accept connections", 3600),
        ({"ready": ReadyCheck(command="true")}, STARTING, "its ready command to succeed", 300),
        ({"ready": ReadyCheck(output="listening")}, STARTING, "the output 'listening'", 300),
        ({}, STARTING, "the node to connect", 600),
    ],
)
def test_the_status_says_what_a_starting_node_waits_for_and_until_when(boot, report, what, until):
    cluster = cluster_of(**boot)
    cluster.advance(7)

    seen(cluster, report)
    cluster.advance(20)

    assert wait_of(cluster) == (what, at(7 + until))


def test_the_startup_deadline_does_not_overflow_with_the_largest_possible_join_timeout():
    cluster = cluster_of(retry=RetryPolicy(join_timeout=timedelta.max), **READY)

    seen(cluster, STARTING)

    assert wait_of(cluster)[0] == "port 8000 to accept connections"


@pytest.mark.parametrize("step", [words.bootstrapping, words.ready], ids=["cancel", "destroy"])
@pytest.mark.parametrize(("stop_s", "more"), [(10, 0), (20, 24), (3600, 3604)])
def test_shutdown_deadlines_and_the_wait_shown_in_status_allow_for_a_commands_long_stop_timeout(
    step, stop_s, more
):
    cluster = cluster_of(step, stop_time=timedelta(seconds=stop_s))

    cluster.tell(Drain())
    cluster.drive()

    assert node(cluster).cancel_deadline == at(60 + more)
    assert wait_of(cluster) == ("the end of its command", at(stop_s))
    cluster.advance(stop_s)
    assert wait_of(cluster) == ("the end of its command", at(stop_s + 4))
    cluster.advance(4)
    assert wait_of(cluster)[1] == node(cluster).pending.deadline == at(120 + more)


def test_the_timeout_for_destroying_a_machine_omits_the_grace_period_if_its_command_has_already_stopped():
    cluster = cluster_of()
    cluster.tell(Drain())
    [cancel] = cluster.drive()

    words.answer(cluster, cancel, BootstrapCancelled())

    assert wait_of(cluster) == ("the end of its machine", at(120))


def test_the_grace_period_for_stopping_a_command_does_not_extend_the_deadline_for_creating_a_machine():
    cluster = cluster_of(lambda cluster: cluster.drive(), stop_time=HOUR)

    assert node(cluster).pending.deadline == at(120)


@pytest.mark.parametrize(("attach_until", "deadline"), [(10, 600), (900, 900)])
def test_a_node_that_was_taken_over_may_join_until_the_later_of_its_two_deadlines(
    attach_until, deadline
):
    found = replace(node(cluster_of()), attach_until=at(attach_until))

    assert join_deadline(found, at(0), words.NO_JITTER).deadline == at(deadline)


@pytest.mark.parametrize(
    ("seen_at", "wake_at", "seconds"),
    [(0, None, 0), (0, 200, 0), (0, 95, 0), (10, 94, 90), (95, 50, 0), (94, 50, 6)],
)
def test_the_reconciler_counts_as_suspended_only_if_its_timer_is_well_overdue(
    seen_at, wake_at, seconds
):
    assert suspended_time(at(seen_at), wake_at and at(wake_at), at(100)) == timedelta(
        seconds=seconds
    )
