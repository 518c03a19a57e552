"""Keeps a run's status in its folder, at a cost that follows the changes and not the size."""

from collections.abc import Callable
from datetime import datetime, timedelta

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.driver.moment import ClusterSnapshot
from cluster_reconciler.actors.reports.unlisted import Unlisted
from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.runs.control.api.short_status import unlisted_tasks
from cluster_reconciler.actors.runs.control.run_dir import status_changes
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder

CHANGES_PER_NODE = 4
"""The status is written whole again once its changes are this many times as long as it is."""
LAG_MIN, LAG_PER_NODE = timedelta(seconds=5), timedelta(milliseconds=10)
"""How long `status.json`, which is all that older releases read, may lag behind the changes.  That
time grows with the sweep, so that rewriting the file takes under a hundredth of it.
"""


class _StoredStatus(Struct):
    """The status as it was last written to disk, against which the next changes are computed."""

    base: datetime
    outline: object
    moment: ClusterSnapshot
    listed: dict[str, NodeView]
    changes_left: int
    """How many more lines and changed nodes may be added."""
    until: datetime
    """The driver's time at which the status must be written whole again."""


class StatusFile:
    """Saves a run's status in its folder.  Not thread-safe.

    A full write replaces the files `status.json` and `names`.  For a large sweep, changes are
    appended to a separate file in between.
    """

    def __init__(self, folder: RunFolder) -> None:
        self._folder = folder
        self._stored: _StoredStatus | None = None

    def append_changes(
        self, moment: ClusterSnapshot, status_with: Callable[[Unlisted], RunStatus]
    ) -> RunStatus | None:
        """Append only the changed nodes to the saved status, and return the status that was used.

        Return None if a full write is needed instead, as it always is for a small run.
        `status_with` builds the status of the snapshot `moment`, without the given tasks.  Raises
        OSError.
        """
        # Clear `self._stored` until the append has succeeded.  A failed append may leave a partial
        # line in the file, so the next write must be a full one.
        stored, self._stored = self._stored, None
        if stored is None or stored.moment.desired is not moment.desired:
            return None
        if stored.changes_left <= 0 or moment.now >= stored.until:
            return None
        before, nodes = stored.moment.state.nodes, moment.state.nodes
        unchanged = {
            like: [name for name in names if before.get(name) is nodes.get(name)]
            for like, names in moment.choose_tasks_to_omit(1).items()
        }
        if not unchanged:
            return None
        status = status_with(unchanged)
        if not unlisted_tasks(status) or _fields_forcing_full_write(status) != stored.outline:
            return None
        changed = tuple(node for node in status.nodes if stored.listed.get(node.node) != node)
        fields = {name: getattr(status, name) for name in RunStatus.__struct_fields__}
        # Do not save `leaving`, which tells the user whether the computer can be switched off.
        # That field lists every queued task, and is meaningful only while a reconciler runs.
        line = replace(RunStatus(**fields), nodes=changed, leaving=None)
        status_changes.append_changes(self._folder.path, stored.base, line)
        listed = {node.node: node for node in status.nodes}
        changes_left = stored.changes_left - len(changed) - 1
        self._stored = _StoredStatus(
            stored.base, stored.outline, moment, listed, changes_left, stored.until
        )
        return status

    def write_full(self, status: RunStatus, moment: ClusterSnapshot | None) -> None:
        """Rewrite the whole status file.  Raises OSError.

        `moment` is the cluster snapshot behind `status`.  Pass it to allow `append_changes`
        afterwards.
        """
        names = [f"run {status.run.name}", *(f"group {g.group}" for g in status.groups)]
        names += (f"node {node.node}" for node in status.nodes)
        lines = "".join(f"{name}\n" for name in names if name.isprintable())
        self._stored = None
        self._folder.write("status.json", msgspec.json.encode(status))
        self._folder.write("names", lines.encode())
        (self._folder.path / status_changes.FILE).unlink(missing_ok=True)
        if moment is not None:
            changes_left = CHANGES_PER_NODE * len(status.nodes)
            until = moment.now + max(LAG_MIN, LAG_PER_NODE * len(status.nodes))
            self._stored = _StoredStatus(
                status.at, _fields_forcing_full_write(status), moment, {}, changes_left, until
            )


def _fields_forcing_full_write(status: RunStatus) -> object:
    """Return the parts of a status whose change means rewriting, not appending to, its file."""
    others = [node.node for node in status.nodes if not node.is_job]
    skipped = {(node.group, node.error) for node in status.nodes if node.state == "skipped"}
    return status.run.state, status.finished, status.run.jobs, others, skipped
