"""Locates the user's state directory, and the random id in it that identifies this user."""

import os
from contextlib import suppress
from pathlib import Path

from cluster_reconciler.executors.node import trust

RUNS = "runs"
"""The subfolder of the state directory that holds a folder for each run."""
UNFETCHED = "unfetched"
"""The subfolder of the state directory that keeps files which a node wrote outside its fetched
`outputs`, so that the user can still recover them.
"""


def default_state_dir() -> Path:
    """Return this program's folder in the user's XDG state directory, closed to other users.

    Raises ProviderError if the folder is foreign, or if the home directory is needed and cannot be
    found.
    """
    folder = _location()
    if refusal := _refusal_of(folder):
        raise _error(refusal)
    return folder


def foreign_state_refusal() -> str:
    """Return the message that refuses a foreign state directory, or "" if it is not foreign."""
    try:
        folder = _location()
    except Exception:  # noqa: BLE001 - without a home there is none; see `_error` for the class
        return ""
    return _refusal_of(folder)


def open_state_advice() -> str:
    """Return how to protect a state directory that anybody may replace, or "" if nobody may."""
    import shlex  # noqa: PLC0415  # only a reconciler needs it

    with suppress(Exception):  # Without a home there is none; see `_error` for the class.
        folder = _location()
        if trust.can_be_swapped(str(folder)):
            return (
                f"any user of this machine may replace the state directory {folder}; to prevent "
                f"that, run `chmod +t {shlex.quote(str(folder.parent))}` as that folder's owner"
            )
    return ""


def _refusal_of(folder: Path) -> str:
    why, repair = trust.secure_state_folder(str(folder))
    if not why:
        return ""
    import shlex  # noqa: PLC0415  # only a refusal needs it

    way_out = repair or "set XDG_STATE_HOME to a folder of your own"
    or_as_owner = "" if repair else ", or as its owner"
    return (
        f"the state directory {folder} is not used, because {why}, and its files can run programs "
        f"as you; {way_out}.  The machines of its runs are not stopped: to reach them, use `ps` "
        f"and `down` with {trust.VARIABLE}={shlex.quote(str(folder))} if you trust its files"
        f"{or_as_owner}"
    )


def _location() -> Path:
    base = Path(os.environ.get("XDG_STATE_HOME", ""))
    if not base.is_absolute():
        # The XDG specification says to ignore a relative path.
        base = expanded("~/.local/state")
    return base / "cluster-reconciler"


def has_run_folder(run_id: int) -> bool:
    """Return whether the state directory may hold a run with this id.  Raises ProviderError."""
    return any((default_state_dir() / RUNS).glob(f"{run_id}-*"))


def private(path: str, flags: int) -> int:
    """Open a file, creating it with access for this user only.

    Use it as the `opener` of `open`.
    """
    return os.open(path, flags, 0o600)


def expanded(path: Path | str) -> Path:
    """Return the path with `~` expanded.  Raises ProviderError if there is no home directory."""
    try:
        return Path(path).expanduser()
    except RuntimeError:
        raise _error(
            f"{path}: this user has no home directory; set HOME or XDG_STATE_HOME to a folder for "
            "the nodes"
        ) from None


def user_text(*, create: bool) -> str:
    """Return this user's random id, creating it first if `create`.  Raises ProviderError."""
    link = default_state_dir() / "user"
    try:
        if create:
            trust.make_private(link.parent)
            with suppress(FileExistsError):  # It is a link because creating one is atomic.
                link.symlink_to(os.urandom(16).hex())
        return str(link.readlink())
    except OSError as error:
        raise _error(f"{error}; set XDG_STATE_HOME to another folder") from error


def _error(text: str) -> Exception:
    """Build a ProviderError.  The class is imported only here, because a top-level import would
    double the startup time of each command.
    """
    from cluster_reconciler.executors.provider import ProviderError  # noqa: PLC0415

    return ProviderError(text)
