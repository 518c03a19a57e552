"""Lists the inputs that a used machine gets again.  See `node/trees/renewal.py`."""

import os
from collections.abc import Collection
from threading import Event

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.node.trees.listing import Tree
from cluster_reconciler.executors.node.trees.renewal import RenewalScope, without_hard_links
from cluster_reconciler.executors.sources.code import inputs_and_links
from cluster_reconciler.messages import BootSpec, Lifecycle, LifeSpec
from cluster_reconciler.messages.service_version import RESULTS


class RenewedFiles(Struct, frozen=True):
    """The present files of the inputs that a renewal names."""

    scope: RenewalScope
    tree: Tree
    links: dict[str, str]
    """See `node/setup_links.py`."""


def with_due_renewal(life: LifeSpec, unfinished: Collection[str], *, has_inputs: bool) -> LifeSpec:
    """Return `life` with the inputs that must be renewed on a machine before it starts.

    `unfinished` has those of an interrupted renewal.  An unused machine that does not yet have its
    inputs renews nothing, because its first delivery brings the present files.
    """
    asked = life.renewed if has_inputs or life.has_lived else ()
    return replace(life, renewed=tuple(sorted({*asked, *unfinished})))


def list_renewed_files(
    life: LifeSpec, boot: BootSpec, stop: Event | None = None, skipped: Collection[str] = ()
) -> RenewedFiles:
    """List the inputs in `life.renewed`, without the paths `skipped`.  Raises ProviderError."""
    names = [name for name in life.renewed if name not in skipped]
    job = boot.lifecycle or Lifecycle()
    steps = {os.path.basename(folder).rpartition("-")[0] for folder in life.inputs}
    scope = RenewalScope(
        names,
        sorted({*life.named_inputs, *skipped, *(name for name in names if name != RESULTS)}),
        job.outputs,
        [] if life.resumes or life.shared else sorted(steps),
    )
    results = life.inputs if RESULTS in names else ()
    tree, links = inputs_and_links(
        replace(life, inputs=results, resumes="", shared=()),
        only={name: path for name, path in life.named_inputs.items() if name in names},
        stop=stop,
    )
    links = {path: text for path, text in links.items() if job.setup and scope.covers(path)}
    return RenewedFiles(scope, Tree(without_hard_links(tree.entries), tree.sources), links)
