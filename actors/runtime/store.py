"""The documented import path of the store's classes."""

from cluster_reconciler.actors.store.file import RunStore, Stored, StoredAttempt, StoreRefused

__all__ = ["RunStore", "StoreRefused", "Stored", "StoredAttempt"]
