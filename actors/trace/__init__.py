"""The file of all messages that the driver handled, and its replay.

Read `format.py` first.  `recording.py` and `writer.py` make a trace, and `replay.py` checks one.
"""

from typing import TYPE_CHECKING

from cluster_reconciler.lazy_names import lazy_names

if TYPE_CHECKING:
    from cluster_reconciler.actors.trace.format import TraceError as TraceError
    from cluster_reconciler.actors.trace.format import TraceVersionError as TraceVersionError
    from cluster_reconciler.actors.trace.reader import read_trace as read_trace
    from cluster_reconciler.actors.trace.writer import TraceWriter as TraceWriter
else:  # Hidden from type checkers: with a `__getattr__`, they would accept any name.
    __getattr__, __dir__, __all__ = lazy_names(
        __name__,
        {
            "cluster_reconciler.actors.trace.format": ("TraceError", "TraceVersionError"),
            "cluster_reconciler.actors.trace.reader": ("read_trace",),
            "cluster_reconciler.actors.trace.writer": ("TraceWriter",),
        },
    )
