"""Describes a `workdir` for the machine that uses it.  `node/workdirs.py` is the other end."""

import os
from contextlib import suppress

from cluster_reconciler.executors.named_inputs import content_of
from cluster_reconciler.executors.node.protocol import InPlace
from cluster_reconciler.executors.node.workdirs import mark_of
from cluster_reconciler.executors.providers.common.options import SAME_FOLDER
from cluster_reconciler.executors.providers.common.outputs import fetched_in
from cluster_reconciler.messages import AttemptIdentity, BootstrapSessionSpec, Lifecycle, LifeSpec


def workdir_spec(workdir: str, session: BootstrapSessionSpec, identity: AttemptIdentity) -> InPlace:
    """Describe the user's folder `workdir` for a remote machine that will run a job in it.

    Inode numbers let the machine check that it sees the same folder as we do.  The other fields
    identify the job's output files.
    """
    life = session.life or LifeSpec(0)
    lifecycle = session.boot.lifecycle or Lifecycle()
    folders = {f"outputs/{os.path.basename(folder)}": folder for folder in life.inputs}
    if workdir.endswith(SAME_FOLDER):
        folders = {"": workdir, **folders}
    inodes = {}
    resumed_marks = ""
    for name, folder in folders.items():
        with suppress(OSError):
            inodes[name] = os.stat(folder).st_ino
    with suppress(OSError, ValueError):  # There may be no folder to resume from.
        resumed_marks = "".join(
            mark_of(path) for path, entry in content_of(life.resumes) if not entry.is_dir()
        )
    fetched = fetched_in(os.path.expanduser(workdir), f"{lifecycle.outputs_to}/{identity.node}")
    outputs = [*lifecycle.outputs]
    return {"inodes": inodes, "outputs": outputs, "own": resumed_marks, "fetched": fetched}
