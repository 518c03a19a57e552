"""Names and tags machines on a host, engine or account that other users may share.

Run ids are small numbers that users choose.  Without an owner in name and tags, two people with run
1 would find and end each other's machines.
"""

import re
from collections.abc import Iterable, Mapping
from hashlib import sha256
from pathlib import Path

import msgspec

from cluster_reconciler.executors.node.trust import make_private_folder
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.run_lock import RunFileLock, lock_run
from cluster_reconciler.executors.providers.state_dir import default_state_dir, user_random_id
from cluster_reconciler.messages import AttemptIdentity, LogicalNodeId, NodeAttemptId, RunId

OWNER, RUN, NODE, ATTEMPT, DIGEST, NAME = (
    f"cluster-reconciler-{word}" for word in ("owner", "run", "node", "attempt", "digest", "name")
)
"""The keys of the tags that say which user, run and node a machine belongs to.  They have no dots
or slashes, which some clouds forbid.
"""
STARTER = "cluster-reconciler-starter"
"""The name of the tag on a queued job that can start without a reconciler.  Its value is a hash
that identifies the job's environment variables; see `Starter.tag`.
"""


class Ownership:
    """Names, tags and recognizes the machines of one user at one provider."""

    def __init__(self, kind: str, owner: str = "") -> None:
        """Derive the owner id from `owner`, or else from the user's state directory.

        Raises ProviderError if that directory cannot be written.
        """
        who = ("owner", owner) if owner else (user_random_id(create=True),)
        self.owner = _short_hash(*who, kind)
        self._locks = default_state_dir() / "locks" / self.owner

    def name(self, identity: AttemptIdentity) -> str:
        """Return the name for a node's machine.  It is a valid host name, of at most 63 lowercase
        letters, digits and dashes.
        """
        node = re.sub("[^a-z0-9]+", "-", identity.node.lower())[-24:].strip("-")
        digest = _short_hash(self.owner, identity.run_id, identity.node)
        return f"cr-{node}-{identity.attempt}-{digest}"

    def tags_of_run(self, run_id: RunId) -> dict[str, str]:
        """Return the tags that all machines of the run have."""
        return {OWNER: self.owner, RUN: str(run_id)}

    def tags(self, identity: AttemptIdentity) -> dict[str, str]:
        """Return the tags for a node's machine, which identify its owner, run, node and attempt
        number.
        """
        attempt_tags = {NODE: str(identity.node), ATTEMPT: str(identity.attempt)}
        return self.tags_of_run(identity.run_id) | attempt_tags

    def identity_from_tags(self, tags: Mapping[str, str]) -> AttemptIdentity | None:
        """Return the run, node and attempt that a machine's tags name, or None if the machine does
        not belong to this user.
        """
        try:
            run, attempt = RunId(int(tags[RUN])), NodeAttemptId(int(tags[ATTEMPT]))
            identity = AttemptIdentity(run, LogicalNodeId(tags[NODE]), attempt)
            return identity if tags[OWNER] == self.owner else None
        except KeyError, ValueError:
            return None

    def file_of_run(self, run_id: RunId, name: str) -> Path:
        """Return the path of a local file, `NAME-RUN_ID`, for data that must survive a restart of
        the reconciler.
        """
        return self._locks / f"{name}-{run_id}"

    def run_ids_from_tags(self, tagged: Iterable[Mapping[str, str]]) -> list[RunId]:
        """Return the ids of this owner's runs, given the tags of each machine."""
        return sorted(
            {
                identity.run_id
                for identity in map(self.identity_from_tags, tagged)
                if identity is not None
            }
        )

    def lock_run(self, run_id: RunId) -> RunFileLock:
        """Lock the run against this user's other processes.  Raises RunHeld or ProviderError."""
        try:
            make_private_folder(self._locks)
            return lock_run(self._locks, run_id)
        except OSError as error:
            raise ProviderError(f"{error}; set XDG_STATE_HOME to another folder") from error


def run_name_hash_tag(run_name: str) -> dict[str, str]:
    """Return the machine tag with the hash of the run's name, or {} if the run has no name.  The
    hash does not depend on the user.
    """
    return {NAME: _short_hash("name", run_name)} if run_name else {}


def _short_hash(*values: object) -> str:
    return sha256(msgspec.json.encode(values)).hexdigest()[:12]
