"""Summarises a trace.  Each change of a node becomes a row in SQLite, and queries count them.

The columns of a query are the keys in the JSON output.
"""

import re
from collections import Counter
from collections.abc import Iterable
lazy import sqlite3

from msgspec import convert
from msgspec.structs import asdict

from cluster_reconciler.actors.interfaces.cli.trace.document import Entry, HeaderEntry, TraceSummary
from cluster_reconciler.actors.trace.replay import NodeChange, Replay
from cluster_reconciler.messages import NodeIntent, NodeStage

# The queries on this table rely on an SQLite feature: `SELECT node, max(seconds)` returns the
# `node` of the row with the largest `seconds`.
_TABLE = """CREATE TABLE facts (
    id INTEGER PRIMARY KEY,
    at, node, team, provider, attempt, phase, -- of the node, after the message
    what, reason, operation, kind, seconds -- of what was said; `seconds`: an operation is over
)"""
_INSERT = "INSERT INTO facts VALUES (NULL, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
_PHASES = """WITH marked AS (
    SELECT *, lag(attempt || phase, 1, '') OVER (PARTITION BY node ORDER BY id) AS before
    FROM facts
), stays AS (
    SELECT *, ifnull(lead(at) OVER life, :end) - at AS lasted, lead(at) OVER life IS NULL AS goes_on
    FROM marked WHERE before != attempt || phase WINDOW life AS (PARTITION BY node ORDER BY id)
)
SELECT phase, count(*) AS stays, round(avg(lasted), 6) AS mean_seconds,
    round(max(lasted), 6) AS longest_seconds, node AS longest_node, attempt AS longest_attempt,
    sum(goes_on) AS going_on, {0} AS "group"
FROM stays WHERE phase != 'gone' GROUP BY {0}, phase ORDER BY {0}, sum(lasted) DESC, phase"""
_QUERIES = {
    "nodes": """SELECT node, provider, count(DISTINCT attempt) AS attempts, attempt, phase,
    sum(what = 'failed' AND reason NOT NULL) AS failures, sum(what = 'retry') AS retries
FROM facts GROUP BY node HAVING max(id)""",
    "groups": """SELECT team AS "group", count(DISTINCT node) AS nodes,
    count(DISTINCT attempt) AS attempts, sum(what = 'failed' AND reason NOT NULL) AS failures,
    sum(what = 'retry') AS retries,
    provider, max(seconds) AS seconds, operation, kind, node, attempt, what AS result
FROM facts GROUP BY team""",
    "phases": _PHASES.format("NULL"),
    "group_phases": _PHASES.format("team"),
    "reasons": """SELECT what, count(*) AS count, node, attempt, reason
FROM facts WHERE reason NOT NULL
GROUP BY what, alike(reason) HAVING max(id) ORDER BY count(*) DESC, reason""",
    "operations": """SELECT provider, kind, count(*) AS count, sum(what = 'failed') AS failed,
    sum(what = 'expired') AS expired, round(avg(seconds), 6) AS mean_seconds,
    max(seconds) AS longest_seconds
FROM facts WHERE seconds NOT NULL GROUP BY provider, kind""",
    "slowest": """SELECT provider, round(ifnull(max(seconds), :end - at), 6) AS seconds, operation,
    kind, node, attempt, CASE WHEN max(seconds) IS NULL THEN 'in flight' ELSE what END AS result
FROM facts WHERE operation NOT NULL GROUP BY operation ORDER BY 2 DESC, operation LIMIT 10""",
}
_SLOWEST = "provider", "seconds", "operation", "kind", "node", "attempt", "result"


class TraceStatistics:
    """Computes statistics from a trace, the recording of the messages that a reconciler has
    handled.
    """

    def __init__(self, header: HeaderEntry, replay: Replay) -> None:
        self._header, self._replay = header, replay
        self._messages: Counter[str] = Counter()
        self._refused = 0
        self._facts = sqlite3.connect(":memory:")
        self._facts.row_factory = sqlite3.Row
        self._facts.execute(_TABLE)
        self._facts.create_function("alike", 1, lambda text: re.sub(r"\w*\d\w*", "0", text)[:100])

    def close(self) -> None:
        """Close the SQLite database from which the trace's statistics are computed."""
        self._facts.close()

    def add(self, entry: Entry, changes: Iterable[NodeChange]) -> None:
        """Count one entry of the trace file, and the node `changes` that it caused, in the
        statistics.
        """
        self._messages[entry.message] += 1
        self._refused += entry.refused is not None
        nodes: dict[str | None, NodeChange] = {change.node: change for change in changes}
        for change in (entry, *entry.changes):
            if change.node in nodes:
                fact = change.what, change.reason, change.operation, change.kind, change.seconds
                row = entry.at.timestamp(), *_node_columns(nodes[change.node]), *fact
                self._facts.execute(_INSERT, row)

    def report(self, file: str) -> TraceSummary:
        """Return the statistics of the trace entries added so far.  `file` is the trace file's
        name.
        """
        end = self._replay.status.at
        tables = {
            name: [dict(row) for row in self._facts.execute(query, {"end": end.timestamp()})]
            for name, query in _QUERIES.items()
        }
        for group in tables["groups"]:
            slowest = {name: group.pop(name) for name in _SLOWEST}
            group["slowest"] = None if slowest["seconds"] is None else slowest
        messages = dict(sorted(self._messages.items()))
        totals = {"file": file, "ended_at": end, "messages": messages, "refused": self._refused}
        return convert(asdict(self._header) | totals | tables, TraceSummary)


def _node_columns(change: NodeChange) -> tuple[object, ...]:
    """Return the node's name, group, provider, attempt and phase, for a row of the summary
    database.

    The phase is `ready`, `deleting` or `gone` where one of those applies, and otherwise the node's
    lifecycle stage.
    """
    node = change.after or change.before
    assert node is not None, "nothing became nothing"
    phase = "ready" if node.record.ready else str(node.record.stage)
    if change.after is None:
        phase = "gone"
    elif node.intent is NodeIntent.DELETING and phase != NodeStage.DESTROYED:
        phase = "deleting"
    spec = node.record.desired
    return change.node, spec.group_id, spec.provider, node.attempt, phase
