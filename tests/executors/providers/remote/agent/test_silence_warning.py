"""When the user is warned that a job may still run on a machine that does not answer."""

import asyncio
from unittest.mock import Mock

import pytest

from cluster_reconciler.executors.providers.remote.agent import node as nodes


@pytest.mark.parametrize(("silent_for", "warnings", "next_look"), [(1, 0, 9), (10, 1, 3600)])
def test_the_warning_waits_until_the_silence_lasts(monkeypatch, silent_for, warnings, next_look):
    monkeypatch.setattr(nodes, "monotonic", lambda: silent_for)
    node = Mock(_may_run=True, _is_shared=False, session=None, is_start_unsent=lambda: False)
    node.link = Mock(unreachable_since=0, silence=10, fault="the job has ended")
    node.timeout = Mock(may_outlive_orphan_timeout=True, report_outage=Mock(return_value=3600))

    seconds = asyncio.run(nodes.RemoteNode.report_outage(node))

    assert (node._set_outage_warning.call_count, seconds) == (warnings, next_look)
