"""A small actor system that embeds a cluster, and decides by its own heartbeats who is a member.

Run `python examples/embedded_host.py`. It starts two workers and a job, grows to three workers,
restarts the host while the workers keep running, and cleans up. See docs/guides/embedding.md.
"""

import shlex
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pykka

from cluster_reconciler import (
    Cluster,
    ClusterActor,
    ClusterEvent,
    ClusterLike,
    ClusterShape,
    EventKind,
    Group,
    ProcessProvider,
)
from cluster_reconciler.messages import GetStatus, OrderNodes, UpdateDesired

SILENT_TICKS_MAX = 30
"""A member is lost after this many ticks without a heartbeat.  The host ticks once a second."""


@dataclass(frozen=True)
class Heartbeat:
    """Says that a worker is alive.  `attempt` tells it from earlier workers of the same name."""

    node: str
    attempt: int


@dataclass(frozen=True)
class Rescale:
    """Asks for this number of workers."""

    count: int


@dataclass(frozen=True)
class Tick:
    """Says that a second has passed.  The host reads no clock, so tests control its time."""


class Host(pykka.ThreadingActor):
    """Keeps the list of members, and leaves machines, retries and cleanup to the reconciler."""

    def __init__(
        self,
        start_cluster: Callable[..., ClusterLike],
        shape_for: Callable[[int], ClusterShape],
        *,
        drain: bool = True,
    ) -> None:
        """`shape_for` takes the number of workers.  With `drain`, the machines go with the host."""
        super().__init__()
        self.members: dict[tuple[str, int], int] = {}
        """The ticks since the last heartbeat, by node and attempt."""
        self.results: dict[str, str] = {}
        self._shape_for = shape_for
        self.cluster = start_cluster(shape_for(2), on_event=self.actor_ref, membership="host")
        self.reconciler = ClusterActor.start(self.cluster, drain=drain)

    def on_stop(self) -> None:
        """Stop the reconciler, which closes its cluster."""
        self.reconciler.stop()

    def on_receive(self, message: object) -> None:
        """Handle one of the host's own messages, or an event of the cluster."""
        match message:
            case Heartbeat(node, attempt):
                ready = OrderNodes("ready", (node,), attempt=attempt)
                if (node, attempt) in self.members or self.reconciler.ask(ready):
                    self.members[node, attempt] = 0
            case Tick():
                self._drop_silent_members()
            case Rescale(count):
                self.reconciler.tell(UpdateDesired(self._shape_for(count)))
            case ClusterEvent(
                kind=EventKind.FAILED | EventKind.DELETING | EventKind.RESTARTED,
                node=str(node),
                attempt=int(attempt),
            ):
                self.members.pop((node, attempt), None)
            case ClusterEvent(kind=EventKind.RESULT, node=str(node), result=str(result)):
                self.results[node] = result

    def _drop_silent_members(self) -> None:
        for node, attempt in list(self.members):
            self.members[node, attempt] += 1
            if self.members[node, attempt] >= SILENT_TICKS_MAX:
                del self.members[node, attempt]
                reason = "its heartbeats have stopped"
                self.reconciler.tell(OrderNodes("lost", (node,), attempt=attempt, reason=reason))


WORKER = """
import contextlib, os, socket, sys, time
beat = "{CLUSTER_RECONCILER_NODE} {CLUSTER_RECONCILER_ATTEMPT}".format_map(os.environ).encode()
sender = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
while True:
    with contextlib.suppress(OSError):  # The host may be restarting.
        sender.sendto(beat, sys.argv[1])
    time.sleep(0.2)
"""


def shape(workers: int, *, address: str, provider: str = "process") -> ClusterShape:
    """Return a shape with one job, and workers that send heartbeats to `address`."""
    worker = shlex.join([sys.executable, "-c", WORKER, address])
    return ClusterShape(
        groups=[
            Group("worker", count=workers, command=worker, provider=provider),
            Group("index", command="echo done", restart="on-failure", retries=1, provider=provider),
        ]
    )


def serve(host: pykka.ActorRef[Host], address: Path, until: Callable[[], bool]) -> None:
    """Pass heartbeats and ticks to the host until the condition holds."""
    address.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(str(address))
        listener.settimeout(0.2)
        ticked = time.monotonic()
        while not until():
            with suppress(TimeoutError):
                node, attempt = listener.recv(1024).decode().split()
                host.tell(Heartbeat(node, int(attempt)))
            if time.monotonic() >= ticked + 1:
                ticked = time.monotonic()
                host.tell(Tick())


def run_host(folder: Path, *, rescale: int | None = None, drain: bool = True) -> None:
    """Start a host, or continue the last one's run, and stop once all its work is done."""
    address = folder / "host.sock"
    start_cluster = partial(
        Cluster.start,
        providers=[ProcessProvider(unattended=120)],  # Workers outlive the host by two minutes.
        store=folder / "store.json",
        resume=True,
    )
    host = Host.start(start_cluster, partial(shape, address=str(address)), drain=drain)
    view = host.proxy()
    cluster, reconciler = view.cluster.get(), view.reconciler.get()

    def is_done() -> bool:
        return bool(view.results.get()) and reconciler.ask(GetStatus()).converged

    try:
        if rescale is not None:
            host.ask(Rescale(rescale))
        serve(host, address, is_done)
        members = ", ".join(f"{node}#{attempt}" for node, attempt in sorted(view.members.get()))
        print(f"members: {members}; results: {view.results.get()}")
    finally:
        pykka.ActorRegistry.stop_all()
    print(f"the host program has stopped; {len(cluster.possibly_left())} machines are left")


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        run_host(Path(temporary), rescale=3, drain=False)
        run_host(Path(temporary))
