"""`up --watch`: applies edits of the shape file, its host files and its pod templates to a run.

Only the content is compared.  Editors may replace the file or rewrite it in place, and the times of
network file systems are not exact.
"""

import stat
import threading
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

from msgspec import Struct
from msgspec.structs import asdict

from cluster_reconciler.actors.runs.control.api.reports import Quote
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.manager.changes.desired_shape import (
    ShapeFileApplier,
    describe_count_differences,
    describe_setting_changes,
)
from cluster_reconciler.actors.runs.manager.report import RunListener
from cluster_reconciler.actors.runs.shape_files.comparison import describe_node_changes
from cluster_reconciler.actors.runs.shape_files.faults import Caution, Fault
from cluster_reconciler.actors.runs.shape_files.plans import PlanSummary, PlanWithMoves
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape, Loading, load
from cluster_reconciler.actors.runtime.errors import ClusterError
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.support.background import Deadline
from cluster_reconciler.messages import ClusterShape, ShapeRefused
from cluster_reconciler.messages.matrix import row_identity

INTERVAL_S = 0.5
STABLE_POLLS, STABLE_POLLS_IF_SHORTER = 1, 5
"""The number of polls for which an edited shape file must stay unchanged before it is applied.

A file that has become shorter must wait for `STABLE_POLLS_IF_SHORTER` polls, because it may be half
written and yet valid.
"""

UNDO_WINDOW_S = 5.0
"""The seconds that `up --watch` waits before applying an edit that removes most nodes.  Saving the
shape file again in that time cancels the removal.
"""


class ShapeLine(Struct, frozen=True, tag_field="type", tag="shape"):
    """A line of `up --watch --json`: the result of one edit of the file."""

    at: datetime
    file: str
    generation: int
    """The version number of the run's shape after this edit of the shape file."""
    accepted: bool
    """Whether the edited shape file was applied.  Even then, the settings in `needs_restart` are
    not in effect yet.
    """
    reason: str | None = None
    """The reason why the edited shape file was not applied.  It is None if the file was applied, or
    if it has validation errors, which are in `faults`.
    """
    faults: tuple[Fault, ...] = ()
    warnings: tuple[Caution, ...] = ()
    plan: PlanSummary | None = None
    """The changes to the nodes, or None if the edit was not applied."""
    takes_effect: tuple[str, ...] = ()
    """Descriptions of the edited settings that take effect immediately."""
    needs_restart: tuple[str, ...] = ()
    """Descriptions of the edited settings that take effect only when `up` is started again."""
    quote: Quote | None = None


def read_content_or_error(file: str) -> bytes | str:
    """Return the content of the file, or why it cannot be read.  Never blocks on a pipe."""
    try:
        path = Path(file)
        return (
            path.read_bytes()
            if stat.S_ISREG(path.stat().st_mode)
            else "the path is not a regular file"
        )
    except (OSError, ValueError) as error:
        return str(error)


Content = tuple[bytes | str, ...]
"""The contents (or read errors) of the shape file, and then of the files that it refers to."""


class FileWatcher:
    """Watches a shape file on its own thread, and applies each edit to the running cluster."""

    def __init__(self, file: str, listener: RunListener, note: Callable[[str], None]) -> None:
        """Remember the shape file's current content, as the baseline for detecting edits.

        Create the watcher before loading the file, so that no edit is missed.  `note` is called
        with messages about prices, to save them in the run's event log.
        """
        self._file, self._listener, self._note = file, listener, note
        self._others: tuple[str, ...] = ()
        self._provider = ""
        self.used = self._content = self._read_watched_files()
        """`used` is the content of the watched files that was last applied to the cluster.
        `_content` is the content that was last examined, even if it was rejected.
        """
        self.ended = threading.Event()
        """The event to set in order to stop watching."""
        self._note_progress: Callable[[], None] = lambda: None

    def run(
        self, desired: ShapeFileApplier, applied: Callable[[], None], deadline: Deadline
    ) -> None:
        """Apply each edit of the shape file to the cluster, until `self.ended` is set.

        `applied` is called after each change of the shape.  Each poll renews `deadline`.
        """
        self._note_progress = lambda: deadline.renew(UNDO_WINDOW_S)
        self._desired, self._provider = desired, desired.file.default_provider
        if others := load(self._file, provider=self._provider, advises=False).files:
            # Also watch the files that the shape file refers to, such as host files.
            self._others, old = others, desired.file
            seen = self._read_watched_files()
            now = load(self._file, provider=self._provider, advises=False).loaded
            # The user might have edited these files since the run started.  Mark their content as
            # applied only if it still gives the providers and groups that the run uses.
            if now is not None and (now.providers, now.groups) == (old.providers, old.groups):
                self.used = self._content = (*self.used, *seen[1:])
        for loading in self.reload_on_each_edit():
            try:
                self._apply(loading, applied)
            except (ShapeRefused, ClusterError, RequestRefused) as error:
                self._report_rejected_edit(str(error))

    def _read_watched_files(self) -> Content:
        """Return the content, or read error, of the shape file and of each file that it uses."""
        return tuple(map(read_content_or_error, (self._file, *self._others)))

    def reload_on_each_edit(self) -> Iterator[Loading]:
        """Yield the reloaded shape file after each edit, once its content has stopped changing."""
        last, rested = self._content, 0
        while not self.ended.wait(INTERVAL_S):
            self._note_progress()
            seen = self._read_watched_files()
            rested = rested + 1 if seen == last else 0
            last = seen
            is_shorter = any(len(new) < len(old) for new, old in zip(seen, self.used, strict=False))
            rests = STABLE_POLLS_IF_SHORTER if is_shorter else STABLE_POLLS
            if seen != self._content and rested >= rests:
                loading = load(self._file, provider=self._provider)
                # Keep watching the known files, since an invalid shape file may not list them all.
                kept = self._others if loading.loaded is None else ()
                self._others = tuple(dict.fromkeys((*kept, *loading.files)))
                # Skip this version if the files changed while they were being loaded.
                if self._read_watched_files() == seen:
                    self._content = seen
                    yield loading.with_hazards_as_faults()

    def _apply(self, loading: Loading, applied: Callable[[], None]) -> None:
        """Apply the edited shape file, or report why it is rejected.  Errors from the cluster
        propagate.
        """
        desired, new = self._desired, loading.loaded
        report = desired.plan_file_changes(loading, keeps_scales=True)
        self._listener.faults(report.faults, loading.cautions)
        if report.faults or new is None:
            return self._report_rejected_edit("the file has errors", report.faults)
        lines = tuple(line for line in describe_node_changes(report) if line[0] != "=")
        plan = PlanSummary(**asdict(report.counts), groups=lines)
        at_once, later = describe_setting_changes(report)
        scaled = describe_count_differences(
            new.shape, desired.shape_after_applying(new, keeps_scales=True)
        )
        self._listener.inform(
            self._message_with_file_name(report.summary, *lines, *at_once, *scaled)
        )
        if cautions := desired.side_effect_warnings(
            desired.shape_after_applying(new, keeps_scales=True), report
        ):
            self._listener.warn(self._message_with_file_name(*cautions))
        quote = self._show_price_quote(desired.shape_after_applying(new, keeps_scales=True))
        if later:
            self._listener.warn(
                self._message_with_file_name(
                    "these changes take effect only when you start `up` again:", *later
                )
            )
        if why := self._wait_for_undo(
            plan, report.moved if isinstance(report, PlanWithMoves) else 0
        ):
            self._content = self.used  # Treat the same edit as new if it is saved again.
            return self._report_rejected_edit(why)
        # If the edit adds sweep rows, also take a new snapshot of the code.  The user might have
        # changed the code to support those rows.
        update = None
        if self._adds_rows(new):
            update = partial(desired.cluster.internals.update_with_code, only_jobs=True)
        desired.reuse_results_of_added_rows(new)
        if desired.apply_file(new, keeps_scales=True, update=update):
            applied()
        self.used = self._content
        changed = {"plan": plan, "takes_effect": at_once, "needs_restart": later, "quote": quote}
        return self._report_edit(accepted=True, warnings=loading.cautions, **changed)

    def _adds_rows(self, new: LoadedShape) -> bool:
        """Return whether the edited file adds a task to the `matrix` of any group."""
        before, after = (
            {(group.group_id, row_identity(row)) for group in shape.groups for row in group.matrix}
            for shape in (self._desired.file.shape, new.shape)
        )
        return bool(after - before)

    def _show_price_quote(self, shape: ClusterShape) -> Quote | None:
        """Print and return the price quote for changing the run to `shape`.  Raises RequestRefused.

        There is no prompt: under `--watch`, saving the shape file counts as consent.
        """
        try:
            quote = self._desired.quote(shape)
        except RequestRefused as refused:
            self._note(self._message_with_file_name(f"the edit was not applied: {refused}"))
            raise
        if quote is not None:
            self._listener.inform(self._message_with_file_name(*quote.lines))
            if quote.warnings:
                self._listener.warn(self._message_with_file_name(*quote.warnings))
            self._note(self._message_with_file_name("; ".join((quote.lines[0], *quote.warnings))))
        return quote

    def _wait_for_undo(self, plan: PlanSummary, moved: int) -> str:
        """Warn and pause before applying a file edit that would take down more than half of the
        nodes, so that the user can undo it.

        `moved` counts the nodes that must leave their hosts, on top of those that `plan` removes.
        Return "" to go ahead, or the reason to drop the edit.
        """
        total = plan.kept + plan.replaced + plan.removed
        if (ended := plan.removed + moved) * 2 <= total:
            return ""
        fate = "stopped" if moved else "removed"
        when = f"in {UNDO_WINDOW_S:g} s, unless the file changes again"
        self._listener.warn(
            self._message_with_file_name(f"{ended} of {total} nodes are {fate} {when}")
        )
        if self.ended.wait(UNDO_WINDOW_S):
            return "`up` is exiting"
        return "" if self._read_watched_files() == self._content else "the file has changed again"

    def _message_with_file_name(self, *lines: str) -> str:
        return f"{printable(self._file)}: " + "\n  ".join(lines)

    def _report_rejected_edit(self, why: str, faults: tuple[Fault, ...] = ()) -> None:
        self._listener.warn(
            self._message_with_file_name(f"the edit was not applied: {printable(why)}")
        )
        self._report_edit(accepted=False, reason=None if faults else why, faults=faults)

    def _report_edit(self, **fields: Any) -> None:  # noqa: ANN401  # `ShapeLine` fields
        """Report the outcome of an edit of the shape file, as a line of `up --watch --json`."""
        generation = self._desired.cluster.shape.generation
        self._listener.report_shape_edit_result(
            ShapeLine(datetime.now(UTC), self._file, generation, **fields)
        )
