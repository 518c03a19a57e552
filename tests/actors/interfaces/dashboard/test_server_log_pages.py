"""Any part of a long log can be read in pages of a bounded size."""

from datetime import UTC, datetime, timedelta

import pytest

from cluster_reconciler.actors.interfaces.dashboard import logs
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.results.logs.journal import Journal
from cluster_reconciler.actors.runs.control.client.selection import find_run
from tests.kits.web.web_kit import simulated

pytestmark = pytest.mark.slow

LINES = [f"line {n}" for n in range(2400)]


@pytest.fixture
def path(site):
    """The API path of the logs of two nodes, which have taken turns to print 100 of `LINES`."""
    with simulated(2):
        journal, began = Journal(find_run("sim").path), datetime.now(UTC)
        for index, line in enumerate(LINES):
            turn, place = divmod(index, 100)
            at, number = began + timedelta(seconds=turn), 100 * (turn // 2) + place + 1
            node, attempt = f"g-{turn % 2}", turn % 2 + 1
            journal.add_output(
                ClusterEvent(
                    at, EventKind.OUTPUT, node, attempt, line, None, None, "stdout", number, line
                )
            )
        journal.flush()
        yield f"{site.run('sim')}/logs"


@pytest.mark.parametrize(
    ("search", "text_max", "sizes"),
    [("", 10**6, [1000, 1000, 400]), ("line 1", 10**6, [1000, 111]), ("line 2", 3000, [347, 164])],
)
def test_the_pages_have_each_line_once_in_the_order_of_time(
    site, path, monkeypatch, search, text_max, sizes
):
    monkeypatch.setattr(logs, "TEXT_MAX", text_max)
    wanted, read = [line for line in LINES if search in line], []

    for size in [*sizes, 0]:
        page = site.get(path, offset=len(read), search=search)
        assert (len(page["lines"]), page["skipped"]) == (size, len(wanted) - size)
        read += (line["text"] for line in page["lines"])

    assert read == wanted


@pytest.mark.parametrize("text_max", [10**6, 3000])
def test_paging_back_skips_no_line(site, path, monkeypatch, text_max):
    monkeypatch.setattr(logs, "TEXT_MAX", text_max)
    read = []

    while page := site.get(path, offset=len(LINES) - len(read), backwards=1)["lines"]:
        assert len(page) <= logs.LINES_MAX
        read[:0] = (line["text"] for line in page)

    assert read == LINES
