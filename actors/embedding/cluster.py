"""`Cluster`: what programs use to start, change, watch and close a cluster.

It adds the ways to start, and the results and logs, to the `RunningCluster` that does the work.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from datetime import timedelta
from functools import wraps
from os import PathLike
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Concatenate, Literal, ParamSpec, Self, TypeVar, Unpack

from cluster_reconciler.actors.embedding.in_memory import start_in_memory
from cluster_reconciler.actors.runtime.arguments import (
    FileOptions,
)
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.launch import LEASE_CHECK, SAFETY_TICK, checked_launch
from cluster_reconciler.actors.runtime.receiver import Receiver
from cluster_reconciler.actors.store.file import RunStore
from cluster_reconciler.actors.store.first_state import FoundMachines
from cluster_reconciler.actors.swarm.listener import SwarmSource
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.executors.durations import DRAIN_TIMEOUT
from cluster_reconciler.executors.provider import ListedLease, Provider
from cluster_reconciler.messages import (
    ClusterShape,
)

if TYPE_CHECKING:
    from cluster_reconciler.actors.control.api.reports import LogLine
    from cluster_reconciler.actors.control.api.result_table import ResultTable
    from cluster_reconciler.actors.control.client.reader import Reader
    from cluster_reconciler.actors.service.own_files import OwnFiles

P = ParamSpec("P")
R = TypeVar("R")


def _forwarded(
    method: Callable[Concatenate[RunningCluster, P], R],
) -> Callable[Concatenate["Cluster", P], R]:
    """Offer a method of the running cluster on `Cluster`, with its signature and its docstring."""

    @wraps(method)
    def forward(self: "Cluster", /, *args: P.args, **kwargs: P.kwargs) -> R:
        return method(self._running, *args, **kwargs)

    forward.__module__ = __name__
    forward.__qualname__ = f"Cluster.{method.__name__}"
    return forward


class Cluster:
    """A running cluster, made by `start`.  Its methods may be called from any thread.

    As a context manager it deletes all nodes at the end:

    ```python
    with Cluster.start(shape, providers=[ProcessProvider()]) as cluster:
        cluster.wait_converged(timeout=60)
    ```
    """

    def __init__(self, running: RunningCluster, files: Callable[[], "OwnFiles"]) -> None:
        """Wrap a cluster that has been started.  Programs call `start` or `from_file` instead."""
        self._running = running
        self._files = files
        self.leftovers: tuple[ListedLease, ...] = self._running.leftovers
        """The machines that an earlier reconciler of this run had left when this one started."""
        self.found: FoundMachines = self._running.found
        """A summary of the machines that an earlier reconciler left, and of what this one did with
        them at startup.  It is empty without a `store`.  `str()` formats it as one line.
        """
        self.internals = self._running.internals
        """What other modules of this package need.  It is not public API."""

    @classmethod
    def start(  # noqa: PLR0913 - all but two are optional
        cls,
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
        store: RunStore | Path | None = None,
        serve: bool | str = False,
        standby: Collection[str] = (),
        on_event: Receiver | None = None,
        membership: Literal["nodes", "host"] = "nodes",
        resume: bool | Literal["stale"] = False,
    ) -> Self:
        """Start a cluster, which then creates the nodes of the shape.

        Durations are timedeltas or seconds.  The cluster closes `providers` and `swarm`.

        Args:
            providers: all providers that this shape or any later shape uses.
            swarm: tracks which nodes are alive; the default is a heartbeat listener on 127.0.0.1.
            trace: a file that records every message that the cluster handles, for `replay`.
            drain_timeout: how long `close` waits for the nodes; the default grows with `stop_time`.
            safety_tick: how often an idle cluster rechecks that its nodes match the shape.
            lease_check: how often providers are asked whether the machines still exist.
            reclaim_leftovers: destroy an earlier process's machines even if they still run.
            debug_invariants: check the state after each message; slow.
            store: a state file, which lets a later process take over the running nodes.
            serve: let `ps`, `status` and the other subcommands reach the cluster, under this name
                or, with True, under its `run_id`.  A name also replaces the default `run_id`.
            standby: the names of unused providers, for whose answers the start does not wait.
            on_event: a function or a pykka `ActorRef` that gets all events, from another thread.
            membership: with "host", a service becomes ready only through `report_ready`.
            resume: keep earlier work, like `up --resume` or `--stale`; needs a store or a name.

        Raises ShapeRefused, RunLocked, StartFailed, ValueError for an argument that can't work, or
        OSError for the trace or the listener.  Everything that was started is then stopped, the
        swarm too, and the providers are still open.
        """
        launch = checked_launch(
            shape,
            providers=providers,
            retry=retry,
            swarm=swarm,
            trace=trace,
            drain_timeout=drain_timeout,
            safety_tick=safety_tick,
            lease_check=lease_check,
            reclaim_leftovers=reclaim_leftovers,
            debug_invariants=debug_invariants,
            standby=standby,
            on_event=on_event,
            membership=membership,
        )
        if store is None and serve is False and resume is False:
            return cls(*start_in_memory(launch))
        from cluster_reconciler.actors.start import embedded  # noqa: PLC0415 - slow

        files = embedded.started(launch, store, serve, resume)
        return cls(files.cluster, lambda: files)

    @classmethod
    def from_file(
        cls,
        path: str | PathLike[str],
        *,
        serve: bool = False,
        provider: str | None = None,
        **options: Unpack[FileOptions],
    ) -> Self:
        """Start the cluster that a shape file describes, like the `up` subcommand.

        With `serve`, subcommands such as `status` can reach the cluster, and it takes over the
        nodes of an earlier process, as `up` does.  `provider` is for the groups that name none.
        The other arguments are those of `start`; `resume` without a `store` implies `serve`.
        Raises ShapeFileError, ProviderError, and the errors of `start`.
        """
        from cluster_reconciler.actors.start import embedded  # noqa: PLC0415 - slow

        files = embedded.from_file(path, options, serve=serve, provider=provider)
        return cls(files.cluster, lambda: files)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    @property
    def shape(self) -> ClusterShape:
        """Return a copy of the cluster's current desired shape: its groups of nodes."""
        return self._running.shape

    @property
    def is_draining(self) -> bool:
        """Return whether the cluster has begun to shut down and remove all its nodes."""
        return self._running.is_draining

    update_desired = _forwarded(RunningCluster.update_desired)
    scale = _forwarded(RunningCluster.scale)
    update_retry = _forwarded(RunningCluster.update_retry)
    restart = _forwarded(RunningCluster.restart)
    stop_nodes = _forwarded(RunningCluster.stop_nodes)
    start_nodes = _forwarded(RunningCluster.start_nodes)
    cancel = _forwarded(RunningCluster.cancel)
    cancel_waiting = _forwarded(RunningCluster.cancel_waiting)
    report_ready = _forwarded(RunningCluster.report_ready)
    report_lost = _forwarded(RunningCluster.report_lost)
    add_rows = _forwarded(RunningCluster.add_rows)
    close_matrix = _forwarded(RunningCluster.close_matrix)
    resume_hosts = _forwarded(RunningCluster.resume_hosts)
    rerun_failed = _forwarded(RunningCluster.rerun_failed)
    edited_code = _forwarded(RunningCluster.edited_code)
    update_code = _forwarded(RunningCluster.update_code)
    abandon_outputs = _forwarded(RunningCluster.abandon_outputs)
    wait_converged = _forwarded(RunningCluster.wait_converged)
    wait_finished = _forwarded(RunningCluster.wait_finished)
    status = _forwarded(RunningCluster.status)
    events = _forwarded(RunningCluster.events)
    story = _forwarded(RunningCluster.story)
    possibly_left = _forwarded(RunningCluster.possibly_left)
    unchecked = _forwarded(RunningCluster.unchecked)
    drain_timeout = _forwarded(RunningCluster.drain_timeout)
    drain = _forwarded(RunningCluster.drain)
    close = _forwarded(RunningCluster.close)

    def results(
        self,
        *names: str,
        sort: str | Sequence[str] | None = None,
        descending: bool = False,
        columns: str | Sequence[str] = (),
        mean_over: str | Sequence[str] = (),
    ) -> "ResultTable":
        """Return the jobs' table of results, as `Run.results` does, even after `close`."""
        return reader_of(self).results(
            *names, sort=sort, descending=descending, columns=columns, mean_over=mean_over
        )

    def logs(
        self,
        *names: str,
        tail: int | None = None,
        previous: bool = False,
        all: bool = False,  # noqa: A002 - as on the command line
        follow: bool = False,
        idle: Callable[[], None] = lambda: None,
    ) -> "Iterator[LogLine]":
        """Iterate over the nodes' output, as `Run.logs` does, even after `close`."""
        run = reader_of(self)
        return run.logs(*names, tail=tail, previous=previous, all=all, follow=follow, idle=idle)


def reader_of(cluster: Cluster) -> "Reader":
    """Return the reader of the cluster's results and logs."""
    from cluster_reconciler.actors.control.client.reader import Reader  # noqa: PLC0415 - slow
    from cluster_reconciler.actors.service.own_run import ClusterSource  # noqa: PLC0415 - slow

    return Reader(ClusterSource(cluster._files()))


if TYPE_CHECKING:  # The type checker proves that the class satisfies the protocol.
    from cluster_reconciler.actors.runtime.cluster_like import ClusterLike

    def _as_protocol(cluster: Cluster) -> ClusterLike:
        return cluster
