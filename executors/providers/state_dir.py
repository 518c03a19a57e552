"""The user's state directory, and the random text in it that tells this user from all others."""

import os
from contextlib import suppress
from pathlib import Path

UNFETCHED = "unfetched"
"""The folder for files of nodes that no `outputs` has brought to a safe place."""


def default_state_dir() -> Path:
    """In the user's state directory.  Raises ProviderError if that is not known."""
    base = Path(os.environ.get("XDG_STATE_HOME", ""))
    if not base.is_absolute():
        # The XDG specification says to ignore a relative path.
        base = expanded("~/.local/state")
    return base / "cluster-reconciler"


def expanded(path: Path | str) -> Path:
    """With the home directory for `~`.  Raises ProviderError if there is none."""
    try:
        return Path(path).expanduser()
    except RuntimeError:
        raise _error(
            f"{path}: this user has no home directory; set HOME or XDG_STATE_HOME to a folder for "
            "the nodes"
        ) from None


def user_text(*, create: bool) -> str:
    """Raises ProviderError if it cannot be read or created."""
    link = default_state_dir() / "user"
    try:
        if create:
            link.parent.mkdir(parents=True, exist_ok=True)
            with suppress(FileExistsError):  # It is a link because creating one is atomic.
                link.symlink_to(os.urandom(16).hex())
        return str(link.readlink())
    except OSError as error:
        raise _error(f"{error}; set XDG_STATE_HOME to another folder") from error


def _error(text: str) -> Exception:
    """Every command looks at the state directory, and that import takes as long as its start."""
    from cluster_reconciler.executors.provider import ProviderError  # noqa: PLC0415

    return ProviderError(text)
