"""Gives each step with a `results_file` the table of the jobs in its `after`, as one of its inputs.

A machine gets its inputs once, so each attempt has one table, which stays in the run's folder until
the machine is gone.  The hashes for the step's record lie beside it.  So a retry, also under
another reconciler, is recorded with the table that it really finds.
"""

import os
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future, wait
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.records.recorder import Recorder
from cluster_reconciler.decider import ManagedNode
from cluster_reconciler.decider.state import life_of, lifecycle_of
from cluster_reconciler.executors.named_inputs import STEP_TABLES, table_behind
from cluster_reconciler.executors.operations.checked_provider import CallFailed
from cluster_reconciler.executors.synced import write_whole
from cluster_reconciler.messages import (
    DestroyLease,
    EffectError,
    NodeManagerCommand,
    StartBootstrap,
)
from cluster_reconciler.messages.records import TableDigest, table_digest, task_key

WAIT_S = 40.0
"""How long a step waits for the run's logs to be opened, which follows the cluster's start."""

Folders = Mapping[str, str | None]
"""Names the jobs of a table, each with the folder in which the step finds its outputs."""
Digests = dict[str, TableDigest]
TableSource = tuple[Path, Callable[[Folders], bytes]]
"""The run's folder, and the function that returns the content of a `results_file`."""


class _Table(Struct, frozen=True):
    """The content of a `results_file`, and what it was made from."""

    made_from: object
    content: bytes


class ResultsFiles:
    """Writes and removes the steps' tables, in the threads that make provider calls."""

    def __init__(self, view: DriverView, recorder: Recorder, source: Future[TableSource]) -> None:
        self._view = view
        self._recorder = recorder
        self._source = source
        self._last: _Table | None = None
        """The table that was built last, which the other nodes of a step get too."""
        self._lock = threading.Lock()

    def before_call(self, node: ManagedNode, command: NodeManagerCommand) -> NodeManagerCommand:
        """Add the table to a start of the node, or tidy up before a destroy.  Raises CallFailed."""
        if type(command) is DestroyLease:
            self._remove(node)
        if type(command) is not StartBootstrap or command.adopt_only or not command.session.life:
            return command
        name = lifecycle_of(node).results_file
        try:
            path = self._table_of(node)
            digests = msgspec.json.decode(_hashes_of(path).read_bytes(), type=Digests)
            if _place_in_workdir(node):
                path = _fresh_copy_of(path)
                _clear_old_link(node, path)
        except (OSError, msgspec.DecodeError) as error:
            cause = f"its results_file cannot be prepared: {error}"
            raise CallFailed(EffectError(f"{cause}; check the disk, and restart it")) from error
        self._recorder.tables[node.attempt] = digests
        asked = command.session.life
        asked = replace(asked, named_inputs=asked.named_inputs | {name: str(path)})
        return replace(command, session=replace(command.session, life=asked))

    def _table_of(self, node: ManagedNode) -> Path:
        """Return the file with the attempt's table, which the first call writes."""
        if not wait([self._source], WAIT_S).done:
            raise OSError("the run's logs have not been opened")
        run_folder, read = self._source.result()
        name = f"{_prefix_of(node)}{self._recorder.start_id}.json"
        path = run_folder.absolute() / STEP_TABLES / name
        with self._lock:
            if not path.exists():
                content, digests = self._build(node, read)
                path.parent.mkdir(0o700, parents=True, exist_ok=True)
                write_whole(_hashes_of(path), msgspec.json.encode(digests))
                write_whole(path, content)
        return path

    def _build(self, node: ManagedNode, read: Callable[[Folders], bytes]) -> tuple[bytes, Digests]:
        self._recorder.settle_numbers()
        self._recorder.flush()
        records = self._recorder.latest()
        desired = self._view.desired
        step = desired.lives.get(node.record.group_id)
        given = frozenset(life_of(node).inputs)
        digests: Digests = {}
        folders: dict[str, str | None] = {}
        for name in step.after if step else ():
            group = desired.lives[name]
            tasks = desired.shape.tasks_of(group)
            keys = [task_key(name, *task) for task in tasks.items()]
            digests[name] = table_digest(keys, records, group.boot.lifecycle)
            folders |= {job: _folder_on_node(self._view.node(job), given) for job in tasks}
        # The hashes come first.  If a number changes meanwhile, the step is stale, not wrong.
        made_from = digests, folders, {job.id for job in records.values() if job.group in digests}
        if self._last is None or self._last.made_from != made_from:
            self._last = _Table(made_from, read(folders))
        return self._last.content, digests

    def _remove(self, node: ManagedNode) -> None:
        self._recorder.tables.pop(node.attempt, None)
        with suppress(OSError):
            link = _place_in_workdir(node)
            if link and os.path.basename(table_behind(link)).startswith(_prefix_of(node)):
                os.unlink(link)
        if self._source.done():  # A cluster that only drains has none, and its folder goes too.
            with suppress(OSError):
                for file in (self._source.result()[0] / STEP_TABLES).glob(f"{_prefix_of(node)}*"):
                    file.unlink()


def _folder_on_node(job: ManagedNode | None, given: frozenset[str]) -> str | None:
    """Return where a step that is `given` these folders finds the outputs of a successful job."""
    life = job.life if job else None
    if life and life.is_done and life.fetched_to in given:
        return f"outputs/{os.path.basename(life.fetched_to)}"
    return None


def _prefix_of(node: ManagedNode) -> str:
    return f"{node.record.run_id}-{node.attempt}-"


def _hashes_of(table: Path) -> Path:
    return table.with_suffix(".hashes")


def _fresh_copy_of(table: Path) -> Path:
    """Write the file behind the link in a `workdir` anew, since a try may have changed it.

    In any other folder, the provider restores the table from the original.
    """
    copy = table.with_suffix(".linked")
    write_whole(copy, table.read_bytes())
    return copy


def _place_in_workdir(node: ManagedNode) -> str:
    """Return the path of the table's link in the user's own folder, or "" if there is none."""
    workdir = node.record.desired.shape.options.get("workdir", "")
    return workdir and os.path.join(os.path.expanduser(workdir), lifecycle_of(node).results_file)


def _clear_old_link(node: ManagedNode, table: Path) -> None:
    """Remove a link that a killed run has left in the `workdir`, but not one that is in use."""
    link = _place_in_workdir(node)
    target = table_behind(link)
    if not target or target == str(table):
        return
    is_of_this_run = os.path.basename(target).startswith(f"{node.record.run_id}-")
    if is_of_this_run or not os.path.exists(target):
        os.unlink(link)
