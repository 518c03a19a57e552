"""Re-exports `executors.redaction.secret_references` under its import path of version 0.1.0."""

from cluster_reconciler.executors.redaction.secret_references import (
    HiddenValues,
    ReferenceUnresolved,
    is_reference,
    looks_like_secret,
)

__all__ = ["HiddenValues", "ReferenceUnresolved", "is_reference", "looks_like_secret"]
