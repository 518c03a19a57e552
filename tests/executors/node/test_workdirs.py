"""Which files of a `workdir` are a job's own."""

import os

from cluster_reconciler.executors.node.files import own_outputs
from cluster_reconciler.executors.node.workdirs import use_workdir


def test_a_retry_takes_its_own_earlier_files_but_no_newer_ones_of_another_run(tmp_path):
    # given
    folder, workdir = tmp_path / "node", tmp_path / "lab"
    for one in (folder, workdir):
        one.mkdir()
    for name, seconds in ("checkpoint", 1000), ("model", 2000):
        (workdir / name).touch()
        os.utime(workdir / name, (seconds, seconds))
    outputs = ["checkpoint", "model"]
    in_place = {"inodes": {}, "outputs": outputs, "own": ["checkpoint"], "fetched": "^$"}

    # when
    use_workdir(str(folder), str(workdir), in_place)

    # then
    found = own_outputs(str(folder), str(folder / "work"), outputs)
    assert ([one.path for one in found.entries], found.missing) == (["checkpoint"], ["model"])
