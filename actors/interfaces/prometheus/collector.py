"""`MetricsCollector`: gives prometheus-client the metrics of any number of clusters."""

import threading
from typing import Protocol

lazy from prometheus_client import Metric

from cluster_reconciler.actors.interfaces.prometheus.samples import (
    METRICS,
    PREFIX,
    NodeCounter,
    WhyStalled,
    metric_values,
)
from cluster_reconciler.actors.runtime.assembly import Assembly
from cluster_reconciler.actors.runtime.errors import ClusterError
from cluster_reconciler.actors.runtime.internals import ClusterInternals
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.extras import require_extra


def require_prometheus_client() -> None:
    """Raise ClusterError if prometheus-client is not installed."""
    try:
        require_extra("metrics", "prometheus_client")
    except ProviderError as missing:
        raise ClusterError(str(missing)) from None


class _HasInternals(Protocol):
    """A `Cluster`, as far as metrics need it: its `internals` give access to its state."""

    @property
    def internals(self) -> ClusterInternals: ...


class _WrapsCluster(Protocol):
    """An `AsyncCluster`, which exposes the underlying `Cluster` as `sync`."""

    @property
    def sync(self) -> _HasInternals: ...


AnyCluster = _HasInternals | _WrapsCluster
"""A `Cluster`, an `AsyncCluster`, or the running cluster of the service."""


def internals_of(cluster: AnyCluster) -> ClusterInternals:
    """Return the internals of a cluster of any kind.  Raises ValueError for another object."""
    internals = getattr(getattr(cluster, "sync", cluster), "internals", None)
    if not isinstance(internals, ClusterInternals):
        raise ValueError(
            "cannot collect metrics: expected a Cluster or an AsyncCluster, "
            f"found {type(cluster).__name__}"
        )
    return internals


class MetricsCollector:
    """Supplies the metrics of clusters to a prometheus-client registry.  It is thread-safe.

    ```python
    prometheus_client.REGISTRY.register(MetricsCollector(cluster))
    ```

    A registry accepts only one such collector, so call `add` for further clusters.  A closed
    cluster is removed from the collector automatically.
    """

    def __init__(self, *clusters: AnyCluster) -> None:
        """Create a collector for `clusters`, labelling each with its run id.

        Raises ValueError if two of them have the same id, and ClusterError if prometheus-client
        (the `metrics` extra) is not installed.
        """
        require_prometheus_client()
        self._lock = threading.Lock()
        self._runs: dict[str, tuple[Assembly, NodeCounter]] = {}
        for cluster in clusters:
            self.add(cluster)

    def add(self, cluster: AnyCluster, name: str | None = None) -> None:
        """Add a cluster, with `name` as its `run` label.  The default is its `run_id`.

        Raises ValueError if an open cluster already has that name.
        """
        self._add_cluster(cluster, name)

    def _add_cluster(
        self, cluster: AnyCluster, name: str | None, why_stalled: WhyStalled | None = None
    ) -> None:
        """Start collecting a cluster's metrics, under the `run` label `name` or its run id.

        Raises ValueError if the name is invalid or taken.
        """
        assembly = internals_of(cluster).assembly
        name = str(assembly.view.desired.shape.run_id) if name is None else name
        if not (isinstance(name, str) and name and name.isprintable()):
            raise ValueError(
                f"cannot add a run named {name!r} to the metrics collector; `name` must be a "
                "non-empty string of printable characters"
            )
        with self._lock:
            self._remove_closed_clusters()
            if name in self._runs:
                raise ValueError(
                    f"the metrics collector already has a run named {name!r}; give another name"
                )
            self._runs[name] = assembly, NodeCounter(assembly, why_stalled)

    def _remove_closed_clusters(self) -> None:
        self._runs = {name: run for name, run in self._runs.items() if not run[0].host.news.closed}

    def describe(self) -> "list[Metric]":
        """Return all metrics without samples, as the Prometheus registry requires."""
        return [Metric(PREFIX + name, text, kind) for name, (kind, text) in METRICS.items()]

    def collect(self) -> "list[Metric]":
        """Return the current metrics of all open clusters.  A busy cluster does not block this
        call.
        """
        with self._lock:
            self._remove_closed_clusters()
            runs = dict(self._runs)
        metrics = dict(zip(METRICS, self.describe(), strict=True))
        for run, (assembly, taker) in runs.items():
            for name, labels, value, suffix in metric_values(assembly, taker.latest()):
                labelled = {"run": run, **labels}
                metrics[name].add_sample(PREFIX + name + suffix, labelled, float(value))
        return [metric for metric in metrics.values() if metric.samples]
