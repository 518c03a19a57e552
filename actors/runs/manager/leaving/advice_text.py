"""Puts the advice on leaving a run into the lines that `status` shows."""

from collections.abc import Iterator
from typing import assert_never

from cluster_reconciler.actors.runs.control.api.reports import RunStatus
from cluster_reconciler.actors.runs.manager.leaving import words
from cluster_reconciler.actors.runs.manager.leaving.advice import SwitchOffAdvice, SwitchOffFacts
from cluster_reconciler.executors.redaction.handed_over import reconciler_machine_phrase


def switch_off_advice_lines(
    advice: SwitchOffAdvice, facts: SwitchOffFacts, view: RunStatus
) -> Iterator[str]:
    """Yield the lines that tell the user whether they can switch their computer off.

    The advice comes first, then the effects of switching off now, and then those of logging out.
    """
    yield _advice_line(advice, facts)
    effects = [
        *words.unattended_outcome_clauses(facts.cases),
        *words.billing_clauses(facts.machine_ends, view.run.spend),
        *view.results_wait,
    ]
    if effects and not facts.is_all_here:
        yield f"if you leave now, {'; '.join(effects)}"
    if facts.prunes and not facts.is_all_here:
        yield words.NO_PRUNING
    if facts.logout_remedy:
        yield _logout_warning(advice, facts)


def _advice_line(advice: SwitchOffAdvice, facts: SwitchOffFacts) -> str:
    """Return the line that says whether the user can switch their computer off, or what to do."""
    verdict = words.VERDICTS[facts.safe]
    match advice:
        case SwitchOffAdvice.LEAVE | SwitchOffAdvice.WAIT_FOR_NODES:
            return verdict
        case SwitchOffAdvice.LEAVE_DESPITE_WALL_TIME:
            return f"{verdict}, but {words.AT_WALL_TIME}"
        case SwitchOffAdvice.LEAVE_OR_MOVE_RECONCILER:
            return f"{verdict}, but {words.AT_WALL_TIME}; to avoid that, {facts.other_host}"
        case SwitchOffAdvice.WAIT_FOR_TRIAL:
            return words.ON_TRIAL
        case SwitchOffAdvice.DISTRUST_CONTROLLER:
            return words.NO_CONTROLLER
        case SwitchOffAdvice.SHARE_DISK:
            return f"{verdict}; {words.SHARE_DISK}"
        case SwitchOffAdvice.STAY_OR_CHANGE_SETTINGS:
            remedy = words.how_to_switch_off_sooner(
                facts.cases, finishes=facts.finishes_jobs, other_host=facts.other_host
            )
            return f"{verdict}; {remedy}" if remedy else verdict
        case _:
            assert_never(advice)


def _logout_warning(advice: SwitchOffAdvice, facts: SwitchOffFacts) -> str:
    """Return the warning that logging out kills the reconciler, with how to prevent that."""
    cause = f"a logout from {reconciler_machine_phrase()} kills the reconciler and its local nodes"
    if facts.is_on_controller and advice is not SwitchOffAdvice.WAIT_FOR_TRIAL:
        return f"{cause}; to prevent that, ask for an exception there (KillExcludeUsers)"
    return f"{cause}; to prevent that, {facts.logout_remedy}"
