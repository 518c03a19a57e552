"""`silence_limit`: what counts as a sign of life, and which time counts as silence."""

import os
from datetime import timedelta

import pytest

from cluster_reconciler.executors.node.keeper import silence
from cluster_reconciler.executors.node.keeper.silence import SilenceWatch
from cluster_reconciler.messages import EndCause, Lifecycle, LifeSpec
from tests.kits.clocks import keeper_clock
from tests.kits.process.lives import live, new

__all__ = ["keeper_clock", "new"]

LIMIT = 100


class Watched:
    """Ticks a watch whenever it asks for that, by a clock of its own."""

    def __init__(self, folder, *globs):
        self.watch = SilenceWatch(LIMIT, str(folder), [*globs])
        self.now = 5000.0

    def lasts(self, seconds):
        """Let so much time pass, and return whether the command may still run."""
        until = self.now + seconds
        while (pause := self.watch.tick(self.now)) == 0 or self.now < until:
            self.now = min(self.now + pause, until)
        return not self.watch.is_over


def append(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        file.write("x")


def test_silence_is_counted_from_the_latest_output(tmp_path):
    job = Watched(tmp_path)
    for _ in range(3):
        assert job.lasts(LIMIT - 1)
        job.watch.record_output(b".")

    assert job.lasts(LIMIT - 1)
    assert not job.lasts(1)


def test_the_time_of_a_suspension_does_not_count(tmp_path):
    job = Watched(tmp_path)
    assert job.lasts(LIMIT / 2)

    job.now += 8 * 3600

    assert job.lasts(LIMIT / 2 - 2)
    assert not job.lasts(2)


@pytest.mark.parametrize(
    ("glob", "path", "renews"),
    [
        ("metrics.json", "metrics.json", True),
        ("./ckpt/", "ckpt/step-1/model.pt", True),
        ("runs/**/*.pt", "runs/a/b/model.pt", True),
        ("linked", "scratch/model.pt", True),
        ("ckpt", "other/model.pt", False),
        ("**/*.pt", "scratch/debug.log", False),
    ],
)
def test_only_a_change_of_a_watched_file_renews_the_limit(tmp_path, glob, path, renews):
    append(tmp_path / path)
    (tmp_path / "linked").symlink_to("scratch")
    (tmp_path / "circle").symlink_to(".")
    job = Watched(tmp_path, glob)
    assert job.lasts(LIMIT - 1)

    append(tmp_path / path)

    assert job.lasts(LIMIT - 1) is renews
    assert not job.lasts(LIMIT / 10)


@pytest.mark.parametrize("dated", [0, 2**32])
def test_a_file_from_a_clock_that_has_jumped_renews_the_limit_once(tmp_path, dated):
    append(tmp_path / "ckpt")
    job = Watched(tmp_path, "ckpt")
    assert job.lasts(LIMIT - 1)

    os.utime(tmp_path / "ckpt", (dated, dated))

    assert job.lasts(LIMIT - 1)
    assert not job.lasts(LIMIT / 10)


def test_a_change_in_the_last_moment_is_found_by_a_scan_of_many_ticks(tmp_path, monkeypatch):
    monkeypatch.setattr(silence, "ENTRIES_PER_TICK", 1)
    job = Watched(tmp_path, "a", "b")
    assert job.lasts(LIMIT - 0.1)

    append(tmp_path / "b")
    append(tmp_path / "unwatched")

    assert job.lasts(LIMIT - 1)


@pytest.mark.process
def test_only_the_command_of_rank_zero_is_ended_for_silence(keeper_clock, new):
    ground, polite = new(), "trap 'exit 0' TERM; echo up; sleep 1000 & wait"
    job = Lifecycle("never", silence_limit=timedelta(seconds=20))
    spared = [
        live(ground, LifeSpec(1, is_setup=True), polite, job, name="setup-0"),
        live(ground, LifeSpec(1, variables={"RANK": "1"}), polite, job, name="g-1"),
    ]
    for node in spared:
        node.wait_said("up")
    job = Lifecycle("never", silence_limit=timedelta(seconds=30))
    first = live(ground, LifeSpec(1, variables={"RANK": "0"}), polite, job, name="g-0")
    first.wait_said("up")

    keeper_clock.advance_until(lambda: not first.processes(), 1)

    end = first.wait_end()
    assert (end.cause, end.exit_code) == (EndCause.TIME_LIMIT, None)
    assert end.reason.startswith("was silent for its silence_limit of 30 s")
    assert all(node.processes() for node in spared)
