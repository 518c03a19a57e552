"""How the mailbox log and the timeline show a retry that never reached the provider."""

from datetime import timedelta

import pytest

from cluster_reconciler import Group
from cluster_reconciler.executors import MemoryProvider
from tests.kits.log_kit import logged
from tests.kits.trace.timeline_kit import draw, recorded_world


@pytest.mark.parametrize("fails_at_once", [True, False])
def test_a_retry_behind_a_hung_call_is_shown_as_not_called(tmp_path, fails_at_once):
    # given a provider that refuses one lookup, and hangs in the next
    def providers(now):
        provider = MemoryProvider(now=now)
        provider.destroys_at_any_time = fails_at_once
        provider.endpoint_delay = timedelta(seconds=1)
        return [provider]

    worker = Group("w", command="serve", provider="memory")
    world = recorded_world(tmp_path / "trace", worker, providers=providers)
    world.provider.script.lookup("w-0").refuse("busy")
    world.slow(world.provider.script.lookup("w-0"), 10_000)

    # when the hung call and its first retry have timed out
    with logged("TRACE") as lines:
        world.run(250)
    world.cluster.close(drain=False)

    # then only the retries are marked, and neither the refused nor the hung call
    first_line = next(line for line in lines if "provider not called" in line)
    marks = draw(tmp_path / "trace").of("w-0 marks", "mark")
    first_mark = next(mark for mark in marks if mark.name == "provider not called")
    assert "op(1,4)" in first_line
    assert first_mark.details["operation"] == "op(1,4)"
