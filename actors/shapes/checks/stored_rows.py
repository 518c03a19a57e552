"""Finds the rows that a run has, for a takeover while their files cannot be read.

A disk that is not mounted must not leave the run's machines without a reconciler.
"""

import json
import os
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import msgspec

from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.messages.matrix import MatrixFiles, Rows


def stored_rows(document: Document, path: Path, source: MatrixFiles | str) -> Rows:
    """Return the matrix rows that an existing run has saved, for when `source` is unreadable.

    `source` is a file pattern or the path of a CSV file.  If there is a run to take over, add a
    notice at `path`.  Otherwise return no rows.
    """
    key = "matrix_table" if isinstance(source, str) else "matrix_files"
    for group in _stored_groups(document.file) if document.may_take_over else ():
        with suppress(LookupError, TypeError, msgspec.ValidationError):
            if group["boot"]["lifecycle"][key] == msgspec.to_builtins(source):
                rows = msgspec.convert(group["matrix"], Rows)
                cause = (
                    "the source of the matrix cannot be read now, so the run keeps the tasks that "
                    "it has"
                )
                document.add_notice(
                    path,
                    f"{cause}; restore the source, since tasks that have not started may need it",
                )
                return rows
    return ()


def _stored_groups(file: str) -> Iterator[dict[str, Any]]:
    """Yield the groups that were last applied from `file` to a run that has not ended.

    The layout is duplicated from `control.run_dir.folder`, which this package may not import.
    """
    with suppress(OSError, ProviderError):
        for store in default_state_dir().glob("runs/*/store.json"):
            # Skip a damaged `run.json`.  Any subcommand that needs that file reports the damage.
            with suppress(OSError, ValueError, LookupError, AttributeError, TypeError):
                record = json.loads(store.with_name("run.json").read_bytes())
                # Releases up to 0.11.0 nested the record.
                record = record.get("record", record)
                if os.path.samefile(record["file"], file):
                    yield from record["files"][record["file"]]["shape"]["groups"]
