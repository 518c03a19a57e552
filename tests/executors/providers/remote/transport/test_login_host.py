"""What the programs on a scheduler's login host learn about a failed login."""

import asyncio
import errno
import os
from contextlib import closing

import pytest

from cluster_reconciler.executors.machines import CommandAddress, SshAddress
from cluster_reconciler.executors.providers.remote.transport import ssh
from cluster_reconciler.executors.providers.remote.transport.channel import Fault
from cluster_reconciler.executors.providers.remote.transport.programs import CommandDialer
from cluster_reconciler.executors.support.shortages import is_shortage


@pytest.mark.parametrize(("number", "is_ours"), [(errno.EAGAIN, True), (errno.ENOSPC, False)])
def test_a_login_that_gets_no_process_is_reported_as_our_shortage(monkeypatch, number, is_ours):
    def refuse(_target, _command):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(ssh, "run_with_ssh", refuse)
    address = CommandAddress(("srun",), login=SshAddress("127.0.0.1"))

    async def connect():
        async with dialer.run("true"):
            pass

    with closing(CommandDialer(address, "python3", None)) as dialer, pytest.raises(Fault) as raised:
        asyncio.run(connect())

    assert is_shortage(raised.value) is is_ours
