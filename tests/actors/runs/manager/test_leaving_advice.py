"""Which advice a user gets who asks whether they can leave a run now."""

from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.reports import RunInfo, RunStatus
from cluster_reconciler.actors.runs.manager.leaving import words
from cluster_reconciler.actors.runs.manager.leaving.advice import (
    SwitchOffFacts,
    choose_switch_off_advice,
    when_safe_to_switch_off,
)
from cluster_reconciler.actors.runs.manager.leaving.advice_text import switch_off_advice_lines
from cluster_reconciler.decider.leaving import (
    NodeProgress,
    SafeToLeave,
    UnattendedBehaviour,
    UnattendedMachineFate,
    outlook_if_user_leaves,
)

VIEW = RunStatus(RunInfo("r", "r", "", "running", None), datetime.now(UTC))
PLAIN = SwitchOffFacts(
    cases=(),
    safe=SafeToLeave.NOW,
    machine_ends=(),
    is_all_here=False,
    has_work_on_slurm=False,
    lacks_shared_disk=False,
    awaits_passes=False,
    is_on_controller=False,
    finishes_jobs=True,
    other_host="add -H HOST",
    logout_remedy="",
)
BILLS = UnattendedBehaviour(True, None, UnattendedMachineFate.BILLS)
BILLED = [words.UnattendedCase(["job-0"], BILLS, outlook_if_user_leaves(BILLS, NodeProgress.BEGUN))]
BUT = f"you can leave now, but {words.AT_WALL_TIME}"
STAY = words.VERDICTS[SafeToLeave.AT_END]


@pytest.mark.parametrize(
    ("safe", "true_facts", "line"),
    [
        (SafeToLeave.NOW, "", "you can leave now"),
        (SafeToLeave.NOW, "awaits_passes", "you can leave now"),
        (SafeToLeave.NOW, "has_work_on_slurm", f"{BUT}; to avoid that, add -H HOST"),
        (SafeToLeave.NOW, "has_work_on_slurm awaits_passes", BUT),
        (SafeToLeave.NOW, "has_work_on_slurm is_on_controller", BUT),
        (SafeToLeave.AT_END, "awaits_passes is_on_controller lacks_shared_disk", words.ON_TRIAL),
        (SafeToLeave.LATER, "is_on_controller", words.VERDICTS[SafeToLeave.LATER]),
        (SafeToLeave.AT_END, "is_on_controller lacks_shared_disk", words.NO_CONTROLLER),
        (SafeToLeave.AT_END, "lacks_shared_disk", f"{STAY}; {words.SHARE_DISK}"),
        (SafeToLeave.AT_END, "has_work_on_slurm", f"{STAY}; to leave sooner, add -H HOST"),
        (SafeToLeave.SOON, "lacks_shared_disk", words.VERDICTS[SafeToLeave.SOON]),
    ],
)
def test_the_first_line_gives_the_advice_of_the_first_case_that_applies(safe, true_facts, line):
    cases = BILLED if safe > SafeToLeave.SOON else ()
    facts = replace(PLAIN, safe=safe, cases=cases, **dict.fromkeys(true_facts.split(), True))

    assert next(switch_off_advice_lines(choose_switch_off_advice(facts), facts, VIEW)) == line


def test_a_run_that_slurm_is_about_to_keep_going_can_be_left_soon():
    facts = replace(PLAIN, safe=SafeToLeave.AT_END, awaits_passes=True)

    assert when_safe_to_switch_off(choose_switch_off_advice(facts), facts) is SafeToLeave.SOON


@pytest.mark.parametrize(
    ("is_on_controller", "remedy"), [(False, "linger"), (True, "(KillExcludeUsers)")]
)
def test_the_remedy_for_a_logout_depends_on_the_reconcilers_host(is_on_controller, remedy):
    facts = replace(PLAIN, is_on_controller=is_on_controller, logout_remedy="linger")

    *_, last = switch_off_advice_lines(choose_switch_off_advice(facts), facts, VIEW)

    assert last.endswith(remedy)


def test_a_user_who_can_leave_is_told_that_nothing_is_pruned_meanwhile():
    facts = replace(PLAIN, prunes=True)

    lines = [*switch_off_advice_lines(choose_switch_off_advice(facts), facts, VIEW)]

    assert lines == ["you can leave now", words.NO_PRUNING]
