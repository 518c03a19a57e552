"""What a host program sees of our log, with a loguru sink of its own or with `logging`."""

import os
import subprocess
import sys

import pytest

from tests.kits.documents import blocks
from tests.kits.waiting import DEADLINE_S

pytestmark = pytest.mark.process

[FORWARDING] = [text for text in blocks("docs/guides/python.md", "python") if "ToLogging" in text]

HOST = """\
import sys
from loguru import logger
from cluster_reconciler import Cluster, ClusterShape, Group
from cluster_reconciler.executors import MemoryProvider
from cluster_reconciler.executors.support.log import logger as ours

{set_up}
print("builds TRACE records:", ours.is_enabled("TRACE"))
shape = ClusterShape(groups=[Group("w", count=10, command="serve", provider="memory")])
with Cluster.start(shape, providers=[MemoryProvider()]) as cluster:
    status = cluster.wait_converged({deadline})
    cluster.report_lost("w-0", status.nodes[0].attempt, "the {{test}} says 100%s")
exec("ours.debug('a detail')", {{"__name__": "cluster_reconciler.a_module", "ours": ours}})
"""
LOSS = "the {test} says 100%s"


def run_host(set_up, folder):
    """Run ten nodes and lose one.  Return the lines of stdout and of stderr."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("LOGURU_")}
    env |= {"XDG_STATE_HOME": str(folder), "LOGURU_FORMAT": "{level}:{name}:{message}"}
    program = HOST.format(set_up=set_up, deadline=DEADLINE_S)
    done = subprocess.run(
        [sys.executable, "-c", program], env=env, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines(), done.stderr.splitlines()


def levels(lines):
    return {line.partition(":")[0] for line in lines if ":cluster_reconciler." in line}


@pytest.mark.parametrize(
    ("level", "wanted"),
    [
        ("TRACE", {"TRACE", "DEBUG", "INFO", "WARNING"}),
        ("INFO", {"INFO", "WARNING"}),
        ("ERROR", set()),
    ],
)
def test_a_sink_of_the_host_gets_its_levels_and_stderr_keeps_only_warnings(level, wanted, tmp_path):
    own_sink, stderr = run_host(f"logger.add(sys.stdout, level={level!r})", tmp_path)

    assert levels(own_sink) == wanted
    [warning] = stderr
    assert warning.startswith("WARNING:") and LOSS in warning


def test_the_guide_forwards_each_record_once_to_logging_and_builds_no_trace_records(tmp_path):
    stdout, stderr = run_host(FORWARDING, tmp_path)

    assert stdout == ["builds TRACE records: False"]
    assert all(line.startswith(("INFO:cluster_reconciler.", "WARNING:")) for line in stderr)
    assert levels(stderr) == {"INFO", "WARNING"}
    [warning] = [line for line in stderr if line.startswith("WARNING:")]
    assert LOSS in warning


@pytest.mark.parametrize(("level", "wanted"), [("WARNING", {"WARNING"}), ("ERROR", set())])
def test_forwarded_records_obey_the_level_of_the_standard_logger(level, wanted, tmp_path):
    quieter = f"logging.getLogger('cluster_reconciler').setLevel(logging.{level})"

    _, stderr = run_host(FORWARDING + quieter, tmp_path)

    assert levels(stderr) == wanted
