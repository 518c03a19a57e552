"""A short form of `python -m tests.proofs.long_life`."""

import subprocess
import sys

import pytest

# The histories and caches are short, so that they are full within the first hours.
PROGRAM = """
from functools import partial
from cluster_reconciler.decider.folding import machine_owners
from cluster_reconciler.actors.driver import story
from cluster_reconciler.actors.runtime import assembly, event_log, host
from tests.proofs import long_life
story.REMEMBERED_MAX, machine_owners._REBUILD_SLACK = 100, 10
assembly.Subscriptions = partial(assembly.Subscriptions, past_max=10)
event_log._without_numbers = event_log._without_numbers.__wrapped__
{}
raise SystemExit(long_life.main())
"""
LEAK = "host.RuntimeHost.retire = lambda self, identity: None"


@pytest.mark.proof  # tests/actors/runtime/test_large_shapes.py has a shorter one.
@pytest.mark.parametrize(("fault", "grown"), [("", "nothing"), (LEAK, "blocks")])
def test_hours_of_node_failures_grow_memory_only_if_a_leak_is_injected(repository, fault, grown):
    command = [sys.executable, "-c", PROGRAM.format(fault), "--nodes=5", "--hours=6"]

    ran = subprocess.run(
        command, cwd=repository, capture_output=True, text=True, timeout=120, check=False
    )

    assert f"grown: {grown};" in ran.stdout, ran.stdout + ran.stderr
