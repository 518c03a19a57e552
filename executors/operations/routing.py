"""Finds the provider for the first effect of an attempt, and refuses effects of another run.  It
does no I/O.

The attempt keeps its provider for all later effects.
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import assert_never

from msgspec import Struct

from cluster_reconciler.executors.operations.ledger import SubmissionRefused
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.messages import (
    BootstrapConvergenceObserved,
    CancelBootstrap,
    CreateLease,
    DestroyLease,
    FetchOutputs,
    LookupEndpoint,
    NodeManagerCommand,
    PlannedEffect,
    ProviderKind,
    RunId,
    StartBootstrap,
    StopCommand,
    kind_of,
)


class Route(Struct, frozen=True):
    """A provider with its name (`kind`) and the time that a new machine may take to appear in its
    lookups (`settle_time`).  Both are read once, when the run starts.
    """

    provider: Provider
    kind: ProviderKind
    settle_time: timedelta


class Routes:
    """Picks which of a run's providers handles a call, such as one to create a machine."""

    def __init__(self, providers: Sequence[Provider]) -> None:
        """Index the providers by kind.  Raise ValueError for an invalid or duplicate provider."""
        self._routes: dict[ProviderKind, Route] = {}
        for provider in providers:
            route = route_to(provider)
            if route.kind in self._routes:
                raise ValueError(
                    f"two provider objects have the `kind` attribute {route.kind!r}; groups "
                    "select a provider by that value, so make it unique"
                )
            self._routes[route.kind] = route

    def route_for(self, effect: PlannedEffect) -> Route:
        """Return the provider that the call `effect` is addressed to.  If the call names none and
        the run has only one provider, return that one.

        This is needed only for the first call about a machine, since the caller remembers the
        answer.  Raises SubmissionRefused if the provider is unknown or cannot be determined.
        """
        kind = _provider_named_in(effect.command)
        if kind is None and len(self._routes) == 1:
            return next(iter(self._routes.values()))
        if kind is None:
            why = "names no provider, and no operation of its attempt has come before"
            raise SubmissionRefused.of(effect, f"{kind_of(effect.command)} {why}")
        if kind not in self._routes:
            known = ", ".join(repr(kind) for kind in sorted(self._routes)) or "none"
            why = f"provider {kind!r} is not known here; known: {known}"
            raise SubmissionRefused.of(effect, why)
        return self._routes[kind]


def check_effect_target(effect: PlannedEffect, run_id: RunId) -> None:
    """Raise SubmissionRefused if the provider call `effect` would create or start anything but the
    node `effect.node` of the run `run_id`.
    """
    if not isinstance(effect, PlannedEffect):
        raise SubmissionRefused(
            "cannot submit this object as an operation: expected a PlannedEffect, found a "
            f"{type(effect).__name__}"
        )
    match effect.command:
        case CreateLease(spec):
            named = spec.run_id, spec.logical_node_id
        case StartBootstrap(session):
            named = session.run_id, session.logical_node_id
        case _:
            return
    if named != (run_id, effect.node):
        raise SubmissionRefused(
            f"{effect.operation}: the operation's command is for node {named[1]} of run "
            f"{named[0]}, but it was submitted for node {effect.node} of run {run_id}"
        )


def _provider_named_in(command: NodeManagerCommand) -> ProviderKind | None:
    match command:
        case CreateLease(spec):
            return spec.provider
        case LookupEndpoint(lease) | StopCommand(lease) | FetchOutputs(lease):
            return lease.provider
        case DestroyLease(handle):
            return handle.provider
        case StartBootstrap() | BootstrapConvergenceObserved() | CancelBootstrap():
            return None
        case _:
            assert_never(command)


def route_to(provider: Provider) -> Route:
    """Return the provider together with its name (`kind`) and the time that a new machine may take
    to appear in its lookups (`settle_time`).  Raise ValueError if either is invalid.
    """
    kind, settle_time = provider.kind, provider.settle_time
    if not isinstance(kind, str) or not kind:
        raise ValueError(
            f"provider {type(provider).__name__}: its kind must be a non-empty string, found "
            f"{kind!r}"
        )
    if not isinstance(settle_time, timedelta) or settle_time < timedelta(0):
        raise ValueError(
            f"provider {kind!r}: its settle_time must be a timedelta of at least 0, "
            f"found {settle_time!r}"
        )
    return Route(provider, ProviderKind(kind), settle_time)
