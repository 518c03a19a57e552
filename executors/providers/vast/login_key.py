"""The key pair with which the reconciler logs in.  The account never gets it."""

import os
import tempfile
import warnings
from contextlib import suppress
from pathlib import Path

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.state_dir import default_state_dir, expanded

with warnings.catch_warnings():  # It names ciphers that its own library has deprecated.
    warnings.simplefilter("ignore")
    import asyncssh


def login_key(given: Path | str | None) -> tuple[str, str]:
    """The file of the private key, and the public key.  Raises ProviderError.

    The default is made once for each user, so that a later reconciler can log in too.
    """
    path = expanded(given).absolute() if given else default_state_dir() / "vast-key"
    try:
        if not given and _is_damaged(path):  # Vast.ai authorises a new one for running machines.
            with suppress(FileNotFoundError):
                path.replace(path.with_suffix(".damaged"))
        if not given and not path.exists():
            _create(path)
        try:
            key = asyncssh.read_private_key(path)
        except asyncssh.KeyImportError:  # It has a passphrase, so ssh-agent must hold it.
            key = asyncssh.read_public_key(f"{path}.pub")
    except (OSError, ValueError) as error:
        advice = "set ssh_key to a private key, with its .pub beside it if it has a passphrase"
        raise ProviderError(f"the SSH key {path} cannot be used ({error}); {advice}") from None
    return str(path), " ".join(key.export_public_key().decode().split()[:2])


def _is_damaged(path: Path) -> bool:
    try:
        asyncssh.read_private_key(path)
    except asyncssh.KeyImportError:
        return not Path(f"{path}.pub").exists()
    except FileNotFoundError:
        pass
    return False


def _create(path: Path) -> None:
    """Of two processes that do this at once, both use the key of the first."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile(dir=path.parent) as file:
        file.write(asyncssh.generate_private_key("ssh-ed25519").export_private_key())
        file.flush()
        os.fsync(file.fileno())
        with suppress(FileExistsError):
            os.link(file.name, path)
