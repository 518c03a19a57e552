"""An unexpected exception in a user's provider is reported with its place."""

import linecache
import re

import pytest

from cluster_reconciler import Cluster, ClusterShape, Group, StartFailed
from cluster_reconciler.executors.providers.memory import MemoryProvider
from tests.kits.waiting import until

SHAPE = ClusterShape(groups=[Group("web", provider="memory", command="serve")])


def faulty(method):
    def look_up(*_):
        return {}["region"]

    return type("Mine", (MemoryProvider,), {method: look_up})()


def line_named_in(text):
    file, line = re.search(r"'region' \((.*), line (\d+)\)", text).groups()
    return linecache.getline(file, int(line)).strip()


@pytest.mark.parametrize("method", ["create_lease", "start_bootstrap"])
def test_the_error_of_a_call_for_a_node_names_the_line(method):
    with Cluster.start(SHAPE, providers=[faulty(method)]) as cluster:
        error = until(lambda: next((n.last_error for n in cluster.status().nodes), None))
        cluster.close(drain=False)

    assert line_named_in(error) == 'return {}["region"]'


def test_the_error_of_the_first_listing_names_the_line():
    with pytest.raises(StartFailed) as raised:
        Cluster.start(SHAPE, providers=[faulty("list_leases")])

    assert line_named_in(str(raised.value)) == 'return {}["region"]'
