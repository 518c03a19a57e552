"""Which tries leave an earlier success of their task valid."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.results.records.false_starts import (
    earlier_success_if_usable,
    were_all_tries_harmless,
)
from cluster_reconciler.decider import Ending, JobResult, Life
from cluster_reconciler.messages import EndCause, Fetched, NotFetched
from cluster_reconciler.messages.records import JobRecord, MadeFrom, Settings
from tests.kits.decider.lives_kit import World, job

RECORD = JobRecord(
    id="a", group="g", node="g-0", attempt=1, outcome="started", earlier_success="at_risk"
)
NO_FILES = Fetched()


def judged(
    seconds=10, cause=EndCause.EXIT, fetch=NO_FILES, outputs=("out",), workdir="", **settings
):
    world = World(job(outputs=outputs))
    node = world.cluster._driver.state.nodes["g-0"]
    spec = node.record.desired
    spec = replace(spec, shape=replace(spec.shape, options={"workdir": workdir}))
    end = Ending(cause, world.now, ran=timedelta(seconds=seconds), result=JobResult.FAILED)
    life = Life(1, has_run=True, end=end, fetch=fetch)
    node = replace(node, life=life, record=replace(node.record, desired=spec))
    record = replace(RECORD, made_from=MadeFrom(settings=Settings(**settings)))
    return replace(record, earlier_success=earlier_success_if_usable(record, node, is_current=True))


def test_a_failure_within_ten_seconds_without_files_keeps_the_success():
    assert judged().earlier_success == "kept"


@pytest.mark.parametrize(
    "difference",
    [
        {"seconds": 10.1},
        {"cause": EndCause.LOST},
        {"fetch": Fetched(files=1)},
        {"fetch": NotFetched("its machine is gone")},
        {"fetch": None},
        {"outputs": ()},
        {"workdir": "/project"},
        {"has_mounts": True},
        {"pod_template": "volumes"},
    ],
)
def test_any_other_try_withdraws_the_success_even_if_a_false_start_follows(difference):
    record = judged(**difference)

    assert record.earlier_success != "kept"
    assert not were_all_tries_harmless(record, next_attempt=2)


def test_a_retry_on_the_same_machine_needs_no_fetch_but_excuses_no_long_try():
    assert were_all_tries_harmless(judged(fetch=None), next_attempt=1)
    assert not were_all_tries_harmless(judged(seconds=60, fetch=None), next_attempt=1)
