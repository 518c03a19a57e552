"""Keeps the import path that `actors.store.file` had in version 0.2.0."""

from cluster_reconciler.actors.store.file import RunStore, Stored, StoredAttempt, StoreRefused

__all__ = ["RunStore", "StoreRefused", "Stored", "StoredAttempt"]
