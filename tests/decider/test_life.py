"""What a `Life` says about itself: its phase, its named facts, and the topics of its fields."""

import re
from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from cluster_reconciler.decider.life import Ending, JobResult, Life, LifePhase
from cluster_reconciler.messages import EndCause, Fetched, Lifecycle, NotFetched

AT = datetime(2030, 1, 1, tzinfo=UTC)
SUCCESS = Ending(EndCause.EXIT, AT, exit_code=0, result=JobResult.SUCCEEDED)
FAILURE = Ending(EndCause.EXIT, AT, exit_code=1, result=JobResult.FAILED)
WALL_TIME = Ending(EndCause.TIME_LIMIT, AT, is_last=True)

SETUP = Life(1, is_setup=True, may_run=True)
SET_UP = replace(SETUP, may_run=False, end=SUCCESS, set_up="key")
COMMAND = Life(2, may_run=True, has_run=True)
SUCCEEDED = replace(COMMAND, may_run=False, end=SUCCESS)
FAILED = replace(COMMAND, may_run=False, end=FAILURE)
RECORDED = replace(SUCCEEDED, result=JobResult.SUCCEEDED)

QUIET, SETTING_UP, RUNNING, STOPPING, CONCLUDED = LifePhase
LIVES = {
    "nothing has started": (Life(), QUIET, "is_machine_unused"),
    "the setup runs": (SETUP, SETTING_UP, "runs has_unfinished_setup"),
    "the setup has failed": (replace(SETUP, end=FAILURE), STOPPING, "has_unfinished_setup"),
    "the setup has succeeded and stopped": (SET_UP, QUIET, "is_machine_unused"),
    "the command runs": (COMMAND, RUNNING, "runs"),
    "the command has succeeded": (replace(COMMAND, end=SUCCESS), STOPPING, "command_end"),
    "a wall time has come": (replace(COMMAND, end=WALL_TIME), STOPPING, "command_end is_last_on_machine"),
    "the command has failed and stopped": (FAILED, QUIET, "command_end"),
    "the command has succeeded and stopped": (SUCCEEDED, QUIET, "command_end has_unrecorded_success"),
    "the job has failed": (replace(FAILED, result=JobResult.FAILED), CONCLUDED, "command_end"),
    "the job has succeeded": (RECORDED, CONCLUDED, "command_end"),
    "its outputs are fetched": (replace(RECORDED, fetch=Fetched()), CONCLUDED, "command_end"),
    "its outputs are lost": (replace(RECORDED, fetch=NotFetched("gone")), CONCLUDED, "command_end has_lost_outputs"),
}  # fmt: skip
"""For each situation a life, its phase, and those of the named facts that hold."""
FACTS = {fact for _, _, facts in LIVES.values() for fact in facts.split()}


@pytest.mark.parametrize("situation", LIVES)
def test_a_life_has_the_phase_and_the_facts_of_its_situation(situation):
    life, phase, facts = LIVES[situation]

    assert life.phase is phase
    assert {fact for fact in FACTS if getattr(life, fact)} == set(facts.split())


def test_each_field_of_a_life_is_explained_under_one_topic():
    topics = re.findall(r"^ *- [\w ]+: ([^.]+)\.", Life.__doc__, re.MULTILINE)

    listed = re.findall(r"`(\w+)`", " ".join(topics))

    assert sorted(listed) == sorted(Life.__struct_fields__)


@pytest.mark.parametrize(
    ("is_old", "key", "lacking"),
    [(False, None, ("model",)), (True, None, ()), (True, "written", ("model",))],
)
def test_a_life_from_before_an_upgrade_is_judged_by_the_explicit_key_only(is_old, key, lacking):
    life = replace(SUCCEEDED, predates_required_outputs=is_old)
    job = Lifecycle(restart="on-failure", outputs=("model",), require_outputs=key)

    assert life.lacking_outputs(job, Fetched(missing=("model",))) == lacking
