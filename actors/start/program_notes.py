"""Saves what a program asked for at its last start, as `run.json` does for a command."""

from contextlib import suppress

import msgspec
from msgspec import Struct

from cluster_reconciler.actors.control.run_dir.folder import RunFolder

_FILE = "program.json"


class ProgramNotes(Struct, frozen=True):
    """Describes a program's last start.  The defaults stand for a start that has left no notes."""

    counts: dict[str, int] = {}
    """The program's own counts, by which the next start tells an edit from a `scale`."""
    leaves_nodes: bool = True
    file: str = ""
    """The shape file of `Cluster.from_file`, by which the next start notices a move."""
    inode: int = 0
    """The inode of that file's directory."""


def read_notes(folder: RunFolder) -> ProgramNotes:
    """Return the notes in the run's folder."""
    with suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode((folder.path / _FILE).read_bytes(), type=ProgramNotes)
    return ProgramNotes()


def write_notes(folder: RunFolder, notes: ProgramNotes) -> None:
    """Replace the notes in the run's folder."""
    with suppress(OSError):  # The cluster reports a disk that cannot be written.
        folder.write(_FILE, msgspec.json.encode(notes))
