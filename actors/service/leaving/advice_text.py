"""Puts the advice on leaving a run into the lines that `status` shows."""

from collections.abc import Iterator
from typing import assert_never

from cluster_reconciler.actors.control.api.reports import RunStatus
from cluster_reconciler.actors.service.leaving import words
from cluster_reconciler.actors.service.leaving.advice import LeavingAdvice, LeavingFacts
from cluster_reconciler.executors.redaction.handed_over import own_machine


def advice_lines(advice: LeavingAdvice, facts: LeavingFacts, view: RunStatus) -> Iterator[str]:
    """Yield the advice, then what leaving now would do, then what a logout would do."""
    yield _advice_line(advice, facts)
    effects = [
        *words.fates(facts.cases),
        *words.bills(facts.machine_ends, view.run.spend),
        *view.results_wait,
    ]
    if effects and not facts.is_all_here:
        yield f"if you leave now, {'; '.join(effects)}"
    if facts.prunes and not facts.is_all_here:
        yield words.NO_PRUNING
    if facts.logout_remedy:
        yield _logout_line(advice, facts)


def _advice_line(advice: LeavingAdvice, facts: LeavingFacts) -> str:
    verdict = words.VERDICTS[facts.safe]
    match advice:
        case LeavingAdvice.LEAVE | LeavingAdvice.WAIT_FOR_NODES:
            return verdict
        case LeavingAdvice.LEAVE_DESPITE_WALL_TIME:
            return f"{verdict}, but {words.AT_WALL_TIME}"
        case LeavingAdvice.LEAVE_OR_MOVE_RECONCILER:
            return f"{verdict}, but {words.AT_WALL_TIME}; to avoid that, {facts.other_host}"
        case LeavingAdvice.WAIT_FOR_TRIAL:
            return words.ON_TRIAL
        case LeavingAdvice.DISTRUST_CONTROLLER:
            return words.NO_CONTROLLER
        case LeavingAdvice.SHARE_DISK:
            return f"{verdict}; {words.SHARE_DISK}"
        case LeavingAdvice.STAY_OR_CHANGE_SETTINGS:
            remedy = words.remedy(
                facts.cases, finishes=facts.is_finish_useless, other_host=facts.other_host
            )
            return f"{verdict}; {remedy}" if remedy else verdict
        case _:
            assert_never(advice)


def _logout_line(advice: LeavingAdvice, facts: LeavingFacts) -> str:
    cause = f"a logout from {own_machine()} kills the reconciler and its local nodes"
    if facts.is_on_controller and advice is not LeavingAdvice.WAIT_FOR_TRIAL:
        return f"{cause}; to prevent that, ask for an exception there (KillExcludeUsers)"
    return f"{cause}; to prevent that, {facts.logout_remedy}"
