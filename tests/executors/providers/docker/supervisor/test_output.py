"""What is said about output that the engine's log no longer has."""

import pytest

from cluster_reconciler.executors.node.keeper.recent_output import REDRAWN, RENUMBERED
from cluster_reconciler.executors.providers.docker.supervisor.output import ContainerLogForwarder
from tests.kits.docker.docker_kit import IDLE, Node
from tests.kits.provider_faults import warning_while_broken
from tests.kits.waiting import until

pytestmark = pytest.mark.server


def test_output_lost_to_docker_log_rotation_is_reported_both_live_and_after_a_provider_restart(
    make,
):
    command = "yes $(printf %09999d 0)"
    first = Node(make(unattended=600), command).start().ready()
    until(lambda: any("[output that was not kept: " in line[:99] for line in first.lines))
    first.provider.close()

    Node(make(), command).start().prints(RENUMBERED).destroy()


def test_a_progress_bar_shows_a_whole_state_before_its_line_ends(make):
    node = Node(make(), r"printf '\rloss=%s' $(seq 1000 2999); exec sleep 600").start()

    until(lambda: node.lines)

    assert node.lines == [f"loss={999 + 16 * 1024 // 10}{REDRAWN}"]
    node.destroy()


def test_a_containers_log_is_read_on_after_an_exception(make, told):
    with warning_while_broken(told, ContainerLogForwarder, "_build_logs_request", "log of web-0"):
        node = Node(make(), f"echo heard; {IDLE}").start()

    assert node.prints("heard").lines == ["heard"]
