"""Takes a reconciler in a process of its own from its start to its end.

That is a foreground `up` or `run`, the service that `up -d` launches here or on a controller, or a
Slurm pass.  `_start_and_watch` has the steps of a start: plan, listen, start, attach.
"""

from collections.abc import Callable, Sequence
from typing import Protocol

from cluster_reconciler.actors.runs.control.api.reports import Quote, RunStatus
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.manager.changes.desired_shape import ShapeFileApplier
from cluster_reconciler.actors.runs.manager.run_service import StartPlan
from cluster_reconciler.actors.runs.manager.start_cluster import (
    open_cluster_parts,
    start_prepared_cluster,
    state_store_for_run,
)
from cluster_reconciler.actors.runs.manager.supervisor import RunEnd, Supervisor
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runs.start.reconciler import plan_start
from cluster_reconciler.actors.runtime.assembly import ClusterSettings
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.launch import prepare_start
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.providers.process.open_files import OPEN_FILES


class RunCallbacks(Protocol):
    """The callbacks that `run_reconciler` makes at each stage of a run, on the calling thread."""

    def before_start(self, folder: RunFolder | None) -> None:
        """Prepare for the run's start.  This is called after the run is locked and before anything
        is rented, and an exception cancels the start.
        """

    def confirm_quote(self, quote: Quote, is_over: Callable[[], bool]) -> None:
        """Ask the user to accept the quoted price, and stop waiting if `is_over()` becomes true.

        Raise RequestRefused to decline.
        """

    def after_start(self, desired: ShapeFileApplier) -> None:
        """Tell the caller that the cluster has started, and now accepts commands from other
        processes.
        """

    def after_stop(self) -> None:
        """Clean up after the cluster has stopped, while the run is still locked."""


class _StartInterrupted(Exception):
    """Raised when a signal, such as Ctrl-C, arrives while the user is being asked to accept the
    price.
    """


def run_reconciler(supervisor: Supervisor, caller: RunCallbacks) -> RunEnd:
    """Start the run, supervise it, and shut it down.  Block until then, and return how it ended.

    The run's folder may still be locked on return, so the caller must call `supervisor.release()`
    afterwards.
    """
    try:
        ending = _start_and_watch(supervisor, caller)
    except _StartInterrupted:
        ending = RunEnd.INTERRUPTED
    except (Exception, SystemExit) as error:  # noqa: BLE001 - the cluster must still be closed
        ending = supervisor.handle_error(error)
    ending = supervisor.close_cluster(ending)
    caller.after_stop()
    supervisor.end_run()
    return ending


def _start_and_watch(supervisor: Supervisor, caller: RunCallbacks) -> RunEnd:
    """Start the run, unless there is nothing to start, and return once it must end."""
    loaded = supervisor.load_shape()
    if isinstance(loaded, RunEnd):
        return loaded

    plan = plan_start(supervisor.service, loaded)
    if isinstance(plan, RunStatus):
        supervisor.results = plan
        return RunEnd.COMPLETED
    # Listen before the start, which may take long, so that `status` and `down` get an answer.
    supervisor.service.listen()
    cluster = _start_cluster(supervisor, caller, plan)
    desired = supervisor.attach(cluster, plan)

    caller.after_start(desired)
    return supervisor.watch()


def _start_cluster(supervisor: Supervisor, caller: RunCallbacks, plan: StartPlan) -> RunningCluster:
    """Create the providers, have `caller` confirm any price, and start the planned cluster."""
    service = supervisor.service
    OPEN_FILES.raise_limit()
    caller.before_start(plan.folder)
    supervisor.schedule_passes(plan)
    store = state_store_for_run(plan.to_run, plan.folder)
    with open_cluster_parts(plan.to_run, plan.folder) as parts:
        service.recover_unread_output(parts.providers)
        _confirm_price(supervisor, caller, plan.to_run, parts.providers)
        # The cluster needs no gate, because the plan and `apply` judge a shape file's hazards.
        settings = ClusterSettings(
            retry=plan.to_run.retry,
            trace=service.settings.trace,
            drain_timeout=service.settings.drain_timeout,
            standby=frozenset(parts.standby),
        )
        swarm = parts.open_listener()
        launch = prepare_start(RunningCluster, plan.to_run.shape, parts.providers, swarm, settings)
        return start_prepared_cluster(launch, store)


def _confirm_price(
    supervisor: Supervisor, caller: RunCallbacks, loaded: LoadedShape, providers: Sequence[Provider]
) -> None:
    """Ask `caller` to accept the price quote, if the run rents machines."""
    if (quote := supervisor.service.quote(loaded, providers)) is None:
        return
    supervisor.reporter.update_report(quote=quote)
    try:
        caller.confirm_quote(quote, supervisor.is_start_abandoned)
    finally:
        if supervisor.reporter.signal is not None:
            raise _StartInterrupted
