"""Which tasks with the same `workdir` path may have each other's outputs."""

from datetime import UTC, datetime, timedelta

import pytest

from cluster_reconciler.actors.results.records.format import GroupRecord
from cluster_reconciler.actors.results.records.shared_outputs import shared_output_warnings
from cluster_reconciler.messages.records import JobRecord, OutputFile

BEGAN = datetime(2026, 1, 1, tzinfo=UTC)


def trial(name, host, digest):
    return JobRecord(
        id=name,
        group="t",
        node=name,
        outcome="succeeded",
        workdir_host=host,
        began_at=BEGAN,
        ended_at=BEGAN + timedelta(hours=1),
        listed=(OutputFile("model.pt", 1, digest, 0),),
    )


@pytest.mark.parametrize(
    ("host", "digest", "noted"),
    [
        ("gpu2", "2", []),
        ("gpu2", "1", ["a", "b"]),
        ("gpu1", "2", ["a", "b"]),
        ("", "2", ["a", "b"]),
    ],
    ids=["separate hosts", "shared disk", "same host", "unknown host"],
)
def test_overlapping_trials_get_a_note_unless_their_hosts_and_files_differ(host, digest, noted):
    jobs = trial("a", "gpu1", "1"), trial("b", host, digest)

    assert sorted(shared_output_warnings([GroupRecord(name="t", workdir="/app")], jobs)) == noted
