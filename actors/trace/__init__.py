"""The file of all messages that the driver handled, and its replay.

Read `format.py` first.  `recording.py` and `writer.py` make a trace, and `replay.py` checks one.
"""

lazy from cluster_reconciler.actors.trace.format import TraceError, TraceVersionError
lazy from cluster_reconciler.actors.trace.reader import read_trace
lazy from cluster_reconciler.actors.trace.writer import TraceWriter

__all__ = ["TraceError", "TraceVersionError", "TraceWriter", "read_trace"]
