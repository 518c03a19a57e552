"""Re-exports `executors.sources.code` under its import path of versions 0.3.0 to 0.8.0."""

from cluster_reconciler.executors.sources.code import (
    add_to_tar,
    fingerprint,
    fingerprint_in,
    frozen_tree_in,
    inputs_tree,
    is_saved,
    make_archive,
    saved_tree,
    snapshot,
    until_steady,
)

__all__ = [
    "add_to_tar",
    "fingerprint",
    "fingerprint_in",
    "frozen_tree_in",
    "inputs_tree",
    "is_saved",
    "make_archive",
    "saved_tree",
    "snapshot",
    "until_steady",
]
