"""Manages a provider's connections (links) to its machines, and the thread that runs them."""

import asyncio
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from typing import Any

from cluster_reconciler.executors.machines import Address, SshAddress
from cluster_reconciler.executors.outages import HostLogin
from cluster_reconciler.executors.provider import Notices, ProviderError
from cluster_reconciler.executors.providers.common.abandoned import AbandonedDirectoryNames
from cluster_reconciler.executors.providers.common.background import provider_warnings
from cluster_reconciler.executors.providers.remote.agent.early_warnings import EarlyWarnings
from cluster_reconciler.executors.providers.remote.agent.link import Link, LinkSettings
from cluster_reconciler.executors.providers.remote.agent.upload import SharedCodeUploads
from cluster_reconciler.executors.providers.remote.clock import monotonic, new_event_loop, wait_with
from cluster_reconciler.executors.providers.remote.pacing import CLOSED
from cluster_reconciler.executors.providers.remote.transport.channel import ReachPhase
from cluster_reconciler.executors.providers.remote.transport.login_backoff import (
    LoginBackoff,
    LoginNeeded,
)
from cluster_reconciler.executors.support.background import BackgroundRunner
from cluster_reconciler.executors.support.causes import CauseTracker
from cluster_reconciler.messages import AttemptIdentity, Disposition

UnreadSink = Callable[[AttemptIdentity, str, int, str], None]
"""A callback that gets an output line's attempt, stream, number and text.  It must not block."""

CLOSE_S = 1.2
BOOT_S = 5.0
"""The seconds for which a new machine may be unreachable before a progress line is printed."""
RETRY_S = 1.0
ALIVE_S = 10.0
"""The seconds between the signs of life that the event loop gives to the watchdog."""


class _LastingThreadPool(ThreadPoolExecutor):
    """A thread pool that still takes work after the program's main thread has ended.

    Python shuts all pools down at that point, but a cluster may yet have to reach its machines.
    """

    def submit[T](self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:  # noqa: ANN401
        if threading.main_thread().is_alive():
            return super().submit(fn, *args, **kwargs)
        result: Future[T] = Future()
        result.set_running_or_notify_cancel()

        def run() -> None:
            try:
                result.set_result(fn(*args, **kwargs))
            except BaseException as error:  # noqa: BLE001 - the caller gets it from the future
                result.set_exception(error)

        threading.Thread(target=run, name="links", daemon=True).start()
        return result


class LinkPool:
    """Owns a provider's connections to machines, and the thread that runs their event loop.

    Any thread may call `run`, `call_soon`, `close`, `login_of` and `has_link_to`.  The other
    methods must run on the event loop thread.
    """

    def __init__(self, settings: LinkSettings, kind: str) -> None:
        self.notices: Notices = EarlyWarnings()
        self.background = BackgroundRunner(
            provider_warnings(kind, lambda: self.notices), wait=wait_with
        )
        """The runner of all the provider's background work.  Any thread may use it."""
        self.unread: UnreadSink | None = None
        """A callback that saves log lines which would otherwise be lost.  It is used when a node of
        an earlier reconciler is removed before its log was read.
        """
        self.broke: Callable[[], None] = lambda: None
        """A callback that runs on the event loop thread when a connection breaks or its machine is
        shutting down.
        """
        self.warns = True
        """Whether to show a warning for each broken connection.  False if the provider shows one
        combined warning itself.
        """
        self.shared_code: SharedCodeUploads | None = None
        """The code cache on the machines' shared disk, or None if they share no disk."""
        self.settings = settings
        self._links: dict[Address | Link, Link] = {}
        """The connections by address.  One that has moved is its own key, so that it is not shared:
        its present address may still be listed for another machine.
        """
        self._users: Counter[Link] = Counter()
        self._warned: dict[Link, CauseTracker] = {}
        self._relayed_prompts = LoginBackoff()
        self._awaited: dict[Link, ReachPhase] = {}
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._is_closed = False

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the connections' event loop thread, and return its result.  The first
        call starts that thread.
        """
        with self._lock:
            if self._is_closed:
                work.close()
                raise ProviderError(CLOSED)
            try:
                self._loop = self._loop or self._start_event_loop()
            except RuntimeError:
                work.close()
                raise
            result = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            return result.result()
        except CancelledError:
            raise ProviderError(CLOSED, Disposition.AMBIGUOUS) from None

    def _start_event_loop(self) -> asyncio.AbstractEventLoop:
        """Return a new event loop on its own thread.  Raises RuntimeError if it gets no thread."""
        loop = new_event_loop()
        # The loop runs DNS lookups in these threads.  Allow many threads, so that a few slow
        # lookups do not block the others.
        loop.set_default_executor(_LastingThreadPool(64, "links"))
        thread = threading.Thread(
            target=self._run_event_loop, args=[loop], name="links", daemon=True
        )
        try:
            thread.start()
        except RuntimeError:
            loop.close()
            raise
        self._thread = thread
        return loop

    def repeat(self, name: str, step: Callable[[], Awaitable[float | None]]) -> asyncio.Task[None]:
        """Start a task that runs `step` again and again, with a warning while it raises.

        `step` returns the seconds until its next round, or None to end the task.
        """

        async def run_rounds() -> None:
            try:
                while True:
                    try:
                        pause_s = await step()
                    except Exception as error:  # noqa: BLE001 - the next round may work
                        self.background.report(name, error, "it is tried again")
                        pause_s = RETRY_S
                    else:
                        self.background.report(name, None)
                    if pause_s is None:
                        return
                    await asyncio.sleep(pause_s)
            finally:
                self.background.report(name, None)

        return asyncio.create_task(run_rounds())

    def call_soon(self, call: Callable[[], None]) -> None:
        """Schedule a call on the connections' event loop thread, without waiting.  The call is
        dropped if that thread is not running.
        """
        with self._lock:
            if self._loop is not None and not self._is_closed:
                self._loop.call_soon_threadsafe(call)

    def close(self) -> None:
        """Close all connections, and stop their event loop thread."""
        with self._lock:
            was_closed, self._is_closed = self._is_closed, True
        self.background.close()
        if self._loop and self._thread and not was_closed:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join(CLOSE_S)

    def login_of(self, host: str) -> HostLogin:
        """Return the details for connecting to `host`: its Python command, SSH config and state
        directory.
        """
        settings = self.settings
        return HostLogin(host, settings.python, settings.ssh_config, settings.state_dir)

    def has_link_to(self, login: HostLogin) -> bool:
        """Return whether the provider already has a connection equivalent to `login`, even one that
        is currently down.  The host, SSH config and state directory must all be the same.
        """
        our_login = self.login_of(login.host)
        links = self._links.copy().values()
        is_alike = (our_login.ssh_config, our_login.state_dir) == (
            login.ssh_config,
            login.state_dir,
        )
        return is_alike and any(link.name == login.host for link in links)

    def acquire(self, address: Address) -> Link:
        """Return the shared connection to the machine at `address`, opening it if needed.

        Call `release` when the connection is no longer needed.
        """
        if address not in self._links:
            link = Link(address, self.settings, self._handle_link_change, self._relayed_prompts)
            self._links[address] = link
            # An SSH host outlasts its nodes.  Save the names of the node folders that still have to
            # be deleted there, so that a later reconciler can delete them.
            if self.settings.shares_hosts:
                link.abandoned = AbandonedDirectoryNames(self.login_of(link.name))
        self._users[self._links[address]] += 1
        return self._links[address]

    async def move(self, link: Link, address: SshAddress) -> bool:
        """Make a broken connection dial `address` from now on, and return whether it does.

        Nothing changes if the connection has recovered, is closed or shared, or has that address.
        """
        if self._users[link] != 1 or link.up.is_set() or address == link.address:
            return False
        self._links[link] = self._links.pop(self._key_of(link))
        link.move_to(address)
        return True

    def _key_of(self, link: Link) -> Address | Link:
        return link if link in self._links else link.address

    def change_settings(self, settings: LinkSettings) -> None:
        """Apply new settings, such as timeouts, to all current and future connections to
        machines.
        """
        self.settings = settings
        for link in self._links.values():
            link.settings = settings

    def connected_links(self) -> list[Link]:
        """Return the machine connections that are currently up."""
        return [link for link in self._links.values() if link.up.is_set()]

    async def reconnect_now(self, link: Link | None = None) -> None:
        """Retry the broken connection `link` now, without waiting for its backoff or its current
        try.  With no argument, end the backoff of all broken connections.
        """
        if link:
            link.restart_connecting()
            return
        for target in self._links.values():
            target.skip_backoff()

    def schedule_directory_removal(self, link: Link, name: str, tags: Mapping[str, str]) -> None:
        """Arrange for the node directory `name` to be deleted when its machine is reachable again.

        For an SSH host, this is also noted in a local file, so that a later reconciler can do it if
        this one has exited by then.
        """
        if isinstance(link.abandoned, AbandonedDirectoryNames):
            link.abandoned.store(name, tags, link.machine.get("root", ""))
        link.remove_when_reachable(name)

    async def release(self, link: Link) -> None:
        """Release a shared connection to a machine, and close it if nobody else is using it."""
        self._users[link] -= 1
        if not self._users[link]:
            del self._users[link], self._links[self._key_of(link)]
            if self._warned.pop(link, None):
                self.notices.warn(f"link {id(link)}", None)
            self._awaited.pop(link, None)
            await link.close()

    async def send_notices_to(self, notices: Notices) -> None:
        """Send warnings and progress to `notices` from now on, and repeat the current warnings."""
        if isinstance(self.notices, EarlyWarnings):
            self.notices.hand_over(notices)
        self.notices = notices
        self._warned.clear()
        for link in self._links.values():
            self._report_link_change(link)

    def _handle_link_change(self, link: Link) -> None:
        """Report the change, and keep a fault in that from ending the link's reconnection."""
        with self.background.guarded("the report of a broken or restored connection"):
            self._report_link_change(link)

    def _report_link_change(self, link: Link) -> None:
        """Notify the user and the provider that a connection has failed or recovered.

        Failed reconnects change the warning only if their cause differs, and not for details.
        """
        is_booting = not (self.settings.shares_hosts or link.machine or link in self._warned)
        # Do not warn if the machine is shutting down.  The provider's next poll of its machines
        # will report why the machine has ended.
        if link.is_ending:
            self.broke()
        elif link.fault is None:
            if isinstance(link.abandoned, AbandonedDirectoryNames):
                link.abandoned.reload(link.machine)
            # A machine that keeps dropping its connections is not back until one has lasted.
            is_back = not link.short_connections.flapping_since
            if is_back and self._warned.pop(link, None) is not None and self.warns:
                self.notices.warn(f"link {id(link)}", None)
                self.notices.progress(f"{link.name} answers again")
        elif is_booting and not isinstance(link.fault, LoginNeeded):
            is_late = monotonic() >= link.down_since + BOOT_S
            if is_late and self.warns and self._awaited.get(link) != link.fault.phase:
                self._awaited[link] = link.fault.phase
                self.notices.progress(f"no login yet to {link.failure_message()}")
        else:
            if link not in self._warned:
                self.broke()
                self._warned[link] = CauseTracker()
            if self._warned[link].is_news(str(link.fault), monotonic()) and self.warns:
                self.notices.warn(f"link {id(link)}", link.failure_message())

    def _run_event_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        """Run the asyncio loop for all connections to machines, and close them when it stops."""
        deadline = self.background.timed("the thread that talks to its machines")

        def show_life() -> None:
            deadline.renew()
            loop.call_later(ALIVE_S, show_life)

        # Closing the runner cancels all remaining tasks.
        with deadline, asyncio.Runner(loop_factory=lambda: loop) as runner:
            show_life()
            loop.run_forever()
            runner.run(self._close_links())

    async def _close_links(self) -> None:
        """Close the connections to all of the provider's machines concurrently."""
        await asyncio.gather(*(link.close() for link in self._links.values()))
