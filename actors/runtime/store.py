"""The path of `actors.store.file` in version 0.2.0."""

from cluster_reconciler.actors.store.file import RunStore, Stored, StoredAttempt, StoreRefused

__all__ = ["RunStore", "StoreRefused", "Stored", "StoredAttempt"]
