"""Fetches that leave the record of a run, without that run."""

from contextlib import contextmanager
from datetime import UTC, datetime

from cluster_reconciler.executors.origins import STAMP, Origin, OriginStamp


@contextmanager
def stamped(run, *, needs_digest=False):
    """For each `Transfer` that is made within."""

    def describe(id_):
        now = datetime.now(UTC)
        return Origin(ids=(id_,), run=run, run_id=1, node="n-0", attempt=1, fetched_at=now)

    token = STAMP.set(OriginStamp(describe, needs_digest=needs_digest))
    try:
        yield
    finally:
        STAMP.reset(token)
