"""A failed proxy is explained alike, whether it exits before or after `ssh` sends its greeting."""

import pytest

from cluster_reconciler.executors.machines import SshAddress
from cluster_reconciler.executors.providers.remote.transport.ssh_log import diagnose_login
from cluster_reconciler.executors.providers.remote.transport.ssh_settings import Hop
from cluster_reconciler.executors.providers.remote.transport.ssh_target import Target

pytestmark = pytest.mark.parametrize(
    "ending",
    [
        (
            b"debug1: kex_exchange_identification: write: Broken pipe\r\n"
            b"banner exchange: Connection to UNKNOWN port 65535: Broken pipe\r\n"
        ),
        (
            b"kex_exchange_identification: Connection closed by remote host\r\n"
            b"Connection closed by UNKNOWN port 65535\r\n"
        ),
    ],
    ids=["before the greeting", "after the greeting"],
)


def hop(host, **settings):
    settings = {"hostname": host, "port": "22", **settings}
    return Hop(Target(SshAddress(host), None), {name: [value] for name, value in settings.items()})


def test_a_failed_proxy_command_is_explained_by_its_own_error(ending):
    route = [hop("gpu1", proxycommand="tunnel")]

    fault = diagnose_login(route, b"token expired\n" + ending, waited=None)

    assert "the host's ProxyCommand fails: token expired" in str(fault)


def test_a_jump_host_that_refuses_the_connection_is_named_as_the_cause(ending):
    refusal = b"ssh: connect to host gate port 22: Connection refused\r\n"

    fault = diagnose_login([hop("gate"), hop("gpu1")], refusal + ending, waited=None)

    assert fault.of_jump_host and "port 22 of gate" in str(fault)
