"""Lists what this program stores on this machine and on a shape file's hosts, for `gc --disk`.

Each host judges its own items, with `executors/node/disk`.  It is told what the runs of this state
directory ask for, since their next nodes and queued jobs may have left no trace there yet.
"""

import json
import os
import re
import threading
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder, active_run_folders
from cluster_reconciler.actors.runs.doctor.kept_outputs import output_disk_usage_rows
from cluster_reconciler.actors.runs.manager import run_identity
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.store.file import RunStore, Stored, StoreRefused
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.node.agent.caches import cache_name_from_tags
from cluster_reconciler.executors.node.disk.main import ANSWER_PREFIX, run_disk_gc_request
from cluster_reconciler.executors.node.disk.verdict import ItemKind, KeepReason
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.keeper_program import (
    disk_inspection_program,
    python_stdin_command,
)
from cluster_reconciler.executors.providers.common.ownership import Ownership
from cluster_reconciler.executors.providers.remote.transport.channel import masked_last_line
from cluster_reconciler.executors.providers.remote.transport.host_names import parse_host
from cluster_reconciler.executors.providers.remote.transport.programs import ProgramRunner
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.executors.redaction.handed_over import THIS_MACHINE
from cluster_reconciler.executors.support.text import printable
from cluster_reconciler.messages import RunId

ANSWER_TIMEOUT_S = 900.0
"""The seconds in which a host must answer.  A shared disk is slow to list an environment."""
AT_ONCE = 16


class DiskItem(Struct, frozen=True):
    """A folder or program that this tool stores on a host.  `host` is empty for this machine."""

    host: str
    kind: ItemKind
    path: str
    size: int
    linked_size: int
    """The part of `size` that has further hard links, and which a removal does not free."""
    last_use: datetime
    reason: KeepReason
    detail: str = ""
    removed: bool = False


class DiskReport(Struct, frozen=True, tag_field="type", tag="disk"):
    """The report of `gc --disk`.  `errors` names what could not be inspected or removed."""

    items: tuple[DiskItem, ...]
    errors: tuple[str, ...]


class _StateDir(Struct, frozen=True):
    """A state directory on an SSH host, or on this machine if `host` is empty."""

    host: str
    state_dir: str
    python: str = "python3"
    ssh_config: str | None = None


class _PathsUsedByActiveRuns:
    """Collects the folders and Python environments that `gc --disk` must keep for active runs."""

    def __init__(self) -> None:
        self._digests: set[tuple[str, str]] = set()
        self._names: set[str] = set()
        self._local_names: set[str] = set()
        """Run names that are valid only on this machine.  On a host they would mean another run."""
        self._unreadable: list[str] = []
        for folder in active_run_folders():
            self._record_paths_used_by_run(folder)

    def _record_paths_used_by_run(self, folder: RunFolder) -> None:
        """Note the folders and Python environments that a run uses, or that it is unreadable."""
        record = folder.record()
        loaded = record and run_identity.config_from_run_record(record)
        store = RunStore(folder.store)
        stored = None
        with suppress(StoreRefused):
            stored = store.read()
        if not (record and loaded and stored) or store.loss:
            self._unreadable.append(f"runs/{folder.path.name}")
            return
        self._digests.update(
            (digest, record.label) for digest in _environment_digests(stored) if digest
        )
        self._local_names |= {f"runs/{folder.path.name}", f"run-{record.run_id}"}
        self._names.add(record.pass_name)
        for provider in loaded.providers:
            tags = Ownership(provider, loaded.owner).tags_of_run(RunId(record.run_id))
            self._names.add(cache_name_from_tags(tags))

    def disk_request(self, place: _StateDir, *, removes: bool) -> dict[str, Any]:
        """Build the request that asks a host to list, or clean up, its state directory."""
        names = self._names if place.host else self._names | self._local_names
        return {
            "state_dir": place.state_dir,
            "removes": removes,
            "digests": sorted(self._digests),
            "runs": sorted(names),
            "other_runs": self._unreadable,
        }


def _environment_digests(stored: Stored) -> Iterator[str]:
    """Yield the hashes that identify the Python environments of a saved run's groups and nodes."""
    boots = [spec.boot for spec in stored.specs.values()]
    for group in stored.shape.groups:
        boots += group.boot, *(entry.boot for entry in group.providers)
    return (boot.lifecycle.environment_digest for boot in boots if boot.lifecycle)


def report_disk_usage(
    shapes: Sequence[LoadedShape], projects: Sequence[Path], *, removes: bool
) -> DiskReport:
    """Report the disk space that this tool uses, for `gc --disk`.

    The report covers this machine, the hosts of `shapes`, and the outputs folders of `projects`.

    With `removes`, the unused environments and caches are removed.  Raises RequestRefused.
    """
    runs = _PathsUsedByActiveRuns()
    places = [_StateDir("", str(default_state_dir()))]
    places += (place for loaded in shapes for place in _provider_state_dirs(loaded))
    answers = dict.fromkeys(places, _failed_disk_query_reply("it was not asked"))
    turn = threading.Semaphore(AT_ONCE)

    def list_or_clean_state_dir(place: _StateDir) -> None:
        """Ask a host to list or clean up one state directory, and store the reply in `answers`."""
        with turn:
            answers[place] = _query_disk_usage(place, runs.disk_request(place, removes=removes))

    threads = [
        threading.Thread(target=list_or_clean_state_dir, args=[place], daemon=True)
        for place in answers
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    items: dict[object, DiskItem] = {}
    errors: list[str] = []
    for place, said in answers.items():
        errors += (f"{place.host or THIS_MACHINE}: {text}" for text in said["errors"])
        for row in said["items"]:
            # Merge duplicates, because hosts that share a disk report the same folder.
            same = row["path"], row["inode"], row["last_use"]
            item = _disk_item_from_row(place.host, row)
            items[same] = max(items.get(same, item), item, key=_duplicate_item_priority)
    outputs = (
        _disk_item_from_row("", row)
        for project in projects
        for row in output_disk_usage_rows(project)
    )
    return DiskReport(tuple(dict.fromkeys([*items.values(), *outputs])), tuple(errors))


def _duplicate_item_priority(item: DiskItem) -> tuple[bool, bool]:
    """Return the key for choosing one item if `gc --disk` finds the same folder twice.

    An item that was removed ranks highest, followed by one that is unused.
    """
    return item.removed, item.reason is KeepReason.UNUSED


def _disk_item_from_row(host: str, row: dict[str, Any]) -> DiskItem:
    """Convert one entry of a host's JSON report on disk usage into a `DiskItem`."""
    readable = {key: printable(row[key]) for key in ("path", "detail")}
    last_use = datetime.fromtimestamp(round(row["last_use"]), UTC)
    return msgspec.convert({**row, **readable, "host": host, "last_use": last_use}, DiskItem)


def _provider_state_dirs(loaded: LoadedShape) -> Iterator[_StateDir]:
    """Yield the state directories in which the shape's providers leave files after a node ends."""
    for entry in loaded.providers.values():
        settings = entry.settings
        state_dir = str(settings.get("state_dir", ""))
        python = settings.get("python", "python3")
        for host in kind_of(entry.kind).hosts_with_state_dir(settings):
            if host:
                yield _StateDir(host, state_dir, python, settings.get("ssh_config"))
            else:
                yield _StateDir("", os.path.expanduser(state_dir))


def _query_disk_usage(place: _StateDir, request: dict[str, Any]) -> dict[str, Any]:
    """Ask a host for the disk usage of its state directory.  On failure, return an error reply."""
    try:
        if not place.host:
            return run_disk_gc_request(request)
        programs = ProgramRunner(
            parse_host(place.host), python=place.python, ssh_config=place.ssh_config
        )
        with closing(programs):
            done = programs.run(
                ("/bin/sh", "-c", python_stdin_command(place.python)),
                input=disk_inspection_program().decode("utf-8", "surrogateescape")
                + json.dumps(request),
                seconds=ANSWER_TIMEOUT_S,
                name=place.python,
            )
    except (ProviderError, OSError) as error:
        return _failed_disk_query_reply(str(error))
    if line := re.search(rf"(?m)^{ANSWER_PREFIX}(.*)\n", done.stdout):
        return dict(json.loads(line[1]))
    return _failed_disk_query_reply(
        masked_last_line(done.stderr.encode()) or "the disk check ended without any output"
    )


def _failed_disk_query_reply(cause: str) -> dict[str, Any]:
    """Build an empty disk usage report, whose error says why the host was not checked."""
    return {"items": [], "errors": [f"not checked: {cause}"]}
