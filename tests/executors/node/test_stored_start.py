"""The start that waits on a shared disk."""

import errno
import os

import pytest

from cluster_reconciler.executors.node.agent import stored_start
from cluster_reconciler.executors.node.directories import RECORD_FILE
from cluster_reconciler.executors.node.keeper.life import LIFE_FILE


@pytest.fixture
def over_quota(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    (tmp_path / RECORD_FILE).touch()
    stored_start.store_start_request(str(tmp_path), b"start")
    monkeypatch.setattr(os, "symlink", refuse)
    return tmp_path


def test_a_command_queued_on_a_shared_disk_can_be_cancelled_even_if_the_disk_quota_is_exceeded(
    over_quota,
):
    found = stored_start.withdraw(str(over_quota), 1)

    assert (found["is_unused"], "quota" in found["fault"]) == (True, True)
    assert not (over_quota / stored_start.STORED).exists()


def test_cancelling_a_queued_command_too_late_reports_that_it_was_already_picked_up(
    over_quota,
):
    (over_quota / stored_start.STORED).rename(over_quota / stored_start.TAKEN)

    assert not stored_start.withdraw(str(over_quota), 1)["is_unused"]


@pytest.mark.parametrize(
    ("names", "life", "is_unbegun"),
    [
        ([stored_start.TAKEN], 1, True),
        ([stored_start.TAKEN], 0, False),
        ([stored_start.TAKEN, LIFE_FILE], 1, False),
        ([stored_start.BYPASSED], 1, False),
    ],
    ids=["taken", "not blocked", "damaged record", "maybe another disk"],
)
def test_only_a_taken_and_blocked_start_without_a_record_proves_that_nothing_has_begun(
    tmp_path, names, life, is_unbegun
):
    for name in (RECORD_FILE, *names):
        (tmp_path / name).touch()

    assert stored_start.withdraw(str(tmp_path), life)["is_unbegun"] is is_unbegun


def test_a_taken_start_that_cannot_be_blocked_may_still_begin(over_quota):
    (over_quota / stored_start.STORED).rename(over_quota / stored_start.TAKEN)

    assert not stored_start.withdraw(str(over_quota), 1)["is_unbegun"]
