"""Notes where a Python program rents machines, so that `gc` looks there if the program is killed.

A shape file tells `gc` about its providers, but nothing else records those that a program builds.
A cluster with a state file that `ps` does not list notes all its providers, so that `gc` spares the
machines in that file.
"""

import fcntl
import os
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from cluster_reconciler.executors.capabilities import Capabilities, RentalAccount
from cluster_reconciler.executors.kinds import VARIABLES
from cluster_reconciler.executors.node.trust import make_private_folder
from cluster_reconciler.executors.provider import Provider, ProviderError
from cluster_reconciler.executors.providers.run_lock import RunFileLock, RunHeld
from cluster_reconciler.executors.providers.state_dir import RENTALS, default_state_dir


class RentalNote(Struct, frozen=True):
    """What `gc` needs to make a provider that sees the same machines.  It holds no secret."""

    provider: str
    account: RentalAccount | None
    variables: dict[str, str]
    store: str = ""
    """The state file of a cluster that `ps` has no row for.  Its machines may hold results."""


class OwnRentalNotes:
    """The notes of one cluster.  They are locked while it runs, so that `gc` leaves them alone."""

    def __init__(self, providers: Iterable[Provider], store: Path | None) -> None:
        """Write a note for each provider that rents, or for all with a `store`.  Skip that if the
        state directory is unusable, since a cluster needs none.
        """
        self._store = os.path.abspath(store) if store else ""
        self._paths: list[Path] = []
        self._locks = ExitStack()
        for provider in providers:
            if (account := Capabilities.of(provider).rental_account) or store:
                with suppress(OSError, ProviderError):
                    self._write(provider.kind, account)

    def _write(self, provider: str, account: RentalAccount | None) -> None:
        names = VARIABLES.get(account.kind, ()) if account else ()
        variables = {name: os.environ[name] for name in names if name in os.environ}
        path = default_state_dir() / RENTALS / f"{os.urandom(8).hex()}.json"
        make_private_folder(path.parent)
        self._locks.callback(_lock(path).close)
        self._paths.append(path)
        path.write_bytes(msgspec.json.encode(RentalNote(provider, account, variables, self._store)))

    def replace_earlier_notes(self) -> None:
        """Delete the ended clusters' notes that only name the state file, which these name too."""
        if self._store and self._paths:
            for path, note in notes_of_ended_programs():
                if note.store == self._store and note.account is None:
                    delete_note(path)

    def close(self, *, may_leave_machines: bool) -> None:
        """Hand the notes over to `gc`, or delete them if the cluster has left no machine."""
        if not may_leave_machines:
            for path in self._paths:
                delete_note(path)
        self._locks.close()


def notes_of_ended_programs() -> list[tuple[Path, RentalNote]]:
    """Return each note whose cluster no longer runs, with its path."""
    return [(path, note) for path, note, is_running in _read_notes() if not is_running]


def notes_awaiting_a_takeover() -> list[RentalNote]:
    """Return the notes of ended clusters with a state file that no running cluster has noted."""
    notes = _read_notes()
    in_use = {note.store for _, note, is_running in notes if is_running}
    return [note for _, note, _ in notes if note.store and note.store not in in_use]


def noted_state_files() -> list[str]:
    """Return the state files of the clusters that `ps` does not list, running or not."""
    return sorted({note.store for _, note, _ in _read_notes() if note.store})


def _read_notes() -> list[tuple[Path, RentalNote, bool]]:
    """Return each readable note with its path, and whether its cluster still runs."""
    notes = []
    with suppress(ProviderError), ExitStack() as cleanup:
        folder = default_state_dir() / RENTALS
        # Let readers take turns, because each would mistake another's lock for a running cluster.
        with suppress(OSError):
            cleanup.callback(os.close, turn := os.open(folder, os.O_RDONLY))
            fcntl.flock(turn, fcntl.LOCK_EX)
        for path in sorted(folder.glob("*.json")):
            with suppress(OSError, msgspec.DecodeError):
                note = msgspec.json.decode(path.read_bytes(), type=RentalNote)
                notes.append((path, note, _is_locked(path)))
    return notes


def _is_locked(note: Path) -> bool:
    try:
        _lock(note).close()
    except RunHeld:
        return True
    return False


def delete_note(path: Path) -> None:
    """Delete a note and its lock file, if possible."""
    for file in path, path.with_suffix(".lock"):
        with suppress(OSError):
            file.unlink()


def _lock(note: Path) -> RunFileLock:
    return RunFileLock(note.with_suffix(".lock"))
