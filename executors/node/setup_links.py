"""Puts back the links in a node's inputs whose targets `setup` has made.

Such a link has arrived as a copy of its target on the user's computer, because nobody knew then
whether `setup` would make the target.  The record `inputs.links` maps its path to its text.
`docker/supervisor/upload.py` does the same with a shell script.  Functions raise OSError.
"""

from __future__ import annotations

import os

from cluster_reconciler.executors.node.machine import read_json_object
from cluster_reconciler.executors.node.trees.delivery import LINKS_FILE, SENT_FILE


def restore_links(folder: str) -> None:
    """Replace each such copy in the node's `folder` by its link, if the target exists.

    Do nothing if a command has run since the last setup, because a target could be that command's.
    """
    if os.path.exists(f"{folder}/{SENT_FILE}"):
        return
    for path, written in read_json_object(folder, LINKS_FILE).items():
        full = f"{folder}/work/{path}"
        target = os.path.join(os.path.dirname(full), written)
        if os.path.isfile(full) and os.path.exists(target) and not os.path.samefile(full, target):
            os.unlink(full)
            os.symlink(written, full)
