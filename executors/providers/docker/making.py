"""Makes containers.  While its image is pulled, a lease exists only here, in memory."""

import threading
from collections.abc import Callable

from msgspec import Struct

from cluster_reconciler.executors.provider import Notices, ProviderError, Wait
from cluster_reconciler.executors.providers.common.ownership import Ownership
from cluster_reconciler.executors.providers.docker import containers, devices
from cluster_reconciler.executors.providers.docker.engine import Engine, Json, Refused
from cluster_reconciler.executors.providers.docker.pull import Pull
from cluster_reconciler.messages import AttemptIdentity, Disposition


class _Pending(Struct, frozen=True):
    """A lease that has no container yet."""

    request: Json
    pull: Pull | None = None


class Making:
    """Safe for threads.  No call waits for a pull."""

    def __init__(
        self, engine: Engine, ownership: Ownership, notices: Callable[[], Notices]
    ) -> None:
        self._engine, self._ownership, self._notices = engine, ownership, notices
        self._lock = threading.Lock()
        self._pulls: dict[str, Pull] = {}
        self._pending: dict[AttemptIdentity, _Pending] = {}

    def pending(self) -> dict[AttemptIdentity, Json]:
        """The requests that wait."""
        return {identity: one.request for identity, one in self._pending.copy().items()}

    def threads(self) -> list[threading.Thread]:
        """They end when the engine is closed."""
        with self._lock:
            return [pull.thread for pull in self._pulls.values()]

    def has_image(self, request: Json) -> bool:
        """Raises NoAnswer."""
        return self._engine.image(request["Image"]) is not None

    def pull(self, identity: AttemptIdentity, request: Json) -> None:
        """Begin to pull its image.  `go_on` makes the container."""
        image = request["Image"]
        with self._lock:
            if image not in self._pulls or not self._pulls[image].thread.is_alive():
                self._pulls[image] = Pull(self._engine, image, self._notices().progress)
            self._pending[identity] = _Pending(request, self._pulls[image])

    def go_on(self, identity: AttemptIdentity) -> bool:
        """Make the container if nothing is missing any more.  False: it still waits."""
        if (pending := self._pending.get(identity)) is None:
            return True
        if pull := pending.pull:
            if pull.thread.is_alive():
                what = f"the image {pending.request['Image']}: {pull.state}"
                self._notices().waits(identity, Wait(what))
                return False
            self._notices().waits(identity, None)
            if pull.fault:
                raise ProviderError(pull.fault, Disposition.ATTEMPT_ENDING)
        return self.make(identity, pending.request)

    def make(self, identity: AttemptIdentity, request: Json) -> bool:
        """Its image is there.  False: it waits for something else.  Raises ProviderError."""
        self._create(identity, request)
        self._pending.pop(identity, None)
        return True

    def _create(self, identity: AttemptIdentity, request: Json) -> None:
        name, engine = self._ownership.name(identity), self._engine
        try:
            request = containers.with_folder(devices.for_engine(request, engine), engine)
            engine.call(f"POST /containers/create?name={name}", request)
        except Refused as refused:
            # The name may be taken by an earlier request of ours, which may still be at work.
            if engine.inspect(name) is None:
                if refused.status == 409:
                    raise ProviderError(str(refused), Disposition.AMBIGUOUS) from refused
                raise

    def cancel(self, identity: AttemptIdentity) -> None:
        """Forget a lease that waits.  Its pull goes on."""
        if self._pending.pop(identity, None):
            self._notices().waits(identity, None)
