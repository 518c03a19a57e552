"""Locates the user's state directory, and the random id in it that identifies this user."""

import os
from contextlib import suppress
from pathlib import Path
lazy import shlex

from cluster_reconciler.executors.node import trust
lazy from cluster_reconciler.executors.provider import ProviderError

RUNS = "runs"
"""The subfolder of the state directory that holds a folder for each run."""
RENTALS = "rentals"
"""The subfolder of the state directory in which Python programs note where they rent machines."""
UNFETCHED = "unfetched"
"""The subfolder of the state directory that keeps files which a node wrote outside its fetched
`outputs`, so that the user can still recover them.
"""


def default_state_dir() -> Path:
    """Return this program's folder in the user's XDG state directory, closed to other users.

    Raises ProviderError if another user controls the folder, or if the home directory is needed and
    cannot be found.
    """
    folder = _state_dir_path()
    if refusal := _make_private_or_explain(folder):
        raise ProviderError(refusal)
    return folder


def foreign_state_refusal() -> str:
    """Return an error message if another user controls the state directory, or else ""."""
    try:
        folder = _state_dir_path()
    except Exception:  # noqa: BLE001 - without a home there is none; see `_provider_error` for the class
        return ""
    return _make_private_or_explain(folder)


def replaceable_state_dir_warning() -> str:
    """Return a warning with advice if any user could replace the state directory, or else ""."""
    # `_state_dir_path` raises ProviderError if the user has no home directory.  Catch it as
    # Exception, because naming ProviderError here would import it for every subcommand.
    with suppress(Exception):
        folder = _state_dir_path()
        if trust.is_replaceable_by_anyone(str(folder)):
            return (
                f"any user of this machine may replace the state directory {folder}; to prevent "
                f"that, run `chmod +t {shlex.quote(str(folder.parent))}` as that folder's owner"
            )
    return ""


def _make_private_or_explain(folder: Path) -> str:
    """Make the state directory private.  Return an error message if another user could still
    control its files, or else "".
    """
    why, repair = trust.secure_state_folder(str(folder))
    if not why:
        return ""
    way_out = repair or "set XDG_STATE_HOME to a folder of your own"
    or_as_owner = "" if repair else ", or as its owner"
    return (
        f"the state directory {folder} is not used, because {why}, and its files can run programs "
        f"as you; {way_out}.  The machines of its runs are not stopped: to reach them, use `ps` "
        f"and `down` with {trust.VARIABLE}={shlex.quote(str(folder))} if you trust its files"
        f"{or_as_owner}"
    )


def _state_dir_path() -> Path:
    base = Path(os.environ.get("XDG_STATE_HOME", ""))
    if not base.is_absolute():
        # The XDG specification says to ignore a relative path.
        base = expand_home("~/.local/state")
    return base / "cluster-reconciler"


def has_run_folder(run_id: int) -> bool:
    """Return whether the state directory may hold a run with this id.  Raises ProviderError."""
    return any((default_state_dir() / RUNS).glob(f"{run_id}-*"))


def private_opener(path: str, flags: int) -> int:
    """Open a file, creating it with access for this user only.

    Use it as the `opener` of `open`.
    """
    return os.open(path, flags, 0o600)


def expand_home(path: Path | str) -> Path:
    """Return the path with `~` expanded.  Raises ProviderError if there is no home directory."""
    try:
        return Path(path).expanduser()
    except RuntimeError:
        raise ProviderError(
            f"cannot expand the ~ in {path}, because the user's home directory is unknown; "
            "set HOME or XDG_STATE_HOME to a folder where cluster-reconciler can store its state"
        ) from None


def user_random_id(*, create: bool) -> str:
    """Return the random id in the state directory that identifies this user's machines.

    With `create`, a missing id is generated.  Raises ProviderError.
    """
    link = default_state_dir() / "user"
    try:
        if create:
            trust.make_private_folder(link.parent)
            # Store the id as the target of a symlink.  Creating a symlink is atomic, so another
            # process can never read a half-written id.
            with suppress(FileExistsError):
                link.symlink_to(os.urandom(16).hex())
        return str(link.readlink())
    except OSError as error:
        raise ProviderError(
            f"the state directory cannot be used: {error}; set XDG_STATE_HOME to another folder"
        ) from error
