"""Lets the jobs of a program's stored run finish without that program, by default."""

from collections.abc import Sequence

from cluster_reconciler.actors.runs.manager.stored_run import StoredRun
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.provider import FinishesJobs, Provider
from cluster_reconciler.executors.support.unattended_jobs import UnattendedJobs
from cluster_reconciler.messages import ClusterShape


class DefaultFinishing:
    """Tells the providers for which the user has not set `unattended` to let jobs finish.

    This begins with the first shape that has jobs, so that a run of services is not affected.
    """

    def __init__(self, providers: Sequence[Provider], file: LoadedShape | None = None) -> None:
        """`file` is the shape file as it was written, if the providers were made from one."""
        of_file = file.unattended_jobs if file else None
        self._providers: list[FinishesJobs] = []
        told = []
        for can in map(Capabilities.of, providers):
            if can.finishing and UnattendedJobs.UNSET in (can.unattended_jobs, of_file):
                self._providers.append(can.finishing)
            elif can.finishing:
                told.append(can.finishing.finishes_jobs)
        default = UnattendedJobs.FINISH_BY_DEFAULT if self._providers else UnattendedJobs.TIMED
        self.jobs = UnattendedJobs.FINISH if any(told) else default
        """What the run's jobs do, once it has any.  A request to one provider counts for all."""

    def applies_to(self, shape: ClusterShape) -> bool:
        """Return whether `shape` has jobs, and any provider follows the default."""
        return bool(self._providers and shape.job_groups())

    def tell_providers(self, shape: ClusterShape) -> None:
        """Tell the providers to let jobs finish, if `shape` has any."""
        if self.applies_to(shape):
            for provider in self._providers:
                if not provider.finishes_jobs:
                    provider.finish_jobs(True)

    def follow(self, cluster: RunningCluster, run: StoredRun | None) -> None:
        """Apply the default to the cluster's present and later shapes, and record it in `run`."""

        def update(shape: ClusterShape) -> None:
            if self.applies_to(shape):
                # Write the record first, so that a kill cannot leave jobs that it does not show.
                if run is not None:
                    run.update(unattended_jobs=self.jobs)
                self.tell_providers(shape)
                cluster.internals.hosts.unattended_jobs = self.jobs

        update(cluster.internals.shape)
        cluster.internals.hooks.before_update.append(update)
