"""Events and the status have the exit code, and the host as `hosts` names it."""

import pytest

from cluster_reconciler import EventKind
from tests.kits.node_ends import assert_end, each_end, first_event
from tests.kits.ssh.ssh_kit import workers

pytestmark = pytest.mark.server


@each_end
def test_an_ended_ssh_node_reports_its_exit_code_and_host(lab, start, command, boot, code, words):
    lab.host()

    cluster = start(workers(1, command, **boot))

    assert_end(cluster, code, words, "h0")


def test_the_address_that_status_shows_for_an_ssh_node_matches_the_address_put_into_env_vars(
    lab, start
):
    lab.host()

    cluster = start(workers(1, "echo $PEER; sleep 99", env={"PEER": "address:w-0"}))

    assert first_event(cluster, EventKind.READY).host == "h0"
    [node] = cluster.status(details=False).nodes
    assert (node.host, node.address) == ("h0", first_event(cluster, EventKind.OUTPUT).line)
