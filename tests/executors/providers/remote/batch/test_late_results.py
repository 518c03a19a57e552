"""A shared disk may show a job's result later than the scheduler does."""

import asyncio
from unittest.mock import AsyncMock, Mock

from cluster_reconciler.executors.providers.remote.batch import stored_starts
from cluster_reconciler.messages import EndCause, LifeEnd


def test_a_result_that_appears_during_the_wait_is_read_from_the_disk(monkeypatch):
    # given a job that has succeeded, while the disk at first shows its start as unused
    record = Mock(is_connected=False, dead_since=None, host="", listed=Mock(exit_code=0))
    hidden = {"is_unused": True, "is_unbegun": False, "has_end": False}
    shown = {"is_unused": False, "is_unbegun": False, "has_end": True, "digest": "same"}
    disk = Mock(ask=AsyncMock(side_effect=[hidden, shown]))
    leases, context = Mock(), Mock()
    leases.records.runner.links.run = asyncio.run
    end = LifeEnd(1, EndCause.EXIT, "as the disk has it", 0)
    leases.expiry.read_end_from_disk = AsyncMock(return_value=end)
    monkeypatch.setattr(stored_starts, "monotonic", lambda: 1.0)
    monkeypatch.setattr(stored_starts, "life_digest", lambda _: "same")
    leases.records.runner.links.background.repeat = lambda _name, step, **_options: step()
    starts = stored_starts.UnattendedStarts(leases, disk, Mock())
    starts.try_start_via_disk(record, Mock(life=Mock(number=1)), context)

    # when
    starts.report_end(record, context, "its machine has ended")

    # then
    assert [call.args[0].end for call in context.report.call_args_list] == [end]
    leases.orders.blame.judge.assert_not_called()
