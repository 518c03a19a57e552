"""Whether the checkpoints fetched from a local node count as complete."""

import os
import time
from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.runtime.saves import kill_times_of, with_checkpoint_integrity
from cluster_reconciler.decider.life import Ending, Life
from cluster_reconciler.messages import EndCause, Fetched, LifeEnd
from cluster_reconciler.messages.lives import Integrity
from tests.kits.decider.lives_kit import World, job

HOUR = timedelta(hours=1)
STOPPED = LifeEnd(1, EndCause.STOPPED, "", None, HOUR, HOUR)


@pytest.mark.usefixtures("quiet_log")
@pytest.mark.parametrize("has_retried", [False, True])
@pytest.mark.parametrize(
    ("end", "saved_s_ago", "is_whole"),
    [
        pytest.param(STOPPED, 4000, True, id="long before the kill"),
        pytest.param(STOPPED, 3601, False, id="just before a kill that is noticed late"),
        pytest.param(STOPPED, 3595, False, id="after the signal, and maybe beyond stop_time"),
        pytest.param(STOPPED, 9000, False, id="by an earlier try"),
        pytest.param(LifeEnd(1, EndCause.LOST), 4000, False, id="the kill has no time"),
    ],
)
def test_a_save_counts_as_complete_only_if_the_kill_cannot_have_interrupted_it(
    tmp_path, end, saved_s_ago, is_whole, has_retried
):
    now = datetime.now(UTC)
    killed = Life(1, began_at=now - 2 * HOUR, end=Ending(EndCause.STOPPED, now))
    retried = Life(2, began_at=now, end=Ending(EndCause.EXIT, now, exit_code=1))
    node = World(job(outputs=("ckpt",), checkpoints=("ckpt",))).node("g-0")
    node = replace(node, life=retried if has_retried else killed)
    kill = kill_times_of(node, end)
    (tmp_path / "ckpt").write_text("weights")
    os.utime(tmp_path / "ckpt", (0, time.time() - saved_s_ago))

    assert (
        with_checkpoint_integrity(Fetched(1), str(tmp_path), node, kill).is_cut is False
    ) == is_whole
    unwatched = with_checkpoint_integrity(Fetched(1, may_be_whole=True), str(tmp_path), node, kill)
    assert unwatched.integrity is (Integrity.DISPUTED if is_whole else Integrity.UNWATCHED)


@pytest.mark.usefixtures("quiet_log")
@pytest.mark.parametrize("fetched", [Fetched(2), Fetched(2, is_cut=True, may_be_whole=True)])
@pytest.mark.parametrize(("saved_s_ago", "is_new"), [(1, True), (9000, False)])
def test_a_save_in_doubt_is_new_only_if_this_try_wrote_more_than_its_settings(
    tmp_path, fetched, saved_s_ago, is_new
):
    now = datetime.now(UTC)
    node = World(job(outputs=("ckpt",), checkpoints=("ckpt",))).node("g-0")
    node = replace(node, life=Life(1, began_at=now - HOUR, end=Ending(EndCause.LOST, now)))
    (tmp_path / "ckpt").mkdir()
    (tmp_path / "ckpt/settings").write_text("lr")
    (tmp_path / "ckpt/model").write_text("many weights")
    os.utime(tmp_path / "ckpt/model", (0, time.time() - saved_s_ago))

    answer = with_checkpoint_integrity(fetched, str(tmp_path), node, None)

    assert answer == (replace(fetched, has_new_save=True) if is_new else fetched)
