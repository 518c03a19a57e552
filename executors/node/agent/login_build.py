"""Runs a keeper without a command on a login node, so that it builds a job's environment there.

Like any keeper, it masks secrets, obeys `setup_time`, and kills its processes when its input ends.
"""

from __future__ import annotations

import os
import shutil
import tempfile

from cluster_reconciler.executors.node.agent.stored_start import add_machine_settings
from cluster_reconciler.executors.node.keeper.logs import encode_json_line
from cluster_reconciler.executors.node.keeper.main import read_spec, supervise_node
from cluster_reconciler.executors.node.shared_directories import SharedDirectories


def main() -> None:
    """Build a job's Python environment on the login node, from settings on standard input."""
    spec, rest = read_spec()
    try:
        directories = SharedDirectories(spec["environment"]["state_dir"] or None)
        directories.make_root()
        spec["folder"] = tempfile.mkdtemp(prefix="cluster-reconciler-build-")
    except OSError as error:
        os.write(1, b"\n" + encode_json_line({"t": "refused", "reason": str(error)}))
        return
    add_machine_settings(spec, directories)
    if not os.path.isdir(os.path.expanduser(spec.get("workdir", ""))):
        # Build without the `workdir`, which needs to exist only on the compute nodes.
        spec.pop("workdir", None)
    try:
        supervise_node(spec, rest)
    finally:
        shutil.rmtree(spec["folder"], ignore_errors=True)
