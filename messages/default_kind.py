"""Settles the kind of a group that is a job only by default, once its whole run is known.

`Group(...)` sees neither the other groups nor the stored run, and either can make it a service.
"""

from collections.abc import Container, Iterable
from enum import StrEnum
from typing import cast

from msgspec.structs import replace

from cluster_reconciler.messages.addresses import address_references_in, group_of
from cluster_reconciler.messages.group import RunNodeGroupSpec
from cluster_reconciler.messages.lifecycle import RestartPolicy
from cluster_reconciler.messages.unedited import unedited_groups

Groups = tuple[RunNodeGroupSpec, ...]

KEPT_SERVICE = (
    "this group stays a service until you edit it, because its run has it as one; write "
    'restart = "always" to keep it so, or restart = "on-failure" to make it a job'
)


class DefaultRestart(StrEnum):
    """A `restart` that nobody wrote.  It equals its text, which `ClusterShape.typed` puts in its
    place, so it changes no digest and is never stored.
    """

    JOB = "on-failure"


def as_default_job(group: RunNodeGroupSpec) -> RunNodeGroupSpec:
    """Return the group, marked as a job whose `restart` was not written."""
    return _with_restart(group, cast("RestartPolicy", DefaultRestart.JOB))


def is_default_job(group: RunNodeGroupSpec) -> bool:
    """Return whether the group is so marked.  Its fields may still have the wrong types."""
    lifecycle = getattr(getattr(group, "boot", None), "lifecycle", None)
    return getattr(lifecycle, "restart", None) is DefaultRestart.JOB


def default_jobs_among(groups: object) -> frozenset[str]:
    """Return the names of the marked groups, which may not have been validated."""
    listed = groups if isinstance(groups, tuple | list) else ()
    return frozenset(str(group.group_id) for group in listed if is_default_job(group))


def addressed_among(groups: Groups) -> set[str]:
    """Return the groups whose address a node asks for, on any of its providers."""
    envs = (alone.boot.env for group in groups for alone in group.on_each_provider())
    return {group_of(node) for env in envs for _, node in address_references_in(env)}


def unedited_services(groups: Groups, earlier: Iterable[RunNodeGroupSpec]) -> frozenset[str]:
    """Return the groups that are services in `earlier`, and differ at most in kind and count."""
    return unedited_groups(earlier, map(_as_service, groups))


def with_services(groups: Groups, names: Container[str]) -> Groups:
    """Return the groups, with the named ones as services."""
    return tuple(_as_service(g) if g.group_id in names else g for g in groups)


def _as_service(group: RunNodeGroupSpec) -> RunNodeGroupSpec:
    return _with_restart(group.without_new_defaults(), "always").with_default_pace()


def _with_restart(group: RunNodeGroupSpec, restart: RestartPolicy) -> RunNodeGroupSpec:
    def change(alone: RunNodeGroupSpec) -> RunNodeGroupSpec:
        lifecycle = alone.boot.lifecycle and replace(alone.boot.lifecycle, restart=restart)
        return replace(alone, boot=replace(alone.boot, lifecycle=lifecycle))

    return group.changed_on_each_provider(change)
