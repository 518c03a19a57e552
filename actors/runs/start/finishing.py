"""Lets the jobs of a program's stored run finish without that program, by default."""

from collections.abc import Sequence

from cluster_reconciler.actors.runs.manager.stored_run import StoredRun
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.provider import FinishesJobs, Provider
from cluster_reconciler.messages import ClusterShape


class DefaultFinishing:
    """Tells the providers for which the user has not set `unattended` to let jobs finish.

    This begins with the first shape that has jobs, so that a run of services is not affected.
    """

    def __init__(self, providers: Sequence[Provider], file: LoadedShape | None = None) -> None:
        """`file` is the shape file as it was written, if the providers were made from one."""
        is_file_silent = file is not None and not file.finishes_jobs and file.unattended is None
        self._providers: list[FinishesJobs] = []
        self._is_asked = False
        """Whether the user told a provider to finish jobs, which rules out a second copy of one."""
        for can in map(Capabilities.of, providers):
            if can.finishing and (is_file_silent or can.finishes_if_stored):
                self._providers.append(can.finishing)
            elif can.finishing:
                self._is_asked |= bool(can.finishing.finishes_jobs)

    @property
    def may_leave_jobs(self) -> bool:
        """Return whether jobs would outlive the program, by default or at the user's request."""
        return bool(self._providers) or self._is_asked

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
                    run.update(finishes_jobs=True, finishes_by_default=not self._is_asked)
                self.tell_providers(shape)
                cluster.internals.hosts.retries_elsewhere = not self._is_asked

        update(cluster.internals.shape)
        cluster.internals.hooks.before_update.append(update)
