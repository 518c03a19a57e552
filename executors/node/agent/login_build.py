"""Runs a keeper without a command on a login node, so that it builds a job's environment there.

Like any keeper, it masks secrets, obeys `setup_time`, and kills its processes when its input ends.
"""

from __future__ import annotations

import os
import shutil
import tempfile

from cluster_reconciler.executors.node.agent.stored_start import add_machine
from cluster_reconciler.executors.node.keeper.logs import encoded
from cluster_reconciler.executors.node.keeper.main import keep, read_spec
from cluster_reconciler.executors.node.shared_directories import SharedDirectories


def main() -> None:
    """Build the environment of the spec on standard input, which has the provider's `state_dir`."""
    spec, rest = read_spec()
    try:
        directories = SharedDirectories(spec["environment"]["state_dir"] or None)
        directories.make_root()
        spec["folder"] = tempfile.mkdtemp(prefix="cluster-reconciler-build-")
    except OSError as error:
        os.write(1, b"\n" + encoded({"t": "refused", "reason": str(error)}))
        return
    add_machine(spec, directories)
    if not os.path.isdir(os.path.expanduser(spec.get("workdir", ""))):
        spec.pop("workdir", None)  # Only the compute nodes need to have it.
    try:
        keep(spec, rest)
    finally:
        shutil.rmtree(spec["folder"], ignore_errors=True)
