"""Chooses and lists the files that a job gets again for a retry.  See also `node/spoiled.py`."""

import stat
from collections.abc import Collection
from threading import Event

from cluster_reconciler.executors.code import inputs_tree
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.named_inputs import above
from cluster_reconciler.executors.node.spoiled import FileGuard
from cluster_reconciler.executors.node.trees.listing import Tree
from cluster_reconciler.executors.text import quoted, some
from cluster_reconciler.messages import BootstrapSessionSpec, LifeSpec


def guard_of(start: BootstrapSessionSpec) -> FileGuard | None:
    """Return the guard of a job's own files, or None if it has none.

    `inputs` are not guarded: they belong to the machine, and on this one they are the originals.
    Nor are the files of earlier steps, in which a job may save its progress, as by training on.
    """
    life = start.life
    job = start.boot.lifecycle
    if life is None or job is None or not job.is_job:
        return None
    tops = life.named_inputs.keys() - job.inputs.keys() - job.task_inputs.keys()
    if not tops:
        return None
    follows_setup = bool(job.setup) and not job.reuse  # A pool's setup sees no task's files.
    return FileGuard(tops, job.outputs, is_setup=life.is_setup, follows_setup=follows_setup)


def warn_of_restore(start: BootstrapSessionSpec, paths: Collection[str]) -> None:
    """Say which files are sent again, since a command may skip a step that it has done once."""
    logger.warning(
        "{}: gets the original of {} again, which undoes what its last try did there; "
        "to keep such work, write it to a new file",
        start.logical_node_id,
        some(sorted(map(quoted, paths)), 3),
    )


def restoring_tree(life: LifeSpec, paths: Collection[str], stop: Event | None = None) -> Tree:
    """List the originals of the sent `paths`, with their folders.  Raises ProviderError."""
    wanted = {*paths, *(folder for path in paths for folder in above(path))}
    named = {name: source for name, source in life.named_inputs.items() if name in wanted}
    tree = inputs_tree(LifeSpec(life.number, named_inputs=named), stop=stop)
    by_path = {entry.path: entry for entry in tree.entries}
    entries = []
    for entry in (entry for entry in tree.entries if entry.path in wanted):
        if stat.S_ISREG(entry.mode) and entry.link and entry.link not in wanted:
            entries.append(by_path[entry.link]._replace(path=entry.path))
        else:
            entries.append(entry)
    return Tree(entries, tree.sources)
