"""Which links among a job's outputs make it keep its slot until they are downloaded."""

import math
import subprocess

import pytest

from cluster_reconciler.executors.node.agent import early_release

pytestmark = pytest.mark.process


@pytest.mark.parametrize(
    ("script", "glob", "leads_outside"),
    [
        ("mkdir out; touch out/1; ln -s 1 out/last", "out", False),
        ("mkdir 'run[1]'; ln -s \"$PWD/run[1]\" out", "out", False),
        ("ln -s out out", "out", False),
        ("touch out ../python; ln -s ../python a; ln ../python b", "out", False),
        ("mkdir ../empty; ln -s ../empty out", "out", True),
        ("mkdir ../empty; ln -s ../empty out", "*/model.pt", True),
        ("mkdir out; ln -s ../../missing out/model", "out", True),
        ("touch ../empty; ln ../empty out", "out", True),
        ("mkdir run; ln -s work/run ../latest; ln -s ../latest out", "out", True),
        ("mkdir 'run[1]'; ln -s ../../missing 'run[1]/model'; ln -s 'run[1]' out", "out", True),
    ],
)
def test_outputs_lead_outside_only_through_links_that_a_download_may_follow(
    tmp_path, script, glob, leads_outside
):
    (work := tmp_path.resolve() / "work").mkdir()
    subprocess.run(["sh", "-ec", script], cwd=work, check=True)

    _, links = early_release._size_and_links(str(work), math.inf)

    assert early_release._outputs_lead_outside(str(work), [glob], links, math.inf) is leads_outside
