"""Finds what a run has read from its files, for a takeover while those cannot be read.

A disk that is not mounted, or a file in another encoding, must not leave the run's machines without
a reconciler.  Nor must a new default restart them.
"""

import json
import os
import pathlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from operator import eq
from typing import Any

import msgspec

from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.fleet import SshHost
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import Values
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.executors.support.text import printable
from cluster_reconciler.messages import RunNodeGroupSpec
from cluster_reconciler.messages.lifecycle import Prune
from cluster_reconciler.messages.matrix import MatrixFiles, Rows
lazy from cluster_reconciler.executors.providers.ssh import host_list

KEPT_WITHIN = (
    "all trials are compared with each other until this run ends, because it began that way; "
    "write `within` to choose"
)
_DAMAGE = LookupError, TypeError, msgspec.ValidationError


def stored_rows(
    document: Document,
    path: Path,
    source: MatrixFiles | str,
    remedy: str = "restore the source, since tasks that have not started may need it",
) -> Rows:
    """Return the matrix rows that an existing run has saved, for when `source` is unreadable.

    `source` is a file pattern or the path of a CSV file.  If there is a run to take over, add a
    notice at `path`.  Otherwise return no rows.
    """
    key = "matrix_table" if isinstance(source, str) else "matrix_files"
    for group in _stored_groups(document):
        with suppress(*_DAMAGE):
            if group["boot"]["lifecycle"][key] == msgspec.to_builtins(source):
                rows = msgspec.convert(group["matrix"], Rows)
                cause = (
                    "the source of the matrix cannot be read now, so the run keeps the tasks that "
                    "it has"
                )
                document.add_notice(path, f"{cause}; {remedy}")
                return rows
    return ()


def with_stored_hosts(document: Document, path: Path, settings: Values) -> Values:
    """Return the settings of the provider at `path`, with the hosts that an existing run has saved
    if its `hosts_file` is unreadable.  The error about that file then becomes a notice.
    """
    key_path, file = (*path, "hosts_file"), settings["hosts_file"]
    try:
        host_list.read_host_file_text(file)
    except host_list.HostsError as error:
        for shape_file in _stored_shape_files(document):
            with suppress(*_DAMAGE):
                stored = shape_file["providers"][path[-1]]
                if stored["hosts_file"] == file:
                    hosts = msgspec.convert(stored["hosts"], tuple[str | SshHost, ...])
                    cause = "the host file cannot be read now, so the run keeps all its old hosts"
                    document.clear_findings_at(key_path)
                    document.add_notice(key_path, printable(f"{cause}; {error}"))
                    return {**settings, "hosts": hosts}
    return settings


def services_by_default(stores: Iterable[pathlib.Path]) -> Iterator[RunNodeGroupSpec]:
    """Yield the services of these runs, except those that their shape file is known to ask for."""
    for store in stores:
        with suppress(OSError, ValueError, AttributeError, *_DAMAGE):
            record = _record_beside(store)
            shape_file = record["files"][record["file"]]
            # Releases up to 0.11.0 did not store which groups had a default.
            names = shape_file.get("default_kinds")
            for group in shape_file["shape"]["groups"]:
                if names is None or group["group_id"] in names:
                    spec = msgspec.convert(group, RunNodeGroupSpec)
                    yield from () if spec.boot.is_job else [spec]


def compares_all_trials(name: object, rows: Rows, prune: Prune) -> bool:
    """Return whether a stored run has this search with this `prune`, which has no `within`.

    `Group(...)` knows neither its file nor its run, so the search is recognised by its rows.
    """
    for record in _stored_records():
        with suppress(*_DAMAGE):
            for group in record["files"][record["file"]]["shape"]["groups"]:
                # More `samples` only append rows.
                is_same = group["group_id"] == name and all(
                    map(eq, group["matrix"], rows, strict=False)
                )
                if is_same and msgspec.convert(group["boot"]["lifecycle"]["prune"], Prune) == prune:
                    return True
    return False


def _record_beside(store: pathlib.Path) -> dict[str, Any]:
    """Read the `run.json` of the run with this state file."""
    record = json.loads(store.with_name("run.json").read_bytes())
    # Releases up to 0.11.0 nested the record.
    return dict(record.get("record", record))


def _stored_groups(document: Document) -> Iterator[dict[str, Any]]:
    for shape_file in _stored_shape_files(document):
        with suppress(*_DAMAGE):
            yield from shape_file["shape"]["groups"]


def _stored_shape_files(document: Document) -> Iterator[dict[str, Any]]:
    """Yield what was last applied from the document's file to each run that it may take over."""
    for record in _stored_records() if document.may_take_over else ():
        with suppress(OSError, ValueError, *_DAMAGE):
            if os.path.samefile(record["file"], document.file):
                yield record["files"][record["file"]]


def _stored_records() -> Iterator[dict[str, Any]]:
    """Yield the `run.json` of each run that has a state file.

    The layout is duplicated from `control.run_dir.folder`, which this package may not import.
    """
    with suppress(OSError, ProviderError):
        for store in default_state_dir().glob("runs/*/store.json"):
            # Skip a damaged `run.json`.  Any subcommand that needs that file reports the damage.
            with suppress(OSError, ValueError, AttributeError, *_DAMAGE):
                yield _record_beside(store)
