"""`Cluster.internals` for the fake clusters on which `up` is tested."""

from contextlib import nullcontext
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

from cluster_reconciler.actors.runs.manager.run_service import StartPlan
from cluster_reconciler.actors.runs.start import own_process
from cluster_reconciler.decider import ClusterState
from cluster_reconciler.decider.plan import expand_shape
from cluster_reconciler.executors.support.background import BackgroundRunner

IMPORT_START_WITH = f"""
import sys
sys.path.append({str(Path(__file__).parents[3])!r})
from tests.kits.cli.fake_internals import start_with
"""
"""For the program of another process."""


def fake_internals(cluster):
    """No providers, hosts or budget.  The events are those of `cluster.events`."""
    return SimpleNamespace(
        providers=(),
        before_drain=None,
        background=BackgroundRunner(lambda _topic, _text: None),
        subscriptions=SimpleNamespace(subscribe_batched=cluster.events),
        hosts=SimpleNamespace(pause_checks=nullcontext),
        shape=cluster.shape,
        take_snapshot=lambda: SimpleNamespace(
            state=ClusterState(), desired=expand_shape(cluster.shape), now=datetime.now(UTC)
        ),
        generation=cluster.shape.generation,
        is_budget_spent=False,
        updated_retry=None,
        kept_outputs=list,
        short_status=lambda **_: (cluster.status(details=False), {}),
    )


def start_with(start, patch=setattr):
    """Let `up` run the cluster that `start(loaded, trace, drain_timeout)` gives, without a folder."""

    def plan_start(_service, loaded):
        return StartPlan(file=loaded, to_run=loaded, folder=None)

    def start_cluster(supervisor, _caller, plan):
        settings = supervisor.service.settings
        return start(plan.to_run, settings.trace, settings.drain_timeout)

    patch(own_process, "plan_start", plan_start)
    patch(own_process, "_start_cluster", start_cluster)
