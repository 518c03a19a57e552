"""Serves `up --metrics`.  The port is bound before any machine is rented, and stays open until the
run has shut down.
"""

from collections.abc import Callable
from contextlib import ExitStack

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.prometheus.address import MetricsAddress
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runtime.errors import ClusterError
lazy from cluster_reconciler.actors.interfaces.prometheus.collector import (
    MetricsCollector,
    require_prometheus_client,
)
lazy from cluster_reconciler.actors.interfaces.prometheus.server import MetricsServer
lazy from cluster_reconciler.actors.runs.manager.report import RunListener


def metrics_address(options: Options) -> MetricsAddress | None:
    """Return the address on which to serve Prometheus metrics, or None without `--metrics`.

    Raises RequestRefused.
    """
    if options.metrics is None:
        return None
    try:
        address = MetricsAddress.parse(options.metrics)
        require_prometheus_client()
    except (ValueError, ClusterError) as error:
        raise RequestRefused(f"--metrics: {error}") from None
    if options.detach and not address.port:
        raise RequestRefused("with -d, --metrics needs a fixed port other than 0")
    return address


def print_metrics_url(
    address: MetricsAddress, inform: Callable[[str], None] | None, warn: Callable[[str], None]
) -> None:
    """Tell the user the URL of the Prometheus metrics, by calling `inform` if it is given.

    If other machines may be able to reach the address, also call `warn` with a warning.
    """
    if inform is not None:
        inform(f"metrics are at {address.url}")
    if address.exposure_warning:
        warn(f"warning: {address.exposure_warning}")


def serve_metrics(
    address: MetricsAddress, screen: RunListener, cleanup: ExitStack, *, is_ending: bool
) -> MetricsCollector | None:
    """Start serving Prometheus metrics and return their collector, or raise ClusterError.

    Set `is_ending` if the run is being shut down.  A failure then only prints a warning and returns
    None, so that the machines are still removed.

    The caller must hold the run's lock, which ensures that no earlier reconciler still uses the
    port.
    """
    collector = MetricsCollector()
    try:
        server = MetricsServer(collector, address)
    except ClusterError as error:
        if not is_ending:
            raise
        screen.warn(str(error))
        return None
    cleanup.callback(server.close)
    print_metrics_url(MetricsAddress(address.host, server.port), screen.inform, screen.warn)
    return collector
