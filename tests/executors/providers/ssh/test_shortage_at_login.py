"""A login that this computer cannot start says nothing about the host."""

import errno
from unittest.mock import patch

import pytest

from cluster_reconciler import EventKind
from cluster_reconciler.executors.machines import SshAddress
from cluster_reconciler.executors.providers.remote.transport import ssh_program
from cluster_reconciler.executors.providers.remote.transport.channel import ShortageFault
from cluster_reconciler.executors.providers.remote.transport.ssh_log import diagnose_login
from cluster_reconciler.executors.providers.remote.transport.ssh_settings import Hop
from cluster_reconciler.executors.providers.remote.transport.ssh_target import Target
from tests.kits.ssh.outage_kit import cut_off
from tests.kits.ssh.ssh_kit import await_commands, first, workers
from tests.kits.waiting import until


@pytest.mark.server
def test_a_host_counts_as_silent_only_from_the_end_of_a_shortage(clock, lab, start):
    host = lab.host()
    cluster = start(workers(1))
    [provider] = cluster.internals.providers
    await_commands(lab.hosts, [1])

    with patch.object(ssh_program, "start_watchdog", side_effect=OSError(errno.EAGAIN, "")) as fork:
        mend = cut_off(lab, host)
        first(cluster, EventKind.WARNING, "ulimit")
        clock.advance(3600)
        calls = fork.call_count
        clock.advance_until(lambda: fork.call_count > calls + 1, 1)
        assert not provider.silent_nodes()

    [silence] = until(provider.silent_nodes, "the real outage is noticed").values()
    mend()
    assert silence.seconds < 3600


@pytest.mark.parametrize(
    "line",
    [
        b"fork failed: Resource temporarily unavailable\r\n",
        b"bash: fork: retry: Resource temporarily unavailable\n",
        b"/bin/sh: 1: Cannot fork\n",
    ],
)
def test_a_proxy_that_ssh_cannot_start_is_our_shortage(line):
    route = [Hop(Target(SshAddress("gpu1"), None), {"proxycommand": ["tunnel"]})]

    assert isinstance(diagnose_login(route, line, waited=None), ShortageFault)
