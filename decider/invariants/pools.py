"""Checks for groups with `reuse`.

- A machine has at most one task, and a task rents none.
- A task is assigned only to a machine at its provider that is set up for it, and runs nothing.
- While a task is assigned to a machine, nothing is done to that machine, unless it is spoiled.
- A pool's node runs only its setup.
"""

from collections import Counter

from cluster_reconciler.decider.plan import Dispatch, NextLife, ReconcilePlan
from cluster_reconciler.decider.state import ClusterState, is_live, lifecycle_of, pool_assignment_of
from cluster_reconciler.messages import CreateLease
from cluster_reconciler.messages.pools import is_pool_machine_holder, is_pooled_task


def check_assignments(observed: ClusterState, plan: ReconcilePlan) -> None:
    """Assert that tasks which reuse machines are assigned to them correctly, now and in `plan`.

    A machine must be set up before it gets a task, must have only one task at a time, and must be
    left alone while it has a task.
    """
    nodes = observed.nodes
    assignments = {
        name: assignment for name, node in nodes.items() if (assignment := pool_assignment_of(node))
    }
    in_use = {
        assignment.attempt: name
        for name, assignment in assignments.items()
        if not assignment.spoiled
    }
    for action in plan.actions:
        name = action.node
        if (node := nodes.get(name)) is None:
            continue
        spec = node.record.desired
        command = action.effect.command if isinstance(action, Dispatch) else None
        if isinstance(command, CreateLease):
            assignment = command.place
            assert is_pooled_task(spec) == bool(assignment), (
                f"{name}: asks for the place {assignment}"
            )
            if assignment is not None and name not in assignments:
                assignments[name], machine = assignment, nodes[assignment.node]
                assert machine.record.desired.provider == spec.provider, f"{name}: is elsewhere"
                life = machine.life
                is_fit = life and not life.may_run and is_live(machine) and not machine.pending
                is_set_up = life and life.set_up == (lifecycle_of(node).setup_key or "true")
                assert is_fit and is_set_up, f"{name}: {assignment.node} is not prepared"  # noqa: PT018
        elif node.record.lease is not None:
            task = in_use.get(node.attempt)
            assert task is None, f"{name}: {action} does not wait for {task}"
        is_command = isinstance(action, NextLife) and not action.is_setup
        assert not (is_command and is_pool_machine_holder(spec)), (
            f"{name}: runs the command of its tasks"
        )
    for machine_id, count in Counter(
        (assignment.node, assignment.attempt) for assignment in assignments.values()
    ).items():
        assert count == 1, f"{machine_id}: {count} tasks share its folder"
