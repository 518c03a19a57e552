"""Tracks the GPUs assigned to one provider's nodes, and claims them in the GPU ledgers."""

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from hashlib import sha256

from msgspec import Struct

from cluster_reconciler.executors.fleet import NodeDemand
from cluster_reconciler.executors.node.gpus.records import GpuClaim, GpuSurvey
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.gpus.choice import build_gpu_holder
from cluster_reconciler.executors.providers.gpus.sites import GpuHost, GpuSurveyCache
from cluster_reconciler.messages import AttemptIdentity, RunId, RunNodeGroupSpec
from cluster_reconciler.messages.addresses import group_of


class GpuGrant(Struct):
    """An assignment of GPUs on one machine to one node."""

    identity: AttemptIdentity
    site: GpuHost
    uuids: Sequence[str]
    until: float | None = None
    """The time at which this assignment of GPUs expires, or None while the node is using the GPUs.
    """
    is_lent: bool = False


class GpuGrants:
    """Tracks which GPUs are assigned to which of a provider's nodes.  Also records each assignment
    on the GPUs' machine, so that other runs respect it.

    Callers must hold `lock` to change anything, except through `renew_claim`.  See `GpuQueue` for
    the constructor's arguments.
    """

    def __init__(
        self, kind: str, scope: str, run_name: str, home: Callable[[GpuHost, AttemptIdentity], str]
    ) -> None:
        self._kind, self._scope, self._run_name, self._home = kind, scope, run_name, home
        self.demand: NodeDemand | None = None
        self.lock, self.surveys = threading.RLock(), GpuSurveyCache()
        self.by_key: dict[str, GpuGrant] = {}
        self.leased: dict[str, AttemptIdentity] = {}
        """The nodes that have been given GPUs, including nodes of an earlier reconciler.  Each key
        is the node's id in GPU claims.
        """

    def claim_key(self, identity: AttemptIdentity) -> str:
        """Return the id that marks GPUs as belonging to this node.  A replacement of the node has
        the same id.
        """
        return self.claim_key_and_title(identity.run_id, identity.node)[0]

    def claim_title(self, identity: AttemptIdentity) -> str:
        """Return the name shown for the node as a user of GPUs, such as "train-0 of run sweep"."""
        return self.claim_key_and_title(identity.run_id, identity.node)[1]

    def claim_key_and_title(self, run_id: RunId, subject: str) -> tuple[str, str]:
        """Return the id and the display name under which `subject`, a node or group, claims or
        reserves GPUs.
        """
        key = sha256(ascii((self._scope, run_id, subject)).encode()).hexdigest()
        return key, f"{subject} of run {self._run_name or run_id}"

    def groups(self) -> Sequence[RunNodeGroupSpec]:
        """Return the run's configured groups of nodes, or an empty sequence if they are not known
        yet.
        """
        return self.demand.groups() if self.demand else ()

    def group(self, identity: AttemptIdentity) -> RunNodeGroupSpec | None:
        """Return the configuration of the node's group, or None if the group was removed or is not
        known yet.
        """
        name = group_of(identity.node)
        return next((group for group in self.groups() if group.group_id == name), None)

    def is_node_still_wanted(self, identity: AttemptIdentity) -> bool:
        """Return whether the run still wants this node to run at this provider, so that its GPUs
        are worth keeping.
        """
        return self.demand is not None and self.demand.needs_slot(identity.node, self._kind)

    def find(self, identity: AttemptIdentity) -> GpuGrant | None:
        """Return the GPUs assigned to this attempt of the node, or None.  GPUs that are assigned to
        another attempt of the same node do not count.
        """
        grant = self.by_key.get(self.claim_key(identity)) if self.by_key else None
        return grant if grant and grant.identity == identity else None

    def record_and_claim(self, grant: GpuGrant) -> bool:
        """Record the assignment of GPUs to a node, and claim them on their machine.  Return False
        if another node holds any of them.

        Raises ProviderError.
        """
        key = self.claim_key(grant.identity)
        kept = self.by_key.get(key)
        if kept and kept.site.name != grant.site.name:
            self.drop(key)
        # Record the assignment before claiming the GPUs.  If the machine's answer is lost, the
        # claim may still have succeeded, and must be released later.
        self.by_key[key], grant.is_lent = grant, False
        return grant.site.claim_gpus(self._build_claim(grant), grant.uuids)

    def renew_claim(self, identity: AttemptIdentity) -> GpuGrant | None:
        """Claim the node's GPUs on their machine again.  Return them, or None if they are lost.

        Call this without `lock`, so that other nodes do not wait for the round trip.  Raises
        ProviderError.
        """
        with self.lock:
            if (grant := self.find(identity)) is None:
                return None
            grant.is_lent = False
        is_claimed = grant.site.claim_gpus(self._build_claim(grant), grant.uuids)
        # If the GPUs were dropped meanwhile, the claim may have locked them again.
        if (key := self.claim_key(identity)) not in self.by_key:
            with self.lock:
                if key not in self.by_key:
                    grant.site.release_locks(key)
        return grant if is_claimed and self.find(identity) else None

    def lend(self, grant: GpuGrant) -> None:
        """Let other nodes use the GPUs of an idle node for now.  Errors are ignored, and leave
        `grant.is_lent` unchanged.
        """
        with suppress(ProviderError):
            grant.site.lend(self._build_claim(grant), grant.uuids)
            grant.is_lent = True
        self.surveys.invalidate(grant.site)

    def drop(self, key: str) -> None:
        """Forget which GPUs the node `key` was assigned, and release this process's locks on them.

        The machine keeps its own record, so other nodes cannot take the GPUs while that node
        exists.
        """
        if grant := self.by_key.pop(key, None):
            self.leased.pop(key, None)
            grant.site.release_locks(key)
            self.surveys.invalidate(grant.site)

    def with_grants_marked(self, survey: GpuSurvey) -> GpuSurvey:
        """Return a copy of `survey`, a snapshot of one machine's GPUs, in which the GPUs that this
        provider has assigned are marked as taken.  The snapshot may predate those assignments.
        """
        devices = {device["uuid"]: device for device in survey["devices"]}
        for uuid, device in devices.items():
            # After a takeover, a finished job keeps its GPU from this run's next task until it is
            # released.  Otherwise each takeover would add to the folders that await a download.
            if identity := self.leased.get(key := device["left_by"]):
                holder = build_gpu_holder(key, self.claim_title(identity), "ends")
                devices[uuid] = {**device, "holder": holder}
        for key, grant in [*self.by_key.items()]:
            if grant.is_lent:
                continue
            for uuid in devices.keys() & grant.uuids:
                is_job = self._build_claim(grant).get("is_job")
                holder = build_gpu_holder(
                    key, self.claim_title(grant.identity), "ends" if is_job else "stays"
                )
                devices[uuid] = {**devices[uuid], "holder": holder}
        return {**survey, "devices": [*devices.values()]}

    def _build_claim(self, grant: GpuGrant) -> GpuClaim:
        """Build the record that tells other runs which node is using the GPUs in `grant`.  For
        containers, the Docker provider adds more fields later.
        """
        identity, group = grant.identity, self.group(grant.identity)
        claim: GpuClaim = {
            "key": self.claim_key(identity),
            "title": self.claim_title(identity),
            "engine": None,
            "home": self._home(grant.site, identity),
            "run": self._run_name,
        }
        if group and (lifecycle := group.boot.lifecycle) and lifecycle.is_job:
            claim["is_job"] = True
            # Leave `claim["last"]` unset if the job has a `setup`.  Other runs would mistake the
            # end of the setup for the end of the job, and take its GPUs.
            if lifecycle.setup_line:
                return claim
            # `claim["last"]` tells other runs when the GPUs become free: after any exit of the
            # command ("try"), or only after a successful exit ("success").
            if lifecycle.restart == "never":
                claim["last"] = "try"
            elif not lifecycle.together:
                # Let a successful exit free the GPUs.  Gang members are excluded, because even a
                # successful member restarts if another member fails.
                claim["last"] = "success"
        return claim
