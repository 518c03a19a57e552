"""Keeps a run's status in its folder, at a cost that follows the changes and not the size."""

from collections.abc import Callable
from datetime import datetime, timedelta

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.control.api.short_status import unlisted_in
from cluster_reconciler.actors.control.run_dir import status_changes
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.driver.moment import Moment
from cluster_reconciler.actors.reports.unlisted import Unlisted

CHANGES_PER_NODE = 4
"""The status is written whole again once its changes are this many times as long as it is."""
LAG_MIN, LAG_PER_NODE = timedelta(seconds=5), timedelta(milliseconds=10)
"""How long `status.json`, which is all that older releases read, may lag behind the changes.  That
time grows with the sweep, so that rewriting the file takes under a hundredth of it.
"""


class _StoredStatus(Struct):
    """Remembers what the files say, as far as it takes to find the next changes."""

    base: datetime
    outline: object
    moment: Moment
    listed: dict[str, NodeView]
    room: int
    """How many more lines and changed nodes may be added."""
    until: datetime
    """The driver's time at which the status must be written whole again."""


class StatusFile:
    """Writes `status.json` and `names`, or only the changes of a large sweep.  Not thread-safe."""

    def __init__(self, folder: RunFolder) -> None:
        self._folder = folder
        self._stored: _StoredStatus | None = None

    def add_changes(
        self, moment: Moment, status_with: Callable[[Unlisted], RunStatus]
    ) -> RunStatus | None:
        """Store what has changed, and return a short status.  Raises OSError.

        Return None if the status must be written whole, as that of a small run always is.
        `status_with` builds the status of `moment` without the given tasks.
        """
        stored, self._stored = self._stored, None  # After an error, a line may be incomplete.
        if stored is None or stored.moment.desired is not moment.desired:
            return None
        if stored.room <= 0 or moment.now >= stored.until:
            return None
        before, nodes = stored.moment.state.nodes, moment.state.nodes
        unchanged = {
            like: [name for name in names if before.get(name) is nodes.get(name)]
            for like, names in moment.unlisted(1).items()
        }
        if not unchanged:
            return None
        status = status_with(unchanged)
        if not unlisted_in(status) or _outline(status) != stored.outline:
            return None
        changed = tuple(node for node in status.nodes if stored.listed.get(node.node) != node)
        fields = {name: getattr(status, name) for name in RunStatus.__struct_fields__}
        # What happens if the user leaves names every queued task, and needs a reconciler.
        line = replace(RunStatus(**fields), nodes=changed, leaving=None)
        status_changes.append(self._folder.path, stored.base, line)
        listed, room = {node.node: node for node in status.nodes}, stored.room - len(changed) - 1
        self._stored = _StoredStatus(
            stored.base, stored.outline, moment, listed, room, stored.until
        )
        return status

    def write(self, status: RunStatus, moment: Moment | None) -> None:
        """Store a whole status.  Changes may follow if its `moment` is given.  Raises OSError."""
        names = [f"run {status.run.name}", *(f"group {g.group}" for g in status.groups)]
        names += (f"node {node.node}" for node in status.nodes)
        lines = "".join(f"{name}\n" for name in names if name.isprintable())
        self._stored = None
        self._folder.write("status.json", msgspec.json.encode(status))
        self._folder.write("names", lines.encode())
        (self._folder.path / status_changes.FILE).unlink(missing_ok=True)
        if moment is not None:
            room = CHANGES_PER_NODE * len(status.nodes)
            until = moment.now + max(LAG_MIN, LAG_PER_NODE * len(status.nodes))
            self._stored = _StoredStatus(status.at, _outline(status), moment, {}, room, until)


def _outline(status: RunStatus) -> object:
    """Return what changes cannot tell: which nodes there are, and the fate of unlisted tasks."""
    others = [node.node for node in status.nodes if not node.is_job]
    skipped = {(node.group, node.error) for node in status.nodes if node.state == "skipped"}
    return status.run.state, status.finished, status.run.jobs, others, skipped
