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
from cluster_reconciler.executors.node.gpus.ledger import LABEL, VISIBLE, uuids_of
from cluster_reconciler.executors.node.gpus.records import Claim, Survey
from cluster_reconciler.executors.provider import BootstrapContext, ProviderError
from cluster_reconciler.executors.providers.docker import containers
from cluster_reconciler.executors.providers.docker.engine import host_config
from cluster_reconciler.executors.providers.docker.engine.api import Engine, EngineRefused, Json
from cluster_reconciler.executors.providers.docker.engine.connection import ANSWER_S
from cluster_reconciler.executors.providers.docker.leases import Leases
from cluster_reconciler.executors.providers.gpus.choice import needs_gpu, new_holder, variables
from cluster_reconciler.executors.providers.gpus.queue import GpuQueue, gpu_findings, with_variables
from cluster_reconciler.executors.providers.gpus.sites import ThisMachine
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


class EngineSite(ThisMachine):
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
            self._remove(probe)
        if self._probing.acquire(timeout=ANSWERS_S):  # A probe may be starting right now.
            self._probing.release()

    def is_here(self) -> bool:
        """Return whether `nvidia-smi` on this machine shows the container engine's GPUs.  Host
        names are compared, because even a local socket may be forwarded to another machine.
        """
        if not (self._socket and shutil.which("nvidia-smi")):
            return False
        name = self._engine.call("GET /info", seconds=ANSWER_S).get("Name")
        return bool(name == socket.gethostname())

    def survey(self) -> Survey:
        """Return the engine's GPUs and the nodes that hold them, according to both the local claim
        files and the containers' labels.
        """
        survey = self._ledger.survey(None if self.is_here() else self._ask)
        holders = {uuid: container for container in self._holders() for uuid in _uuids(container)}
        for device in survey["devices"]:
            if container := holders.get(device["uuid"]):
                key, title = (container["Labels"].get(label, "") for label in (KEY, TITLE))
                if not (device["holder"] and device["holder"]["key"] == key):
                    device["holder"] = new_holder(key, title, "stays")
        return survey

    def take(self, claim: Claim, uuids: Sequence[str]) -> bool:
        """Try to reserve the GPUs `uuids` for the container that `claim` describes, and return
        whether that succeeded.  When two containers compete for a GPU, the older one gets it.
        """
        existing, rivals = self.rivals(claim["home"], uuids)
        if any(existing is None or rival["Created"] < existing["Created"] for rival in rivals):
            return False
        return super().take(
            {**claim, "engine": self._socket, "is_made": existing is not None}, uuids
        )

    def lend(self, claim: Claim, uuids: Sequence[str]) -> None:
        """Record that the node holding these GPUs cannot start until the rest of its group gets
        GPUs.

        Despite the method's name, no other node can borrow them: a container's GPUs are recorded in
        its labels, which cannot be changed.
        """
        self.take({**claim, "is_blocked": True}, uuids)

    def forget(self, key: str) -> None:
        """Delete the GPU claims of a removed container.  Otherwise its GPUs would count as taken
        whenever the engine cannot confirm that it is gone.
        """
        with suppress(OSError):
            self._ledger.forget(key)

    def rivals(self, name: str, uuids: Sequence[str]) -> tuple[Json | None, list[Json]]:
        """Return a pair: the container `name` (None unless it holds GPUs), and the other containers
        that hold any of the GPUs in `uuids`.
        """
        holders = self._holders()
        named = next((holder for holder in holders if f"/{name}" in holder["Names"]), None)
        return named, [
            holder for holder in holders if holder is not named and {*uuids} & {*_uuids(holder)}
        ]

    def _holders(self) -> list[Json]:
        listed = self._engine.containers([LABEL], ANSWER_S)
        return [
            container
            for container in listed
            if _uuids(container) and not containers.is_kept(container)
        ]

    def _ask(self, query: str) -> str:
        if query not in self._answers or monotonic() > self._answers[query][0]:
            try:
                with self._probing:
                    answer = self._run(query)
            except EngineRefused as refused:
                why = containers.why_refused(str(refused))
                raise ProviderError(f"nvidia-smi cannot be run: {why}", needs_user=True) from None
            self._answers[query] = monotonic() + ANSWERS_S, answer
        return self._answers[query][1]

    def _run(self, query: str) -> str:
        """Run `nvidia-smi` in a temporary container, and return its output.

        NVIDIA's runtime adds the program to any image that gets GPUs.
        """
        self._refuse_if_closed()
        if not self.image:
            raise ProviderError("no image is known yet in which nvidia-smi could run")
        request = {
            "Image": self.image,
            "Entrypoint": ["nvidia-smi"],
            "Cmd": [query, nvidia_smi.FORMAT],
            "Tty": True,
            "User": "0",
            "HostConfig": {"AutoRemove": True, "NetworkMode": "none"},
        }
        engine = self._engine
        request = host_config.for_engine(host_config.with_gpus(request, -1), engine)
        self._probe = name = engine.call("POST /containers/create", request)["Id"]
        attach = f"POST /containers/{name}/attach?stream=1&stdout=1&stderr=1"
        try:
            self._refuse_if_closed()
            with engine.stream(attach, nvidia_smi.ANSWER_S) as response:
                engine.call(f"POST /containers/{name}/start")
                answer = response.read().decode(errors="replace")
        except (ConnectionError, HTTPException) as error:
            raise ProviderError(f"the answer of nvidia-smi was cut off: {error}") from error
        finally:
            self._remove(name)
            self._probe = ""
        self._refuse_if_closed()  # That may have cut the answer short.
        return answer

    def _refuse_if_closed(self) -> None:
        if self._is_closed:
            raise ProviderError("the provider is closed")

    def _remove(self, name: str) -> None:
        """Remove the container and wait until it is gone.  If the engine is already removing it,
        the request alone returns too early.
        """
        until = monotonic() + ANSWERS_S
        with suppress(ProviderError):
            with suppress(EngineRefused):
                self._engine.call(f"DELETE /containers/{name}?force=1&v=1", seconds=ANSWER_S)
            while self._engine.inspect(name) is not None and monotonic() < until:
                sleep(0.02)


def _uuids(listed: Json) -> list[str]:
    runs = listed["State"] not in containers.ENDED | containers.NOT_STARTED
    return uuids_of(listed["Labels"], runs=runs)


class DockerGpus(GpuQueue):
    """Queues nodes for the GPUs of one container engine, and assigns the GPUs to their
    containers."""

    def __init__(self, leases: Leases, run_name: str) -> None:
        self.site, self._leases = EngineSite(leases.engine), leases
        super().__init__(
            leases.kind,
            leases.ownership.owner,
            run_name,
            capacities=lambda _identity, _spec: [(self.site, None)],
            home=lambda _site, identity: leases.ownership.name(identity),
            notices=leases.notices,
        )

    def prepare_for(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec, request: Json
    ) -> CreateDeferred | None:
        """Reserve the node's GPUs, or return a `CreateDeferred` while it must wait for them or its
        image.

        The image is pulled first, so that no GPU is idle during the pull.
        """
        _refuse_both(request)
        wait = None
        try:
            wait = self._leases.wait_for_image(request["Image"])
        finally:
            if wait or self.site.image != request["Image"]:
                self._notices().waits(identity, wait)
        if wait:
            return CreateDeferred(timedelta(seconds=1))
        self.site.image = request["Image"]
        return self.prepare(identity, spec)

    def room_for(self, spec: LogicalNodeSpec, request: Json) -> Room:
        """Return whether the task's GPUs are free, without pulling an image."""
        _refuse_both(request)
        if not (self.site.image or self.site.is_here()):
            if self._leases.engine.image(request["Image"]) is None:
                return Room.UNKNOWN  # Only a container can list the devices of this engine.
            self.site.image = request["Image"]
        return self.room_among([(self.site, None)], spec)

    @contextmanager
    def given_to(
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
            _refuse_both(request)
            self.site.image = request["Image"]
        with self.creating(identity, spec) as uuids:
            if not uuids:
                yield request
                return
            key, title = self._grants.key(identity), self._grants.title(identity)
            labels = {LABEL: ",".join(uuids), KEY: key, TITLE: title}
            yield host_config.with_gpus(request | {"Labels": request["Labels"] | labels}, uuids)
            try:  # Of two containers that start at once, at least one sees the other.
                if not self.site.rivals(self._leases.ownership.name(identity), uuids)[1]:
                    return
                undo()
            except ProviderError as error:
                raise ProviderError(str(error), Disposition.AMBIGUOUS) from error
            raise Throttled("another run has taken its GPUs at the same time", retry_after=0)

    def in_context(self, context: BootstrapContext, container: Json) -> BootstrapContext:
        """Claim the container's GPUs, and return `context` with the environment variables that name
        them.

        The GPUs are numbered from 0, because the container sees no others.
        """
        if not (uuids := uuids_of(container["Config"]["Labels"], runs=True)):
            return context
        self.site.image = self.site.image or container["Image"]
        self.note(context.identity, self.site, uuids)
        self.hold(context.identity)
        numbers = {VISIBLE: ",".join(map(str, range(len(uuids))))}
        return with_variables(context, variables(uuids) | numbers)

    def release(self, identity: AttemptIdentity) -> None:
        """Release the node's GPUs, even if they were reserved before the reconciler restarted."""
        super().release(identity)
        with self._grants.lock:
            if (key := self._grants.key(identity)) not in self._grants.by_key:
                self.site.forget(key)

    def findings(self, group: RunNodeGroupSpec) -> Iterator[Finding]:
        """Yield the `doctor` findings about the group's GPUs, without starting a container."""
        if not needs_gpu(group):
            return
        if self.site.is_here():
            yield from gpu_findings(group, [self.site])
        else:
            text = "not checked: only a container can list the devices of this engine"
            advice = "`nvidia-smi` must work in a container that is run with `--gpus all`"
            yield Finding(f"gpu of {group.group_id}", "warning", text, advice)


def _refuse_both(request: Json) -> None:
    """Raise ProviderError if Docker's create `request` already asks for GPUs through the option
    `gpus`.

    Call this only for nodes that set the similarly named option `gpu`.  The two cannot be combined.
    """
    if any("Capabilities" in device for device in request["HostConfig"].get("DeviceRequests", ())):
        cause = "gpu hands out devices, and gpus names them whoever uses them"
        raise ProviderError(cause, needs_user=True, advice="remove one of them")
