"""Defines the status of a large sweep, which counts most tasks instead of listing them."""

from collections import Counter
from collections.abc import Iterator, Sequence

from msgspec import Struct

from cluster_reconciler.actors.control.api.reports import NodeView, RunStatus


class AlikeTasks(Struct, frozen=True):
    """Names unlisted tasks of one group that have not begun, or that have all succeeded."""

    like: NodeView
    """A task with their group, state, wait and verdict.  Its other fields are its own."""
    names: Sequence[str]


class ShortStatus(RunStatus, frozen=True, tag="short_status"):
    """Reports a run without the `unlisted` tasks among its `nodes`.  Its counts include them."""

    unlisted: tuple[AlikeTasks, ...] = ()


def unlisted_in(status: RunStatus) -> tuple[AlikeTasks, ...]:
    """Return the tasks that the status only counts."""
    return status.unlisted if isinstance(status, ShortStatus) else ()


def all_nodes(status: RunStatus) -> Iterator[tuple[NodeView, Sequence[str]]]:
    """Yield each listed node and each kind of unlisted task, with the names that it stands for."""
    yield from ((node, (node.node,)) for node in status.nodes)
    yield from ((tasks.like, tasks.names) for tasks in unlisted_in(status))


def job_states(status: RunStatus) -> Counter[str]:
    """Count the run's jobs by the state that people are shown."""
    states = Counter[str]()
    for node, names in all_nodes(status):
        if node.is_job:
            states[node.shown_state] += len(names)
    return states
