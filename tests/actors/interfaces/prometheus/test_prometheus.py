"""A real Prometheus with the configuration, the alerts and the queries of docs/reference/monitoring.md."""

import json
import re
import subprocess
from contextlib import contextmanager
from urllib.parse import urlencode

import pytest
import yaml
from msgspec.structs import replace

from cluster_reconciler import Budget, serve_metrics
from cluster_reconciler.actors.testing.words import group, shape
from tests.kits.metrics_kit import (
    MeasuringProvider,
    find_idle_nodes_at_once,
    is_closed,
    program,
    promtool,
    request,
)
from tests.kits.ports import free_port
from tests.kits.runtime.cluster_kit import started
from tests.kits.suites import starts_server
from tests.kits.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.server, pytest.mark.usefixtures("quiet_log")]


@contextmanager
def prometheus(folder, manual, target):
    """Yields the function that asks it.  Only the port and the intervals differ from the manual."""
    configuration, rules = re.findall(r"```yaml\n(.*?)```", manual, re.DOTALL)
    settings = yaml.safe_load(configuration.replace("9464", str(target)))
    settings["global"] = {"scrape_interval": "250ms", "evaluation_interval": "250ms"}
    (folder / "prometheus.yml").write_text(json.dumps(settings))
    (folder / "cluster-alerts.yml").write_text(rules)
    promtool("check", "config", folder / "prometheus.yml")

    def ask(query):
        if is_closed(port):
            assert process.poll() is None, (folder / "log").read_text()
            return []
        status, text = request(port, f"/api/v1/query?{urlencode({'query': query})}")
        assert status in {200, 503}, text
        return json.loads(text)["data"]["result"] if status == 200 else []

    port = free_port()
    with (folder / "log").open("w") as log:
        words = ["--config.file=prometheus.yml", "--storage.tsdb.path=data"]
        words = [program("prometheus"), *words, f"--web.listen-address=127.0.0.1:{port}"]
        starts_server("Prometheus")
        with subprocess.Popen(words, cwd=folder, stdout=log, stderr=log) as process:
            try:
                yield ask
            finally:
                process.kill()


def test_the_documented_alerts_and_queries_work_in_prometheus(repository, tmp_path, monkeypatch):
    find_idle_nodes_at_once(monkeypatch)
    manual, provider = (
        (repository / "docs/reference/monitoring.md").read_text(),
        MeasuringProvider(),
    )
    roomy = replace(shape(group("g", 2), group("fails", 1)), budget=Budget(total=100.0))
    with (
        started(provider, shape=roomy) as cluster,
        prometheus(tmp_path, manual, serve_metrics(cluster, 0).port) as ask,
    ):
        alerts = lambda: {(m["alertname"], m.get("group")) for m in labels("ALERTS")}
        labels = lambda query: [one["metric"] for one in ask(query)]
        assert until(alerts, (tmp_path / "log").read_text) == {("MachinesIdle", "g")}

        provider.script.start("fails-0").refuse("it cannot start", times=1)
        cluster.update_desired(replace(roomy, generation=2, budget=Budget(total=2.5)))
        for _ in range(4):
            cluster.wait_converged(DEADLINE_S)
            (machine,) = (one for one in provider.world.live if one.node == "fails-0")
            provider.lose(machine, "it has crashed")
            until(lambda: machine not in provider.world.live)
        cluster.wait_converged(DEADLINE_S)

        all_three = {
            ("MachinesIdle", "g"),
            ("NodesKeepFailing", "fails"),
            ("BudgetNearlySpent", None),
        }
        until(lambda: alerts() == all_three, alerts)
        queries = re.findall(r"^\| .*\? \| `(.*)` \|$", manual, re.MULTILINE)
        running, succeeded, cost, errors, slow = queries
        values = lambda query: sorted(float(one["value"][1]) for one in ask(query))
        until(lambda: values(running) == [1, 2] and values(cost) == pytest.approx([3.0]))
        # After a scrape that times out, a query finds nothing until the next scrape.
        until(lambda: min(values(errors), default=0) > 0)
        assert until(lambda: values(succeeded)) == [0, 0]
        until(lambda: any(value > 0 for value in values(slow)))
        until(lambda: values('up{job="cluster-reconciler"}') == [1])
