"""`exec` and `cp` wait for the first try to connect to a machine."""

import asyncio
from types import SimpleNamespace

import pytest

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.remote.agent.exec import open_exec


def test_an_exec_waits_for_the_first_try_to_connect_and_reports_its_outcome():
    async def refused_login():
        link = SimpleNamespace(tried=asyncio.Event(), up=asyncio.Event())
        link.failure_message = lambda: "refused" if link.tried.is_set() else "no answer yet"
        asyncio.get_running_loop().call_soon(link.tried.set)
        await open_exec(SimpleNamespace(link=link), None)

    with pytest.raises(ProviderError, match="refused"):
        asyncio.run(refused_login())
