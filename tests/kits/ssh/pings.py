"""Connections to hosts whose ping timeout passes only when the test says so."""

import asyncio

from cluster_reconciler.executors.providers.remote.agent import link
from tests.kits.clocks import KeeperClock
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

SILENCE_S = 2 * DEADLINE_S
"""The ping timeout, at both ends of a connection."""
LOST_AFTER_S = 100 * NEVER_S
"""A `lost_after` that `advance_until` does not reach in steps of `SILENCE_S`."""
STEPPED_PYTHON = "~/stepped-python"
"""The `python` setting with which each host follows its `host_clock`."""


def host_clock(host):
    """Install `STEPPED_PYTHON` on the host, and return the clock of its agents and keepers."""
    clock = KeeperClock(host.home / "clock")
    clock.python()
    return clock


class Pings:
    """Steps the count of unanswered pings, which a link uses in place of a clock."""

    def __init__(self, monkeypatch):
        self._links, ping = set(), link.Link._ping_until_unanswered

        def record_and_ping(connection, start_s):
            self._links.add(connection)
            return ping(connection, start_s)

        monkeypatch.setattr(link.Link, "_ping_until_unanswered", record_and_ping)
        monkeypatch.setattr(link, "PING_S", 0.125)
        monkeypatch.setattr(link, "PINGS_MAX", round(SILENCE_S / link.PING_S))
        monkeypatch.setattr(link, "PAUSE_MAX_S", 0.2)
        monkeypatch.setattr(link, "HANG_UP_S", NEVER_S)

    def time_out(self, *hosts):
        """Skip all but the last pings to these unplugged hosts, and wait until the links break."""
        until(lambda: not self._skip_to(link.PINGS_MAX - 2, hosts), "the pings time out")

    def await_answers(self, *hosts):
        """Wait until an answer has reset the count of every link to these hosts."""
        count = link.PINGS_MAX // 4
        links = self._skip_to(count, hosts)
        assert links
        until(lambda: all(each._unanswered < count for each in links), "the pings are answered")

    def _skip_to(self, count, hosts):
        """Raise the count of the connected links to these hosts, and return those links."""

        async def skip(connection):
            if connection.up.is_set():
                connection._unanswered = max(connection._unanswered, count)

        names = {host.name for host in hosts}
        links = [each for each in self._links.copy() if each.name in names and each.up.is_set()]
        for each in links:
            asyncio.run_coroutine_threadsafe(skip(each), each.loop).result(DEADLINE_S)
        return links
