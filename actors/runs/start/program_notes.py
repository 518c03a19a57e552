"""Saves what a program asked for at its last start, as `run.json` does for a command."""

from contextlib import suppress

import msgspec
from msgspec import Struct

from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder

_FILE = "program.json"


class ProgramStartSettings(Struct, frozen=True):
    """Settings that a Python program saves when it starts a run, for use by its next start.

    The defaults apply if nothing was saved.
    """

    counts: dict[str, int] = {}
    """The program's declared counts, by which the next start distinguishes an edit from `scale`."""
    leaves_nodes: bool = True
    file: str = ""
    """The shape file of `Cluster.from_file`, by which the next start notices a move."""
    inode: int = 0
    """The inode of that file's directory."""
    is_store_implicit: bool = False
    """Whether the program asked for no state file, so that the file only serves to collect jobs."""
    first_shape: str = ""
    """The program's `first_shape_digest`, by which the next start notices that it was edited."""


def read_program_settings(folder: RunFolder) -> ProgramStartSettings:
    """Return the settings that a Python program saved at the run's start, or else the defaults."""
    with suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode((folder.path / _FILE).read_bytes(), type=ProgramStartSettings)
    return ProgramStartSettings()


def write_program_settings(folder: RunFolder, notes: ProgramStartSettings) -> None:
    """Save a Python program's start settings in the run's folder."""
    # Ignore write errors, because the running cluster reports an unwritable disk by itself.
    with suppress(OSError):
        folder.write(_FILE, msgspec.json.encode(notes))
