"""One node on a machine: starts it or attaches to it, follows it through outages, and ends it.

A node never runs twice.  While its machine is silent, it is given up only when its keeper, which
hears nothing either, has certainly stopped it.
"""

import asyncio
import uuid
from collections.abc import Mapping
from contextlib import suppress
from datetime import timedelta
from time import monotonic

from msgspec import Struct

from cluster_reconciler.executors.durations import format_duration
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.node.protocol import Hello, Spec
from cluster_reconciler.executors.provider import BootstrapContext, ProviderError, Wait
from cluster_reconciler.executors.providers.common.keeper_reports import (
    KeeperReports,
    end_in,
    why_gone,
)
from cluster_reconciler.executors.providers.common.ownership import OWNER
from cluster_reconciler.executors.providers.common.reporter import ANOTHER_BOOT, End
from cluster_reconciler.executors.providers.remote.archive import Archives
from cluster_reconciler.executors.providers.remote.link import Link, Message, Unreachable, happens
from cluster_reconciler.executors.providers.remote.links import Links
from cluster_reconciler.messages import AttemptIdentity, Disposition
from cluster_reconciler.messages.boot import KILL_TIME

RECONNECT_S = 3.0
"""How long a stop waits for a connection that is just being made."""


class Session(KeeperReports):
    """One start of a node."""

    def __init__(
        self, context: BootstrapContext, host: str, spec: Spec, digest: str, copy: str
    ) -> None:
        super().__init__(context, host)
        self.spec, self.digest, self.copy = spec, digest, copy
        self.key = uuid.uuid4().hex
        """Stands in the node's folder, so a start whose answer was lost is not made again."""


class Earlier(Struct, frozen=True):
    """What an earlier process may have told a node's keeper, in seconds."""

    stop_time: float
    orphan_after: float


class Node:
    """Belongs to the links' thread.  Methods raise ProviderError."""

    def __init__(
        self,
        links: Links,
        link: Link,
        identity: AttemptIdentity,
        *,
        name: str,
        tags: Mapping[str, str],
        slots: int | None,
        archives: Archives,
        earlier: Earlier | None,
    ) -> None:
        """Without `earlier` this process has made its machine, so nothing runs there yet."""
        self.link, self.name = link, name
        self.session: Session | None = None
        self._links, self._identity, self._tags, self._slots = links, identity, tags, slots
        self._archives, self._may_run = archives, earlier is not None
        self._stop_time = earlier.stop_time if earlier else 0.0
        self._orphan_after = max(link.settings.orphan_after, earlier.orphan_after if earlier else 0)
        self._following: asyncio.Task[None] | None = None
        self._starting = asyncio.Lock()
        self._detached = asyncio.Event()
        self._refusal: str | None = None
        self._takes_over = earlier is not None
        """Whether what its folder holds is from an earlier process, and is still to be reported."""

    async def start(self, session: Session) -> None:
        """Returns at once.  All that follows is reported."""
        if self.session is not None and self._may_run and self.session.end is None:
            raise ProviderError(f"the command of {self._identity} still runs: cancel it first")
        self._takes_over &= self.session is None
        self.session, self._refusal = session, None
        self._stop_time = max(self._stop_time, session.spec["stop_time"])
        self.link.listeners[self.name] = self._take
        self._following = asyncio.create_task(self._follow(session))

    async def end(self, *, remove: bool) -> None:
        """End its processes, and with `remove` its place too."""
        if self.session is not None:
            self.session.asked_to_end = True
        async with self._starting:
            if self._following is not None:
                self._following.cancel()
        self.waits(None)
        await happens(self.link.up, self.link.down_since + RECONNECT_S - monotonic())
        try:
            what = "remove" if remove else "stop"
            done = await self.link.ask(what, name=self.name, stop_time=self._stop_time)
            if "left" in done:
                logger.warning("{}: {}; remove it by hand", self.link.name, done["left"])
        except Unreachable as error:
            if self._may_run and (seconds := self._stopped_at() - monotonic()) > 0:
                self.waits(Wait(f"an answer of {self.link.name}", seconds, unreachable=True))
                raise Unreachable(
                    f"{error}; the node stops by itself within {_time(seconds)}"
                ) from None
            if remove:
                self.link.abandon(self.name)
        self._may_run = False

    async def forget(self) -> None:
        """Its machine is gone."""
        self.link.listeners.pop(self.name, None)
        self.waits(None)
        await self._links.give_back(self.link)

    async def machine_has_stopped(self) -> None:
        """A listing says so.  It counts if the machine does not answer either."""
        if self.session is not None and not self.link.up.is_set():
            self._may_run = False
            self.session.fail("its machine has stopped")

    def waits(self, wait: Wait | None) -> None:
        """Show this in its status."""
        self._links.notices.waits(self._identity, wait)

    def _stopped_at(self) -> float:
        """When its keeper has stopped it, if the machine stays silent.  First the agent, and then
        the keeper has to notice the silence."""
        orphaned_at = self.link.down_since + 2 * self.link.silence + self._orphan_after
        return orphaned_at + self._stop_time + KILL_TIME.total_seconds()

    def _take(self, report: Message) -> None:
        if report["t"] == "closed":
            self._detached.set()
        elif report["t"] in {"refused", "error"}:
            # It may come from a late request on an old connection.  The next attach shows it.
            self._refusal = report.get("reason") or report["error"]
        elif self.session is not None:
            self._orphan_after = self.link.settings.orphan_after
            self.session.take(report)

    async def _follow(self, session: Session) -> None:
        try:
            while session.end is None:
                await self._await_machine()
                with suppress(Unreachable):
                    self._detached.clear()
                    if not await self._attach(session):
                        await self._begin(session)
                    self.waits(None)
                    if session.end is None:
                        await self._detached.wait()
                        await asyncio.sleep(0.05)
        except Exception as error:  # noqa: BLE001 - a node that nobody follows must not stay ready
            session.fail(str(error) if isinstance(error, ProviderError) else repr(error))
        self.waits(None)

    async def _await_machine(self) -> None:
        while not self.link.up.is_set():
            await happens(self.link.up, await self.show_silence())

    async def show_silence(self) -> float:
        """Show it as unreachable, and return the seconds left.  Raises when it is given up."""
        link = self.link
        until = self._stopped_at() if self._may_run else link.down_since + link.silence
        if (seconds := until - monotonic()) <= 0:
            silent = f"{link.name} has not answered for {_time(monotonic() - link.down_since)}"
            raise ProviderError(f"{silent}: {link.fault or 'no login'}", Disposition.ATTEMPT_ENDING)
        self.waits(Wait(f"an answer of {link.name}", seconds, unreachable=True))
        return seconds

    async def _attach(self, session: Session) -> bool:
        """False: it has not been started.  If it has ended, the session fails."""
        link = self.link
        found = await link.ask(
            "attach", name=self.name, hello=self._hello(session),
            orphan_after=link.settings.orphan_after, digest=session.digest,
        )  # fmt: skip
        start = found["start"]
        if found["runs"]:
            self._may_run = True
            if not found["fits"]:
                session.fail(ANOTHER_BOOT)
            return True
        end = end_in(found["state"])
        is_ours = session.was_heard or start.get("key") == session.key
        # A command that was only stopped, as for lack of a reconciler, may use its machine again.
        has_exited = self._takes_over and end is not None and end.exit_code is not None
        if not is_ours and not has_exited:
            if start:  # A keeper that was killed has left its processes.
                await link.ask("stop", name=self.name)
            return False
        has_booted = start.get("boot", link.machine["boot"]) != link.machine["boot"]
        end = end or End(self._refusal or why_gone(has_booted=has_booted))
        session.fail(end.reason, end.exit_code)
        return True

    async def _begin(self, session: Session) -> None:
        link, spec = self.link, session.spec
        # Again, because a place without a keeper is free while the connection is broken.
        slot = (await link.ask("claim", name=self.name, tags=self._tags, slots=self._slots))["slot"]
        if slot is None:
            raise ProviderError("another run has taken its place")
        if session.copy:
            self.waits(Wait(f"the packing of {session.copy}"))
            archive = await self._archives.of(session.copy)
            await archive.unpack(link, self.name, lambda what: self.waits(Wait(what)))
        own = {"CLUSTER_RECONCILER_SLOT": str(slot), "CLUSTER_RECONCILER_ADDRESS": link.peer_host}
        spec = {**spec, "env": own | spec["env"], "orphan_after": link.settings.orphan_after}
        start = {
            "key": session.key, "digest": session.digest, "boot": link.machine["boot"],
            "stop_time": spec["stop_time"],
        }  # fmt: skip
        async with self._starting:
            self._may_run = True
            await link.ask(
                "start", name=self.name, spec=spec, start=start, hello=self._hello(session)
            )

    def _hello(self, session: Session) -> Hello:
        """One epoch is enough, because the run's lock allows one process at a time."""
        return {
            "t": "hello", "owner": self._tags[OWNER], "epoch": 1, "position": session.position,
            "silence": self.link.silence,
        }  # fmt: skip


def _time(seconds: float) -> str:
    return format_duration(timedelta(seconds=max(1, round(seconds))))
