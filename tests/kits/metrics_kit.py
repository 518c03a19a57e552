"""Reads metrics as Prometheus does."""

import os
import shutil
import socket
import subprocess
import time
from datetime import timedelta
from http.client import HTTPConnection

import pytest
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from cluster_reconciler import MetricsCollector
from cluster_reconciler.actors.interfaces.prometheus.samples import PREFIX
from cluster_reconciler.actors.runtime.monitors import usage
from cluster_reconciler.executors.usage import GpuReading, Reading
from tests.kits.decider.renting import RentingProvider
from tests.kits.waiting import DEADLINE_S


class MeasuringProvider(RentingProvider):
    """Each node uses two cores.  The GPU of g-0 is idle, and those of the others are busy."""

    def measure_nodes(self, identities):
        now = time.monotonic()
        return {
            one: Reading(now, 2 * now, 1000, (GpuReading(0.0 if one.node == "g-0" else 80.0, 50),))
            for one in identities
        }


def find_idle_nodes_at_once(monkeypatch):
    for pause in "TICK_S", "WATCHED_S", "COSTLY_S":
        monkeypatch.setattr(usage, pause, 0.02)
    monkeypatch.setattr(usage, "IDLE_AFTER", timedelta(seconds=1))


class Page:
    """One scrape."""

    def __init__(self, text):
        self.text = text
        self.samples = [s for one in text_string_to_metric_families(text) for s in one.samples]

    def all(self, name, **labels):
        named = (sample for sample in self.samples if sample.name == PREFIX + name)
        return [sample for sample in named if labels.items() <= sample.labels.items()]

    def __call__(self, name, **labels):
        (sample,) = self.all(name, **labels)
        return sample.value

    def states(self, group):
        return {s.labels["state"]: s.value for s in self.all("nodes", group=group) if s.value}


def collected(source):
    """Of a collector, or afresh of a cluster."""
    registry = CollectorRegistry()
    registry.register(source if isinstance(source, MetricsCollector) else MetricsCollector(source))
    return Page(generate_latest(registry).decode())


def request(port, path="/metrics", method="GET", host="127.0.0.1"):
    connection = HTTPConnection(host, port, timeout=DEADLINE_S)
    try:
        connection.request(method, path)
        answer = connection.getresponse()
        return answer.status, answer.read().decode()
    finally:
        connection.close()


def scraped(port):
    status, text = request(port)
    assert status == 200
    return Page(text)


def is_closed(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) != 0


def program(name):
    if (path := shutil.which(name)) is None:
        (pytest.fail if os.environ.get("REQUIRE_SERVICES") == "1" else pytest.skip)(f"needs {name}")
    return path


def promtool(*words, text=None):
    done = subprocess.run(
        [program("promtool"), *map(str, words)],
        input=text, capture_output=True, text=True, timeout=DEADLINE_S, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
