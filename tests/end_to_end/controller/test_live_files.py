"""The summaries of running jobs travel on from the controller to the laptop."""

import pytest

from tests.kits.process.process_kit import paths_under
from tests.kits.waiting import until

pytestmark = pytest.mark.server

SWEEP = """
name = "train"
controller = "h0"

[groups.t]
provider = "process"
matrix.x = [0, 1]
command = "until [ -e {end}$x ]; do echo 1 >>m.csv; sleep 0.3; done"
restart = "never"
summary = "m.csv"
"""


def test_the_laptop_has_each_trial_first_live_and_then_as_outputs(laptop, tmp_path):
    outputs = laptop.project / "outputs"
    laptop.write("cluster.toml", SWEEP.format(end=tmp_path / "end"))
    laptop("up", "-d")
    until(lambda: len(paths_under(laptop.there / "controller/mirror", ".live/*/m.csv")) == 2)

    laptop("fetch")
    first, second = sorted(outputs.glob(".live/*/m.csv"))
    size = second.stat().st_size

    waiting = laptop.start("wait")
    (tmp_path / "end0").touch()
    until(lambda: not first.exists(), lambda: waiting.errors)
    assert [*laptop.outputs("m.csv")] == ["t-0"]
    until(lambda: second.stat().st_size > size)

    (tmp_path / "end1").touch()
    assert waiting.wait() == 0
    assert len(laptop.outputs("m.csv")) == 2 and not (outputs / ".live").exists()
