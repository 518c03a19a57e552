"""The advice after a failed task leads to the step that the task has blocked."""

from pathlib import Path

import pytest

pytestmark = pytest.mark.process

PIPELINE = """
[groups.trial]
matrix.x = [1, 2]
command = "test $x = 1"
retries = 0

[groups.best]
after = ["trial"]
command = "true"
restart = "never"
"""
HOPELESS = """
[groups.broken]
command = "false"
restart = "never"

[groups.report]
after = ["trial", "broken"]
command = "true"
restart = "never"
"""
ADVICE = "to run best without the failed job, use `cancel trial-1`"


def test_after_the_advised_cancel_a_resumed_run_does_the_skipped_step(user):
    Path("cluster.toml").write_text(PIPELINE)
    assert f"{ADVICE} first" in user("up", 5)
    assert f"{ADVICE} first" in user("wait", 5)

    user("cancel trial-1")

    assert "2 of 3 jobs succeeded, 1 cancelled" in user("up --resume")


def test_in_a_kept_run_the_advice_names_only_the_steps_that_cancel_lets_run(user):
    Path("cluster.toml").write_text(PIPELINE + HOPELESS)
    user("up -d --keep --no-wait")
    assert f"{ADVICE} instead" in user("wait", 5)

    user("cancel trial-1 --no-wait")

    output = user("wait", 5)
    assert "2 of 5 jobs succeeded" in output and "`cancel" not in output
