"""Re-exports `executors.operations.ledger` under its import path of version 0.1.0."""

from cluster_reconciler.executors.operations.ledger import (
    OperationLedger,
    OperationState,
    RecordedOperation,
    RetiredAttempts,
    RunningOperation,
    SubmissionRefused,
)

__all__ = [
    "OperationLedger",
    "OperationState",
    "RecordedOperation",
    "RetiredAttempts",
    "RunningOperation",
    "SubmissionRefused",
]
