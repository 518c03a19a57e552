"""Hands out the GPUs of an engine's machine.  A container's labels say which ones it has.

For a local engine, the ledger of `node/gpus/ledger.py` decides which GPUs are free, as for other
providers.  A reconciler elsewhere sees only the labels, so each new container is compared with the
others before its command starts.
"""

import shutil
import socket
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from http.client import HTTPException
from time import monotonic, sleep

from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.executors.node.gpus import nvidia_smi
from cluster_reconciler.executors.node.gpus.ledger import LABEL, VISIBLE, gpu_uuids_in_labels
from cluster_reconciler.executors.node.gpus.records import GpuClaim, GpuSurvey
from cluster_reconciler.executors.provider import BootstrapContext, ProviderError
from cluster_reconciler.executors.providers.docker import containers
from cluster_reconciler.executors.providers.docker.engine import host_config
from cluster_reconciler.executors.providers.docker.engine.api import Engine, EngineRefused, Json
from cluster_reconciler.executors.providers.docker.engine.connection import ANSWER_S
from cluster_reconciler.executors.providers.docker.leases import ContainerLeases
from cluster_reconciler.executors.providers.gpus.choice import (
    build_gpu_holder,
    gpu_environment,
    needs_gpu,
)
from cluster_reconciler.executors.providers.gpus.queue import (
    GpuQueue,
    gpu_findings,
    with_gpu_variables,
)
from cluster_reconciler.executors.providers.gpus.sites import LocalGpuHost
from cluster_reconciler.executors.renting import Finding
from cluster_reconciler.messages import (
    AttemptIdentity,
    CreateDeferred,
    Disposition,
    LogicalNodeSpec,
    Room,
    RunNodeGroupSpec,
)

KEY, TITLE = f"{LABEL}-key", f"{LABEL}-holder"
"""The Docker labels that say which node uses a container's GPUs.  `KEY` holds the node's id, and
`TITLE` its name for messages.
"""
ANSWERS_S = 5.0
"""How long the output of `nvidia-smi` from a probe container is cached."""


class EngineGpuHost(LocalGpuHost):
    """Lists the GPUs of a Docker or Podman host, and reserves them for nodes.  A reservation names
    the node's container as its holder.
    """

    def __init__(self, engine: Engine) -> None:
        super().__init__()
        self.name = f"the engine at {engine.location.url}"
        self.image = ""
        """The image in which `nvidia-smi` is run if it cannot be run locally."""
        self._engine, url = engine, engine.location.url
        self._socket = url.removeprefix("unix://") if url.startswith("unix://") else ""
        self._answers: dict[str, tuple[float, str]] = {}
        self._probing, self._is_closed = threading.Lock(), False
        self._probe = ""
        """The id of the container that is running `nvidia-smi`, or "" if there is none."""

    def close(self) -> None:
        """Remove any container that is running `nvidia-smi`, and wait briefly until it is gone."""
        self._is_closed = True
        if probe := self._probe:
            self._remove_container_and_wait(probe)
        # Another thread may be starting an `nvidia-smi` container right now.  Wait until that
        # thread has removed its container and released the lock.
        if self._probing.acquire(timeout=ANSWERS_S):
            self._probing.release()

    def is_local(self) -> bool:
        """Return whether `nvidia-smi` on this machine shows the container engine's GPUs.  Host
        names are compared, because even a local socket may be forwarded to another machine.
        """
        if not (self._socket and shutil.which("nvidia-smi")):
            return False
        name = self._engine.call("GET /info", seconds=ANSWER_S).get("Name")
        return bool(name == socket.gethostname())

    def list_gpus(self) -> GpuSurvey:
        """Return the GPUs of the Docker or Podman host and the nodes that use them, according to
        both this computer's GPU records and the containers' labels.
        """
        survey = self._ledger.survey(None if self.is_local() else self._cached_nvidia_smi)
        holders = {
            uuid: container
            for container in self._containers_with_gpus()
            for uuid in _gpu_uuids_of(container)
        }
        for device in survey["devices"]:
            if container := holders.get(device["uuid"]):
                key, title = (container["Labels"].get(label, "") for label in (KEY, TITLE))
                if not (device["holder"] and device["holder"]["key"] == key):
                    device["holder"] = build_gpu_holder(key, title, "stays")
        return survey

    def claim_gpus(self, claim: GpuClaim, uuids: Sequence[str]) -> bool:
        """Try to reserve the GPUs `uuids` for the container that `claim` describes, and return
        whether that succeeded.  When two containers compete for a GPU, the older one gets it.
        """
        existing, rivals = self.find_gpu_conflicts(claim["home"], uuids)
        if any(existing is None or rival["Created"] < existing["Created"] for rival in rivals):
            return False
        return super().claim_gpus(
            {**claim, "engine": self._socket, "is_made": existing is not None}, uuids
        )

    def lend(self, claim: GpuClaim, uuids: Sequence[str]) -> None:
        """Record that the node holding these GPUs cannot start until the rest of its group gets
        GPUs.

        Despite the method's name, no other node can borrow them: a container's GPUs are recorded in
        its labels, which cannot be changed.
        """
        self.claim_gpus({**claim, "is_blocked": True}, uuids)

    def forget(self, key: str) -> None:
        """Delete the local records that a removed container uses GPUs.  Otherwise its GPUs would
        count as taken whenever Docker or Podman cannot confirm that it is gone.
        """
        with suppress(OSError):
            self._ledger.forget(key)

    def find_gpu_conflicts(self, name: str, uuids: Sequence[str]) -> tuple[Json | None, list[Json]]:
        """Return a pair: the container `name` (None unless it holds GPUs), and the other containers
        that hold any of the GPUs in `uuids`.
        """
        holders = self._containers_with_gpus()
        named = next((holder for holder in holders if f"/{name}" in holder["Names"]), None)
        return named, [
            holder
            for holder in holders
            if holder is not named and {*uuids} & {*_gpu_uuids_of(holder)}
        ]

    def _containers_with_gpus(self) -> list[Json]:
        listed = self._engine.containers([LABEL], ANSWER_S)
        return [
            container
            for container in listed
            if _gpu_uuids_of(container) and not containers.is_kept_for_results(container)
        ]

    def _cached_nvidia_smi(self, query: str) -> str:
        """Return the output of `nvidia-smi` for `query`.  It is run in a temporary container,
        unless an answer from the last `ANSWERS_S` seconds is cached.
        """
        if query not in self._answers or monotonic() > self._answers[query][0]:
            try:
                with self._probing:
                    answer = self._run_nvidia_smi(query)
            except EngineRefused as refused:
                why = containers.explain_start_error(str(refused))
                raise ProviderError(f"nvidia-smi cannot be run: {why}", needs_user=True) from None
            self._answers[query] = monotonic() + ANSWERS_S, answer
        return self._answers[query][1]

    def _run_nvidia_smi(self, query: str) -> str:
        """Run `nvidia-smi` in a temporary container, and return its output.

        NVIDIA's runtime adds the program to any image that gets GPUs.
        """
        self._refuse_if_closed()
        if not self.image:
            raise ProviderError(
                "the Docker host's GPUs cannot be listed until a node's image is available, "
                "because `nvidia-smi` runs in a container of that image"
            )
        request = {
            "Image": self.image,
            "Entrypoint": ["nvidia-smi"],
            "Cmd": [query, nvidia_smi.FORMAT],
            "Tty": True,
            "User": "0",
            "HostConfig": {"AutoRemove": True, "NetworkMode": "none"},
        }
        engine = self._engine
        request = host_config.adapt_to_engine(host_config.with_gpus(request, -1), engine)
        self._probe = name = engine.call("POST /containers/create", request)["Id"]
        attach = f"POST /containers/{name}/attach?stream=1&stdout=1&stderr=1"
        try:
            self._refuse_if_closed()
            with engine.stream(attach, nvidia_smi.TIMEOUT_S) as response:
                engine.call(f"POST /containers/{name}/start")
                answer = response.read().decode(errors="replace")
        except (ConnectionError, HTTPException) as error:
            raise ProviderError(
                "the connection to the Docker engine broke while `nvidia-smi` was checking the "
                f"GPUs: {error}"
            ) from error
        finally:
            self._remove_container_and_wait(name)
            self._probe = ""
        # Raise if `close` has removed the container meanwhile, because `answer` may be incomplete.
        self._refuse_if_closed()
        return answer

    def _refuse_if_closed(self) -> None:
        """Raise ProviderError if the Docker provider has been shut down."""
        if self._is_closed:
            raise ProviderError("the provider is closed")

    def _remove_container_and_wait(self, name: str) -> None:
        """Remove the container and wait until it is gone.  If the engine is already removing it,
        the request alone returns too early.
        """
        until = monotonic() + ANSWERS_S
        with suppress(ProviderError):
            with suppress(EngineRefused):
                self._engine.call(f"DELETE /containers/{name}?force=1&v=1", seconds=ANSWER_S)
            while self._engine.inspect(name) is not None and monotonic() < until:
                sleep(0.02)


def _gpu_uuids_of(listed: Json) -> list[str]:
    """Return the UUIDs of the GPUs that a container occupies, given its item in Docker's list."""
    runs = listed["State"] not in containers.ENDED | containers.NOT_STARTED
    return gpu_uuids_in_labels(listed["Labels"], runs=runs)


class DockerGpus(GpuQueue):
    """Queues nodes for the GPUs of one container engine, and assigns the GPUs to their
    containers."""

    def __init__(self, leases: ContainerLeases, run_name: str) -> None:
        self.site, self._leases = EngineGpuHost(leases.engine), leases
        super().__init__(
            leases.kind,
            leases.ownership.owner,
            run_name,
            capacities=lambda _identity, _spec: [(self.site, None)],
            home=lambda _site, identity: leases.ownership.name(identity),
            notices=leases.notices,
        )

    def reserve_gpus_or_defer(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec, request: Json
    ) -> CreateDeferred | None:
        """Reserve the node's GPUs, or return a `CreateDeferred` while it must wait for them or its
        image.

        The image is pulled first, so that no GPU is idle during the pull.
        """
        _refuse_gpus_option(request)
        wait = None
        try:
            wait = self._leases.start_or_poll_image_pull(request["Image"])
        finally:
            if wait or self.site.image != request["Image"]:
                self._notices().waits(identity, wait)
        if wait:
            return CreateDeferred(timedelta(seconds=1))
        self.site.image = request["Image"]
        return self.reserve_or_defer(identity, spec)

    def room_for(self, spec: LogicalNodeSpec, request: Json) -> Room:
        """Return whether the task's GPUs are free, without pulling an image."""
        _refuse_gpus_option(request)
        if not (self.site.image or self.site.is_local()):
            if self._leases.engine.image(request["Image"]) is None:
                # The capacity is unknown until the image is pulled, because this engine's GPUs can
                # be listed only by running `nvidia-smi` in a container.
                return Room.UNKNOWN
            self.site.image = request["Image"]
        return self.free_capacity([(self.site, None)], spec)

    @contextmanager
    def assign_gpus(
        self,
        identity: AttemptIdentity,
        spec: LogicalNodeSpec,
        request: Json,
        undo: Callable[[], object],
    ) -> Iterator[Json]:
        """Add the node's GPUs to Docker's create `request`, and yield the result.  The caller must
        create and start the container inside the `with` block.

        If another run turns out to have taken the same GPUs meanwhile, call `undo`, which must
        remove the container, and raise Throttled.
        """
        if needs_gpu(spec):
            _refuse_gpus_option(request)
            self.site.image = request["Image"]
        with self.claim_for_creation(identity, spec) as uuids:
            if not uuids:
                yield request
                return
            key, title = self._grants.claim_key(identity), self._grants.claim_title(identity)
            labels = {LABEL: ",".join(uuids), KEY: key, TITLE: title}
            yield host_config.with_gpus(request | {"Labels": request["Labels"] | labels}, uuids)
            # Now that the container exists, check whether another one holds the same GPUs.  If two
            # runs take a GPU at the same time, at least one of them notices here.
            try:
                if not self.site.find_gpu_conflicts(self._leases.ownership.name(identity), uuids)[
                    1
                ]:
                    return
                undo()
            except ProviderError as error:
                raise ProviderError(str(error), Disposition.AMBIGUOUS) from error
            raise Throttled(
                "another run has taken the GPUs chosen for this node; retrying",
                retry_after=0,
            )

    def claim_container_gpus(self, context: BootstrapContext, container: Json) -> BootstrapContext:
        """Claim the container's GPUs, and return `context` with the environment variables that name
        them.

        The GPUs are numbered from 0, because the container sees no others.
        """
        if not (uuids := gpu_uuids_in_labels(container["Config"]["Labels"], runs=True)):
            return context
        self.site.image = self.site.image or container["Image"]
        self.record_grant(context.identity, self.site, uuids)
        self.confirm_claim(context.identity)
        numbers = {VISIBLE: ",".join(map(str, range(len(uuids))))}
        return with_gpu_variables(context, gpu_environment(uuids) | numbers)

    def release(self, identity: AttemptIdentity) -> None:
        """Release the node's GPUs, even if they were reserved before the reconciler restarted."""
        super().release(identity)
        with self._grants.lock:
            if (key := self._grants.claim_key(identity)) not in self._grants.by_key:
                self.site.forget(key)

    def findings(self, group: RunNodeGroupSpec) -> Iterator[Finding]:
        """Yield the `doctor` findings about the group's GPUs, without starting a container."""
        if not needs_gpu(group):
            return
        if self.site.is_local():
            yield from gpu_findings(group, [self.site])
        else:
            text = "not checked: only a container can list the devices of this engine"
            advice = "`nvidia-smi` must work in a container that is run with `--gpus all`"
            yield Finding(f"gpu of {group.group_id}", "warning", text, advice)


def _refuse_gpus_option(request: Json) -> None:
    """Raise ProviderError if Docker's create `request` already asks for GPUs through the option
    `gpus`.

    Call this only for nodes that set the similarly named option `gpu`.  The two cannot be combined.
    """
    if any("Capabilities" in device for device in request["HostConfig"].get("DeviceRequests", ())):
        cause = "`gpu` gives each node devices of its own, and `gpus` gives all nodes the same"
        raise ProviderError(cause, needs_user=True, advice="remove one of them")
