"""Gives services the results of their steps, by the rules in `lives/step_results.py`."""

from cluster_reconciler.decider.lives.step_results import (
    results_due,
    services_with_steps,
    with_results,
)
from cluster_reconciler.decider.notices import ResultsApplied
from cluster_reconciler.decider.plan import expand_shape
from cluster_reconciler.decider.revision import UNCHANGED, Revision, Situation, revision_with_shape


def apply_due_results(situation: Situation) -> Revision:
    """Propose a shape with the results that services take without being asked."""
    desired, nodes = situation.desired, situation.state.nodes
    due = {
        service.group_id: results
        for service in services_with_steps(desired.shape)
        if (results := results_due(service, nodes, desired, situation.groups()))
    }
    if not due:
        return UNCHANGED
    after = expand_shape(with_results(desired.shape, due), desired)
    return revision_with_shape(after, ResultsApplied(tuple(due)))
