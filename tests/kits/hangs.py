"""Blocked calls of the memory provider.

A test that shows that something does not wait for such a call must pass `limit=NEVER` to `hang`.
The default limit is below `DEADLINE_S`, so the call would end by itself and let the test pass.
"""

from contextlib import contextmanager


@contextmanager
def releasing(hang):
    """Release the blocked calls at the end of the block, even if the test fails."""
    try:
        yield
    finally:
        hang.release()
