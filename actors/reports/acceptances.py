"""Describes accepted edits of the code, for the subcommands `accept` and `origin`."""

from collections.abc import Iterator
from datetime import datetime
from typing import Literal

from msgspec import Struct

from cluster_reconciler.messages.records import Acceptance


class AcceptanceView(Struct, frozen=True):
    """When the user accepted a version of the code, and which of its files were edited."""

    at: datetime
    code: str | None
    """The fingerprint of the accepted code."""
    changed: tuple[str, ...]
    removed: tuple[str, ...]
    added: tuple[str, ...]
    unlisted_files: int

    @classmethod
    def of(cls, stored: Acceptance) -> AcceptanceView:
        """Describe an acceptance from a job's record."""
        code, files, unlisted = stored.workdir or stored.code, stored.files, stored.unlisted_files
        return cls(stored.at, code, files.changed, files.removed, files.added, unlisted)

    def file_lines(self) -> Iterator[str]:
        """Yield a line for each edited file, such as `changed  train.py`."""
        by_kind = {"changed": self.changed, "removed": self.removed, "added": self.added}
        yield from (f"{kind:<8} {path}" for kind, paths in by_kind.items() for path in paths)
        if self.unlisted_files:
            yield f"and {self.unlisted_files} more"
        if not any(by_kind.values()):
            yield "the edited files are unknown, because the records do not list the earlier ones"


class AcceptedResults(Struct, frozen=True):
    """The jobs for whose results the same edits were accepted."""

    nodes: tuple[str, ...]
    acceptance: AcceptanceView


class RefusedResults(Struct, frozen=True):
    """The jobs whose results stay stale for the same reasons."""

    nodes: tuple[str, ...]
    cause: Literal["other_change", "mixed_code"]
    reasons: tuple[str, ...]


class AcceptReport(Struct, frozen=True, tag="accept"):
    """The output of `accept --json`."""

    accepted: tuple[AcceptedResults, ...] = ()
    refused: tuple[RefusedResults, ...] = ()
    withdrawn: tuple[AcceptedResults, ...] = ()
