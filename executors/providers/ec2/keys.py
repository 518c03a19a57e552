"""Stores the login key and the instances' host keys in the user's state directory."""

import os
import re
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from cluster_reconciler.executors.node.trust import make_private_folder
from cluster_reconciler.executors.providers.common import key_pairs
from cluster_reconciler.executors.providers.ec2.api import user_action_error
from cluster_reconciler.executors.providers.extras import require_openssh
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.executors.support.synced import write_atomically

_BLOCK = re.compile("-BEGIN SSH HOST KEY KEYS-(.*?)-END SSH HOST KEY KEYS-", re.DOTALL)
# A kernel message can cut a key short in the instance's console output.  Require each key's exact
# length, so that a damaged key does not match.
_HOST_KEYS = (
    r"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5[\w+/]{48}(?=\s)",
    r"ecdsa-sha2-nistp256 AAAAE2VjZHNh[\w+/]{127}=(?=\s)",
)


class InstanceRecord(Struct, frozen=True):
    """The AWS account and SSH host key of an instance, saved on disk until the instance is
    destroyed.
    """

    account: str = ""
    host_key: str = ""
    """The instance's SSH host key, read from its console output.  It is stored because EC2 keeps
    only the last 64 kB of that output.
    """


def parse_host_key(console: str) -> str:
    """Return the host key that cloud-init printed to the console, or an empty string."""
    block = _BLOCK.search(console)
    matches = (re.search(form, block[1]) for form in _HOST_KEYS) if block else ()
    return next((key[0] for key in matches if key), "")


class Ec2KeyStore:
    """Stores the SSH login key for all of this user's EC2 instances, and each instance's AWS
    account and SSH host key.
    """

    def __init__(self) -> None:
        self._folder = default_state_dir() / "ec2"
        self.login_file = self._folder / "login-key"
        self._notes: dict[str, InstanceRecord] = {}

    def public_login_key(self) -> str:
        """Return the public login key, creating the pair on first use.  Raises ProviderError."""
        require_openssh("ssh-keygen")
        try:
            key_pairs.ensure_private_key(self.login_file)
            key = key_pairs.public_key(self.login_file)
        except OSError as error:
            raise user_action_error(
                str(error),
                "set XDG_STATE_HOME to another folder, in which the SSH key for EC2 can be stored",
            ) from None
        if key is None:
            cause = f"the login key {self.login_file} is damaged"
            raise user_action_error(
                cause, "delete the damaged key file; a new SSH key will be created automatically"
            )
        return key

    def load_instance_record(self, instance: str) -> InstanceRecord | None:
        """Return the stored AWS account and SSH host key of an instance, or None if nothing is
        stored.
        """
        if instance not in self._notes:
            with suppress(OSError, msgspec.DecodeError):
                return msgspec.json.decode(
                    self._instance_record_path(instance).read_bytes(), type=InstanceRecord
                )
        return self._notes.get(instance)

    def save_instance_record(self, instance: str, note: InstanceRecord) -> None:
        """Save an instance's AWS account and SSH host key to a file.

        They are also kept in memory, so that logins still work if the disk is full.
        """
        self._notes[instance] = note
        with suppress(OSError):
            make_private_folder(self._folder)
            path = self._instance_record_path(instance)
            write_atomically(path, msgspec.json.encode(note), mode=0o600)

    def forget(self, instance: str) -> None:
        """Delete the stored AWS account and SSH host key of a destroyed instance."""
        self._notes.pop(instance, None)
        with suppress(OSError):
            self._instance_record_path(instance).unlink()

    def _instance_record_path(self, instance: str) -> Path:
        """Return the path of the file that stores the instance's AWS account and SSH host key."""
        return self._folder / f"{os.path.basename(instance)}.json"
