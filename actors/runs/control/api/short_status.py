"""Defines the status of a large sweep, which counts most tasks instead of listing them."""

from collections import Counter
from collections.abc import Iterator, Sequence

from msgspec import Struct

from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunStatus


class CollapsedTasks(Struct, frozen=True):
    """Similar tasks that a shortened status shows as a count instead of listing each one.

    They have the same group and state.
    """

    like: NodeView
    """A task with their group, state, wait and verdict.  Its other fields are its own."""
    names: Sequence[str]


class ShortStatus(RunStatus, frozen=True, tag="short_status"):
    """A run's status in which many similar tasks are summarized, to keep it small.

    Those tasks are in `unlisted` instead of `nodes`.  The run's totals still include them.
    """

    unlisted: tuple[CollapsedTasks, ...] = ()


def unlisted_tasks(status: RunStatus) -> tuple[CollapsedTasks, ...]:
    """Return the tasks that a shortened status only counts instead of listing, if there are any."""
    return status.unlisted if isinstance(status, ShortStatus) else ()


def node_views_with_names(status: RunStatus) -> Iterator[tuple[NodeView, Sequence[str]]]:
    """Yield pairs of a node status and the names of all nodes that it represents.

    A node normally represents only itself.  But the status of a large sweep may be shortened, so
    that one example stands for many similar tasks.
    """
    yield from ((node, (node.node,)) for node in status.nodes)
    yield from ((tasks.like, tasks.names) for tasks in unlisted_tasks(status))


def count_jobs_by_state(status: RunStatus) -> Counter[str]:
    """Count the run's jobs by state, with "pruned" as a separate state."""
    states = Counter[str]()
    for node, names in node_views_with_names(status):
        if node.is_job:
            states[node.shown_state] += len(names)
    return states
