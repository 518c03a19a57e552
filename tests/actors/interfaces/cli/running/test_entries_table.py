"""Which counts `status` shows for the entries of a list of providers."""

from datetime import UTC, datetime

import pytest

from cluster_reconciler.actors.interfaces.cli.running.tables import _providers_table
from cluster_reconciler.actors.runs.control.api.reports import (
    EntryView,
    GroupView,
    NodeView,
    RunInfo,
    RunStatus,
)

NODES = (
    NodeView("job-0", "job", "lab", "succeeded", is_job=True),
    NodeView("worker-0", "worker", "lab", "running"),
)
LIVE = EntryView("lab", "open", "works")
ENDED = EntryView("lab")


@pytest.mark.parametrize(
    ("names", "entry", "lines"),
    [
        (["worker"], LIVE, ["GROUP PROVIDER RUNNING STATE", "worker lab 1 works"]),
        (["worker"], ENDED, ["GROUP PROVIDER", "worker lab"]),
        (
            ["job", "worker"],
            LIVE,
            ["GROUP PROVIDER RUNNING SUCCEEDED STATE", "job lab 0 1 works", "worker lab 1 - works"],
        ),
        (
            ["job", "worker"],
            ENDED,
            ["GROUP PROVIDER SUCCEEDED FAILED", "job lab 1 0", "worker lab - -"],
        ),
    ],
)
def test_results_are_counted_only_for_the_entries_of_a_job(names, entry, lines):
    groups = [GroupView(n, "lab", 1, 1, 0, is_job=n == "job", providers=(entry,)) for n in names]
    run = RunInfo("r", "r", "", "running", None)

    text = _providers_table(RunStatus(run, datetime.now(UTC), groups=tuple(groups), nodes=NODES))

    assert [" ".join(line.split()) for line in text.splitlines()] == lines
