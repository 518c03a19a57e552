"""A single login, without a cluster."""

import asyncio

from cluster_reconciler.executors.providers.remote.transport.channel import Fault
from cluster_reconciler.executors.providers.remote.transport.ssh import Dialer

PASSES = "it may pass: "


def refusal(address, config):
    return said_by(Dialer(address, config, lambda: None))


def said_by(dialer):
    async def log_in():
        async with dialer.run("true"):
            pass

    try:
        asyncio.run(log_in())
    except Fault as fault:
        return PASSES * (not fault.lasts) + fault.text
    return ""
