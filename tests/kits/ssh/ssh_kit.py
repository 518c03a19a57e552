"""Shapes, and questions to a cluster."""

from cluster_reconciler import BootSpec, ClusterShape, DesiredNodeShape, EventKind, RunNodeGroupSpec
from cluster_reconciler.actors.reports.events import state_word
from tests.kits.process.process_kit import SLEEP
from tests.kits.waiting import until


def workers(count, command=SLEEP, run=1, **boot):
    soon = DesiredNodeShape(options={"join_after": "0.1"})
    boot = BootSpec(start_swactor_command=command, **boot)
    group = RunNodeGroupSpec(group_id="w", count=count, provider="ssh", boot=boot, shape=soon)
    return ClusterShape(run_id=run, groups=(group,))


def states(cluster):
    return sorted(map(state_word, cluster.status(details=False).nodes))


def seconds_until_lost(cluster):
    """Wait until the only node is unreachable, and return how long the cluster will wait for it."""

    def time_left():
        status = cluster.status(details=False)
        [node] = status.nodes
        return node.unreachable and node.until and node.until - status.at

    return until(time_left, cluster.status).total_seconds()


def restarts(cluster):
    return sum(node.restarts for node in cluster.status(details=False).nodes)


def first(cluster, kind, part=""):
    """The text of the first such event; it is waited for."""
    return next(e.text for e in cluster.events(past=True) if e.kind is kind and part in e.text)


def failure(cluster):
    return first(cluster, EventKind.FAILED)


def await_commands(hosts, counts):
    until(lambda: [len(host.processes("sleep")) for host in hosts] == counts, f"{counts} run")


def assert_clean(hosts):
    until(lambda: not any(h.processes() or h.places() for h in hosts), "nothing is left")
