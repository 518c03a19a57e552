"""A short form of `python -m tests.proofs.long_life`."""

import subprocess
import sys

import pytest

# The histories are short, so that they are full within the first hours.
PROGRAM = """
from cluster_reconciler.actors.runtime import host, subscriptions
from cluster_reconciler.actors.system.mailbox import Ring
from tests.proofs import long_life
Ring.__init__.__defaults__, subscriptions.PAST_MAX = (100,), 100
{}
raise SystemExit(long_life.main())
"""
LEAK = "host.RuntimeHost.retire = lambda self, identity: None"


@pytest.mark.parametrize(
    ("fault", "grown"), [("", "nothing"), pytest.param(LEAK, "blocks", marks=pytest.mark.proof)]
)
def test_failing_nodes_let_nothing_grow_unless_there_is_a_leak(repository, fault, grown):
    command = [sys.executable, "-c", PROGRAM.format(fault), "--nodes=5", "--hours=6"]

    ran = subprocess.run(
        command, cwd=repository, capture_output=True, text=True, timeout=120, check=False
    )

    assert f"grown: {grown};" in ran.stdout, ran.stdout + ran.stderr
