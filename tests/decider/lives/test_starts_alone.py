"""A life that begins while its machine is queued, and has the `setup` as a part."""

import pytest

from cluster_reconciler.actors.testing.cluster import SteppingCluster
from cluster_reconciler.actors.testing.words import NO_JITTER, shape
from cluster_reconciler.decider.addresses import host_of
from cluster_reconciler.messages import (
    BootstrapObserved,
    BootstrapStage,
    BootstrapStarted,
    HostEndpoint,
    LeaseCreated,
    LeaseFacts,
)
from cluster_reconciler.messages.money import STARTS_ALONE
from tests.kits.decider.lives_kit import job

PLACED = BootstrapObserved(
    7, BootstrapStage.SSH_READY, endpoint=HostEndpoint("10.0.0.2", hardware="n2")
)


def starting(metadata):
    cluster = SteppingCluster(shape(job(setup="install")), retry=NO_JITTER)
    [create] = cluster.drive()
    lease = LeaseFacts(create.command.spec.provider, "48", provider_metadata=metadata)
    cluster.succeed(create, LeaseCreated(lease, HostEndpoint("")))
    [start] = cluster.drive()
    return cluster, start


@pytest.mark.parametrize(("metadata", "first"), [({STARTS_ALONE: "true"}, "run"), ({}, "install")])
def test_setup_is_part_of_the_start_command_of_a_job_that_can_start_while_the_reconciler_is_offline(
    metadata, first
):
    _, start = starting(metadata)

    assert start.command.session.boot.start_swactor_command == first


def test_a_job_that_can_start_without_a_reconciler_may_stay_queued_for_30_days():
    cluster, start = starting({STARTS_ALONE: "true"})
    cluster.succeed(start, BootstrapStarted(7))

    effects = cluster.advance(30 * 86_400)

    assert (effects, cluster.state.nodes["g-0"].life.runs) == ([], True)


@pytest.mark.parametrize(("metadata", "has_limit"), [({STARTS_ALONE: "true"}, False), ({}, True)])
def test_status_shows_no_deadline_for_a_queued_job_that_can_start_without_a_reconciler(
    metadata, has_limit
):
    cluster, start = starting(metadata)
    cluster.succeed(start, BootstrapStarted(7))
    cluster.drive()

    [node] = cluster.status().nodes

    assert (bool(node.waits_for), node.until is not None) == (True, has_limit)


@pytest.mark.parametrize("is_early", [False, True])
def test_a_job_that_can_start_without_a_reconciler_reports_its_own_address(
    is_early,
):
    cluster, start = starting({STARTS_ALONE: "true"})

    if is_early:
        cluster.observe("g-0", 1, PLACED)
    cluster.succeed(start, BootstrapStarted(7))
    if not is_early:
        cluster.observe("g-0", 1, PLACED)
    cluster.drive()

    node = cluster.state.nodes["g-0"]
    assert (host_of(node.record), node.life.host) == ("10.0.0.2", "n2")


def test_a_job_started_by_the_reconciler_cannot_override_the_address_from_its_provider():
    cluster, start = starting({})
    cluster.succeed(start, BootstrapStarted(7))

    cluster.observe("g-0", 1, PLACED)
    cluster.drive()

    assert cluster.state.nodes["g-0"].record.connection == HostEndpoint("")
