"""Names and tags for machines in a place that others use too: a host, an engine, an account.

Run ids are small numbers that users choose.  Without an owner in name and tags, two people with run
1 would find and end each other's machines.
"""

import re
from collections.abc import Iterable, Mapping
from hashlib import sha256
from pathlib import Path

import msgspec

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.run_lock import RunLock, lock_run
from cluster_reconciler.executors.providers.state_dir import default_state_dir, user_text
from cluster_reconciler.messages import AttemptIdentity, LogicalNodeId, NodeAttemptId, RunId

OWNER, RUN, NODE, ATTEMPT, DIGEST, NAME = (
    f"cluster-reconciler-{word}" for word in ("owner", "run", "node", "attempt", "digest", "name")
)
"""The keys of the tags.  Some clouds allow no dot and no slash in them."""
STARTER = "cluster-reconciler-starter"
"""The key for `Starter.tag`."""


class Ownership:
    """Marks the machines of one user at one provider."""

    def __init__(self, kind: str, owner: str = "") -> None:
        """Without an `owner`, the user's state directory stands for one.  Raises ProviderError if
        that cannot be written."""
        who = ("owner", owner) if owner else (user_text(create=True),)
        self.owner = _hashed(*who, kind)
        self._locks = default_state_dir() / "locks" / self.owner

    def name(self, identity: AttemptIdentity) -> str:
        """At most 63 small letters, digits and dashes, so it is valid as a host name too."""
        node = re.sub("[^a-z0-9]+", "-", identity.node.lower())[-24:].strip("-")
        return f"cr-{node}-{identity.attempt}-{_hashed(self.owner, identity.run_id, identity.node)}"

    def tags_of_run(self, run_id: RunId) -> dict[str, str]:
        """All machines of the run have these."""
        return {OWNER: self.owner, RUN: str(run_id)}

    def tags(self, identity: AttemptIdentity) -> dict[str, str]:
        """Only the machine of this attempt has all of these."""
        own = {NODE: str(identity.node), ATTEMPT: str(identity.attempt)}
        return self.tags_of_run(identity.run_id) | own

    def identity(self, tags: Mapping[str, str]) -> AttemptIdentity | None:
        """Whose machine it is; None if it is not one of ours."""
        try:
            run, attempt = RunId(int(tags[RUN])), NodeAttemptId(int(tags[ATTEMPT]))
            identity = AttemptIdentity(run, LogicalNodeId(tags[NODE]), attempt)
            return identity if tags[OWNER] == self.owner else None
        except (KeyError, ValueError):
            return None

    def file_of_run(self, run_id: RunId, name: str) -> Path:
        """A path beside the run's lock, for a note to its next process."""
        return self._locks / f"{name}-{run_id}"

    def runs(self, tagged: Iterable[Mapping[str, str]]) -> list[RunId]:
        """The runs of those machines with these tags that are ours."""
        return sorted({one.run_id for one in map(self.identity, tagged) if one is not None})

    def lock_run(self, run_id: RunId) -> RunLock:
        """Lock the run against this user's other processes.  Raises RunHeld or ProviderError."""
        try:
            self._locks.mkdir(parents=True, exist_ok=True, mode=0o700)
            return lock_run(self._locks, run_id)
        except OSError as error:
            raise ProviderError(f"{error}; set XDG_STATE_HOME to another folder") from error


def name_tag(run_name: str) -> dict[str, str]:
    """Unlike the run's id, it is the same for every owner.  Empty for a run without a name."""
    return {NAME: _hashed("name", run_name)} if run_name else {}


def _hashed(*values: object) -> str:
    return sha256(msgspec.json.encode(values)).hexdigest()[:12]
