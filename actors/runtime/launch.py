"""Checks the arguments of a start, and makes a running cluster from them."""

import secrets
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Literal

from msgspec.structs import replace

from cluster_reconciler.actors.driver.admission import refuse_unknown_providers
from cluster_reconciler.actors.runtime.arguments import (
    checked_providers,
    is_judged_by_host,
    refuse_unable_providers,
    refuse_wrong_parts,
)
from cluster_reconciler.actors.runtime.assembly import Settings, assembled
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.orders import (
    seeded,
)
from cluster_reconciler.actors.runtime.receiver import Receiver, checked_receiver
from cluster_reconciler.actors.runtime.snapshots import (
    Snapshots,
)
from cluster_reconciler.actors.runtime.takeover.leases import Takeover, take_over
from cluster_reconciler.actors.runtime.takeover.resume import resume
from cluster_reconciler.actors.store.file import RunStore
from cluster_reconciler.actors.swarm.listener import SwarmSource
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.executors.durations import DRAIN_TIMEOUT, duration
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.messages import (
    ClusterShape,
    ShapeError,
)

SAFETY_TICK = timedelta(seconds=30)
LEASE_CHECK = timedelta(seconds=30)


@dataclass(frozen=True)
class Launch:
    """The checked arguments of a start.  Nothing runs until `begin` is called."""

    shape: ClusterShape
    providers: tuple[Provider, ...]
    swarm: SwarmSource | None
    settings: Settings

    def begin(
        self,
        store: RunStore | None = None,
        shape: ClusterShape | None = None,
        *,
        records: RunStore | None = None,
        only_drains: bool = False,
    ) -> RunningCluster:
        """Start a cluster, which takes over the nodes in `store`.

        Args:
            shape: replaces the shape of the arguments.
            records: the name and the place under which jobs are recorded, if not the store's.
            only_drains: the cluster only removes the machines of an earlier start.
        """
        settings = replace(self.settings, records=records)
        swarm = self.swarm
        if only_drains:  # The program's swarm, trace and receiver are for the cluster that follows.
            settings = replace(settings, trace=None, on_event=None, host_judges=False)
            swarm = None
        shape = replace(shape or self.shape, code={}, pinned=())
        takeover = self._take_over(store, shape)
        resumed = takeover.resumed
        if resumed is not None:
            shape = resumed.first.shape
        snapshots = Snapshots(store.path if store else None, is_resumed=resumed is not None)
        try:
            kept = shape.code
            if resumed is not None and resumed.first.renews_code:
                kept = snapshots.unedited(shape, kept)
            shape = snapshots.completed(shape, kept)
            with assembled(shape, self.providers, swarm, takeover, settings) as assembly:
                cluster = RunningCluster(assembly, self.providers, takeover, settings, snapshots)
                assembly.begin()
        except BaseException:
            takeover.locks.close()
            raise
        seed = settings.retry.seed
        logger.info("run {}: started; seed of its random waits: {}", shape.run_id, seed)
        return cluster

    def _take_over(self, store: RunStore | None, shape: ClusterShape) -> Takeover:
        standby = self.settings.standby
        if store is not None:
            return resume(self.providers, shape, store, standby)
        reclaim = self.settings.reclaim_leftovers
        return take_over(self.providers, shape.run_id, reclaim=reclaim, standby=standby)


def checked_launch(  # noqa: PLR0913 - all but two are optional
    shape: ClusterShape,
    *,
    providers: Iterable[Provider],
    retry: RetryPolicy | None = None,
    swarm: SwarmSource | None = None,
    trace: Path | str | None = None,
    drain_timeout: timedelta | float = DRAIN_TIMEOUT,
    safety_tick: timedelta | float = SAFETY_TICK,
    lease_check: timedelta | float = LEASE_CHECK,
    reclaim_leftovers: bool = False,
    debug_invariants: bool = False,
    standby: Collection[str] = (),
    on_event: Receiver | None = None,
    membership: Literal["nodes", "host"] = "nodes",
) -> Launch:
    """Check the arguments that `Cluster.start` describes.  Raises ShapeRefused or ValueError."""
    if not isinstance(shape, ClusterShape):
        raise ShapeError(f"expected a ClusterShape, found {type(shape).__name__}")
    shape = shape.canonical()
    shape.expand()
    trace = Path(trace) if isinstance(trace, str) else trace
    refuse_wrong_parts(retry, swarm, trace)
    providers = checked_providers(providers)
    refuse_unknown_providers(shape, [provider.kind for provider in providers])
    refuse_unable_providers(shape, providers)
    settings = Settings(
        seeded(retry or RetryPolicy(), secrets.randbits(48)),
        trace,
        duration("safety_tick", safety_tick, above=timedelta(0)),  # With 0, a thread spins.
        duration("lease_check", lease_check, above=timedelta(0)),
        debug_invariants,
        duration("drain_timeout", drain_timeout),
        reclaim_leftovers,
        frozenset(standby) - {group.provider for group in shape.groups},
        on_event=checked_receiver(on_event),
        host_judges=is_judged_by_host(membership),
    )
    return Launch(shape, providers, swarm, settings)
