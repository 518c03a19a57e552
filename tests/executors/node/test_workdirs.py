"""Which files of a `workdir` are a job's own."""

import os

from cluster_reconciler.executors.node.agent.agent import LINE_BYTES_MAX
from cluster_reconciler.executors.node.files import list_outputs_of_node
from cluster_reconciler.executors.node.keeper.logs import encode_json_line
from cluster_reconciler.executors.node.trees.listing import ENTRIES_MAX
from cluster_reconciler.executors.node.workdirs import path_hash, use_workdir


def test_an_old_file_in_the_workdir_counts_as_an_output_only_if_an_earlier_try_of_the_job_wrote_it(
    tmp_path,
):
    # given
    folder, workdir = tmp_path / "node", tmp_path / "lab"
    for one in (folder, workdir):
        one.mkdir()
    for name, seconds in ("checkpoint", 1000), ("model", 2000):
        (workdir / name).touch()
        os.utime(workdir / name, (seconds, seconds))
    outputs = ["checkpoint", "model"]
    own = path_hash("other") + path_hash("checkpoint")
    in_place = {"inodes": {}, "outputs": outputs, "own": own, "fetched": "^$"}

    # when
    use_workdir(str(folder), str(workdir), in_place)

    # then
    found = list_outputs_of_node(str(folder), str(folder / "work"), outputs)
    assert ([one.path for one in found.entries], found.missing) == (["checkpoint"], ["model"])


def test_hashes_for_the_maximum_number_of_output_files_fit_in_one_message():
    marks = path_hash("é\udcff/" * 500) * ENTRIES_MAX

    assert len(encode_json_line({"own": marks})) < LINE_BYTES_MAX - 2 * 10**6
