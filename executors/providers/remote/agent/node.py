"""One node on a machine: starts it or attaches to it, follows it through outages, and ends it."""

import asyncio
import math
import os
import threading
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from cluster_reconciler.executors.code import (
    fingerprint_in,
    frozen_tree_in,
    inputs_tree,
    saved_tree,
    tree_in,
)
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.named_inputs import excluded_from_copy
from cluster_reconciler.executors.node.directories import KEPT
from cluster_reconciler.executors.node.loop import FOREVER
from cluster_reconciler.executors.node.protocol import VERSION, Hello, Spec, State
from cluster_reconciler.executors.node.reasons import ANOTHER_BOOT, keeper_gone
from cluster_reconciler.executors.node.spoiled import RESTORED, deflated, inflated
from cluster_reconciler.executors.node.task_directories import TASK_PREFIX, machine_of
from cluster_reconciler.executors.node.trees.delivery import CODE, INPUTS
from cluster_reconciler.executors.outages import Silence
from cluster_reconciler.executors.provider import (
    BootstrapContext,
    MachineSpoiled,
    ProviderError,
    Wait,
)
from cluster_reconciler.executors.providers.common.base_folder import Base
from cluster_reconciler.executors.providers.common.node_spec import is_job
from cluster_reconciler.executors.providers.common.ownership import OWNER
from cluster_reconciler.executors.providers.common.reporter import (
    KeeperReports,
    UnaskedEnd,
    build_wait,
    end_in,
    life_end,
)
from cluster_reconciler.executors.providers.common.restoring import (
    guard_of,
    restoring_tree,
    warn_of_restore,
)
from cluster_reconciler.executors.providers.digest import digest_of
from cluster_reconciler.executors.providers.gpus.queue import GpusLost
from cluster_reconciler.executors.providers.remote.agent.gpus import NodeGpus
from cluster_reconciler.executors.providers.remote.agent.link import (
    AgentFailed,
    Link,
    Message,
    Unreachable,
    happens,
)
from cluster_reconciler.executors.providers.remote.agent.links import Links, UnreadSink
from cluster_reconciler.executors.providers.remote.agent.outage_timeout import (
    RECONNECT_S,
    OutageTimeout,
    no_answer,
    rounded,
)
from cluster_reconciler.executors.providers.remote.agent.upload import Cargo, Uploader
from cluster_reconciler.executors.providers.remote.agent.withheld_keys import WithheldKeys
from cluster_reconciler.executors.providers.remote.clock import monotonic
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootstrapSessionSpec,
    Disposition,
    EndCause,
    Lifecycle,
    LifeEnd,
    LifeSpec,
    NotFetched,
    WaitKind,
)

UNREAD_S = 15.0
"""The most seconds to spend downloading a node's remaining log lines before the node is removed."""
BACKLOG_SHOWN_S = 1.0
"""The seconds between progress updates while the rest of a log is downloaded."""
KEEPER_ENDS_S = 0.05
"""The seconds to wait for a finished command's supervisor (its keeper) to exit by itself.  If it
does, no stop request has to be sent.
"""
LATER_RELEASE = "a later release has started it; use that release"
FOR_GANG = Wait("its gang: the others must get ready", kind=WaitKind.GANG)
FOR_SETUP = Wait("its setup", starts_alone=True)
STARTS_MAX = 3
"""How many times to try to start a command through its supervisor (keeper) before giving up."""


def directory_of(machine_directory: str, machine: AttemptIdentity, user: AttemptIdentity) -> str:
    """Return a node's directory on its remote machine.  `user` identifies the node.

    A node with a machine of its own (`user == machine`) gets `machine_directory`.  Tasks that take
    turns on a machine each get a subdirectory.
    """
    return (
        machine_directory if user == machine else f"{machine_directory}/{TASK_PREFIX}{user.attempt}"
    )


def _setup_wait(state: Message, spec: Spec) -> Wait | None:
    """Return the wait of a node whose keeper builds, or runs the setup by itself."""
    if wait := build_wait(state):
        return replace(wait, starts_alone="setup" in spec)
    return FOR_SETUP if state.get("sets_up") and "awaits_gang" not in state else None


class Session(KeeperReports):
    """Tracks one execution of a command on a remote machine, and keeps the command from starting
    twice.
    """

    def __init__(
        self,
        context: BootstrapContext,
        host: str,
        asked: BootstrapSessionSpec,
        spec: Spec,
        copy: str,
    ) -> None:
        super().__init__(context, host, asked.life.number if asked.life else None)
        self.asked = asked
        self.spec = spec
        self.digest = digest_of(asked.boot)
        self.copy = copy
        self.starts = 0
        self.key = uuid.uuid4().hex
        """A unique id of this start request.  The machine stores it, so that the command is not
        started again if the reply is lost.
        """
        self.refusal: str | None = None
        """The latest reason that the command's supervisor (its keeper) gave for not starting the
        command, if any.
        """
        self.is_clean = False
        """Whether the command's supervisor (its keeper) has finished, and has confirmed that none
        of the command's processes is left.
        """
        self.setup_wait: Wait | None = None
        """The node's wait while it builds its environment or runs the `setup` from `add_setup`."""
        self.awaits_gang: bool | None = None
        """Whether the node is waiting for the other nodes of its gang, so that all start together.
        None until the node itself is ready to start.
        """
        self._backlog: int | None = None
        """How many characters of a finished command's remaining log have been downloaded, for the
        progress message.  None until the command is known to have ended.
        """
        self._show_at = 0.0

    def add_setup(self) -> None:
        """Add the group's `setup` command to the start request.  It runs before the main command,
        unless it has already succeeded in the node's folder.
        """
        job = self.asked.boot.lifecycle
        if job and job.setup_line:
            digest = digest_of(Lifecycle(setup=job.setup_key))
            seconds = job.time_to_set_up
            self.spec["setup"] = {
                "command": job.setup_line,
                "digest": digest,
                "seconds": seconds.total_seconds(),
            }

    def take_state(self, state: State) -> None:
        """Update the session from a state report sent by the command's supervisor process."""
        super().take_state(state)
        self.awaits_gang = state.get("awaits_gang")
        self.is_clean = state["stage"] == "ended" and bool(state.get("clean"))

    def wait_for_log(self, report: Message) -> Wait | None:
        """Return a progress message for the download of a finished command's log, or None if none
        is due.

        Call this with each `report` from the machine.  Progress also restarts the node's startup
        timeout, so that a long log cannot make the node fail.
        """
        if report["t"] == "backlog":
            self._backlog = self._backlog or 0
        if self._backlog is None or report["t"] != "output" or self.end or self.asked_to_end:
            return None
        self._backlog += len(report["text"]) + 1
        if (now := monotonic()) < self._show_at:
            return None
        self._show_at = now + BACKLOG_SHOWN_S
        if not self.has_joined:
            self.copying()
        what = f"the rest of its log after its command's end: {self._backlog / 1e6:.1f} MB so far"
        return Wait(what, kind=WaitKind.LOG)

    def is_due(self, answer: Message) -> bool:
        """Return whether the node's command still has to be started.  `answer` is the machine's
        reply to a request to attach to that command.

        If the reply shows that the command has already ended, report its result to the reconciler.
        """
        verdict = answer["verdict"]
        if verdict == "start" and self.starts >= STARTS_MAX:
            raise AgentFailed(self.refusal or keeper_gone(has_booted=False))
        if not isinstance(verdict, str):
            self.end_life(life_end(verdict))
        return verdict == "start" and self.end is None

    def is_new(self, answer: Message, boot: str, *, takes_over: bool) -> bool:
        """Return whether a service's command still has to be started.  If it has already ended,
        report the node as failed.

        `answer` is what the machine says about the command, and `boot` is the machine's boot id.
        Pass `takes_over` if an earlier reconciler may have started the command.

        For jobs and other nodes that keep their directory between restarts, use `is_due`.
        """
        start = answer["start"]
        if answer["runs"]:
            if not answer["fits"]:
                self.fail(ANOTHER_BOOT)
            return False
        end = end_in(answer["state"])
        is_ours = self.was_heard or start.get("key") == self.key
        # A command that was only stopped, as for lack of a reconciler, may use its machine again.
        has_exited = takes_over and end is not None and end.exit_code is not None
        if not is_ours and not has_exited:
            return True
        end = end or UnaskedEnd(
            self.refusal or keeper_gone(has_booted=start.get("boot", boot) != boot)
        )
        self.fail(end.reason, end.exit_code)
        return False


def unbegun_end(session: Session | None, life: int, fault: str) -> LifeEnd:
    """Build the result for a command that was stopped before it began.  `life` is the command's
    sequence number.

    If the command had already failed to start, the result is that failure, so that it counts
    against `retries`.

    A non-empty `fault` says why the machine could not record the stop.  The result then asks for
    the machine's destruction, because the command might still start.
    """
    end = session.life_end if session else None
    if end is None or end.life != life:
        end = LifeEnd(life, EndCause.STOPPED, fault)
    return replace(end, is_last=bool(fault))


class RemoteNode:
    """Starts, monitors and stops one node's commands on a remote machine.

    Use it only on the connections' event loop thread.  Methods raise ProviderError.
    """

    def __init__(
        self,
        links: Links,
        link: Link,
        identity: AttemptIdentity,
        name: str,
        tags: Mapping[str, str],
        withheld: WithheldKeys,
        *,
        is_inherited: bool,
    ) -> None:
        """Create the node.  `is_inherited` means that an earlier reconciler may have started it."""
        self.link, self.name, self.identity, self.is_forgotten = link, name, identity, False
        self.is_leaving = threading.Event()
        """An event that is set when the node is removed, to cancel its large file transfers."""
        self.session: Session | None = None
        self.code = ""
        """The fingerprint of the code in the node's folder."""
        self.user = identity
        """The node that uses this machine now.  With `reuse`, it changes from task to task."""
        self.timeout = OutageTimeout(link, self.waits)
        self.gpus: NodeGpus | None = None
        """The node's GPUs, or None if its provider does not assign GPUs."""
        self.slots: Callable[[], int | None] = lambda: None
        """A callback that returns the most nodes that the host may run, or None for no limit."""
        self.note_unfit: Callable[[], bool] = bool
        """A callback for when this machine proves unable to run the node.  It returns whether
        another machine is worth trying.
        """
        self.began: float | None = None
        """The monotonic time at which the node's directory was created, or None if unknown."""
        self.stops_at = math.inf
        """The monotonic time at which to stop the command, ahead of its machine's time limit."""
        self.on_attach: list[Callable[[], None]] = []
        """The callbacks to run each time the machine is reached, before a command is started."""
        self.heard: dict[str, int] = {}
        """The number of the last log line received from the node, for each output stream."""
        self.copied: Base | None = None
        """The latest local copy of the node's checkpoints.  Only the copying thread sets it."""
        self.is_removed = False
        """Whether the machine has confirmed that the node's directory is gone."""
        self._planned: float | None = math.inf
        """The value of `stops_at` that the machine has last confirmed, or None if unknown."""
        self._planning: asyncio.Task[None] | None = None
        self.excuse: Callable[[], Wait | None] = lambda: None
        """A callback that explains why the machine is silent, for example because its Slurm job is
        suspended.  The node can time out as lost only while this returns None.
        """
        self._silence_warning: str | None = None
        self.result_waits = 0.0
        """The seconds for which a rented machine stays on after its job has finished, so that a
        reconciler can fetch the result.

        The value is 0 if powering off would lose the machine's disk.  See `timer.hold_result`.
        """
        self._amended: Lifecycle | None = None
        self._unsent_amendment: Lifecycle | None = None
        self._amending: asyncio.Task[None] | None = None
        self._is_unused = not is_inherited
        """Whether no command or setup has ever started in the node's folder."""
        self._links, self._tags, self._withheld = links, tags, withheld
        self._is_shared = link.settings.shares_hosts
        self._is_inherited = self._may_run = is_inherited
        self._following: asyncio.Task[None] | None = None
        self._starting, self._detached = asyncio.Lock(), asyncio.Event()
        self._fence, self._has_lived, self._has_stopped = 0, False, False
        self._fetched: Sequence[str] = ()
        self._takes_over = is_inherited
        """Whether we may have to collect logs or an exit code that a past reconciler missed."""

    def turn_to(self, user: AttemptIdentity) -> None:
        """Point this object at `user`, the next task to run on its reusable machine, and clear the
        state of the previous task.

        Between tasks, pass the machine's own identity as `user`.
        """
        if user == self.user:
            return
        if self._following is not None:
            self._following.cancel()
        self.link.listeners.pop(self.name, None)
        self.user, self.name = user, directory_of(machine_of(self.name), self.identity, user)
        self.session, self.copied, self.heard, self._planned = None, None, {}, math.inf
        self._fence, self._has_lived, self._fetched = 0, False, ()
        self._amended = self._unsent_amendment = None
        # Mark the folder as used, so that a refused start costs a try and cannot repeat for ever.
        self._is_unused, self._takes_over = False, self._is_inherited

    def refuse_if_silent(self) -> None:
        """Raise ProviderError if the task has not started yet and its machine has been unreachable
        for more than `lost_after` seconds.  The error makes the reconciler try another machine.
        """
        link = self.link
        is_late = monotonic() > link.down_since + link.settings.lost_after
        if is_late and not (link.up.is_set() or self._may_run):
            raise ProviderError(no_answer(link), Disposition.ATTEMPT_ENDING)

    async def enter(self) -> None:
        """Create a directory on the reusable machine for the task now assigned to it.  Safe to
        repeat.
        """
        await self.link.ask("enter", name=self.name)

    async def leave(self) -> list[str]:
        """Free this machine for its next task: stop the current task and delete that task's
        directory.

        Return the names of some files that were deleted without having been fetched, so that the
        caller can warn the user.  Raises MachineSpoiled if the machine cannot be reused.
        """
        if monotonic() >= self.stops_at:
            raise MachineSpoiled("its wall time is near")
        try:
            done = await self._remove(self.name)
        except ProviderError as error:
            raise MachineSpoiled(str(error)) from error
        if done is None or "left" in done:
            raise MachineSpoiled(done["left"] if done else no_answer(self.link))
        self._note_kept(done)
        if done.get("has_notice"):
            raise MachineSpoiled("its cloud is taking it back")
        self._is_inherited, self.is_leaving = False, threading.Event()
        self.turn_to(self.identity)
        return list(done.get("lost", ()))

    def stop_at(self, at: float) -> None:
        """Schedule the command to be stopped at this monotonic time.  The machine is informed in
        the background.
        """
        self.stops_at = at
        if at != self._planned and (self._planning is None or self._planning.done()):
            self._planning = asyncio.create_task(self._plan_stop())

    async def _plan_stop(self) -> None:
        with suppress(ProviderError):  # The next attach or listing repeats it.
            while (at := self.stops_at) != self._planned:
                seconds = None if at == math.inf else at - monotonic()
                answer = await self.link.ask("stop_in", name=self.name, seconds=seconds)
                if not answer["is_planned"]:  # It has no folder yet.
                    return
                self._planned = at

    def amend(self, lifecycle: Lifecycle) -> None:
        """Tell the machine that the user has changed the job's `outputs` or `fetch_timeout`
        setting.

        The message is sent in the background, once the machine is reachable.
        """
        self._amended = lifecycle
        self._pass_on(lifecycle)

    def settings_have_changed(self) -> None:
        """Send a running job the provider's new settings for how long it may continue without a
        reconciler.
        """
        session = self.session
        if session is not None and is_job(session.asked.boot):
            self.timeout.allow_for(session.asked, session.spec)
            self._detached.set()
            lifecycle = self._amended or session.asked.boot.lifecycle
            if lifecycle and lifecycle.outputs:
                self._pass_on(lifecycle)

    def _outputs_wait(self, lifecycle: Lifecycle) -> float:
        """Return for how many seconds a machine should stay up after its job ends, so that the
        reconciler can fetch the outputs.  There is no limit for a job that may finish without a
        reconciler.
        """
        finishes = self.timeout.finishes(lifecycle)
        return FOREVER if finishes else lifecycle.fetch_timeout.total_seconds()

    def _pass_on(self, lifecycle: Lifecycle) -> None:
        self._unsent_amendment = lifecycle
        if self._amending is None or self._amending.done():
            self._amending = asyncio.create_task(self._send_amendments())

    async def _send_amendments(self) -> None:
        while not self.is_forgotten and (lifecycle := self._unsent_amendment) is not None:
            seconds = self._outputs_wait(lifecycle)
            self._unsent_amendment = None
            try:
                await self.link.ask(
                    "amend", name=self.name, outputs=lifecycle.outputs, fetch_timeout=seconds
                )
            except Unreachable:
                self._unsent_amendment = self._unsent_amendment or lifecycle
                await asyncio.sleep(RECONNECT_S / 10)
            except ProviderError as error:
                logger.warning(
                    "{}: {}; without a reconciler, its machine keeps to the `outputs` and "
                    "`fetch_timeout` of its command's start",
                    self.identity.node,
                    error,
                )

    async def start(self, session: Session) -> None:
        """Start and monitor the command that `session` describes, in a background task.  The task
        reports progress to the reconciler through `session`.
        """
        if session.life is not None:
            await self._stop_following()  # The machine's record decides whether the life starts.
        elif self.session is not None and self._may_run and self.session.end is None:
            raise ProviderError(f"the command of {self.identity} still runs: cancel it first")
        self._takes_over &= self.session is None
        self.session, self._fetched = session, ()
        self.timeout.allow_for(session.asked, session.spec)
        self.link.listeners[self.name] = self._take
        self._following = asyncio.create_task(self._follow(session))

    async def cancel(self) -> None:
        """Stop the node's processes."""
        await self._end("stop")

    async def stop_command(self, life: int) -> LifeEnd | None:
        """Stop the command, and return how it ended, if that is known.

        `life` is the sequence number of the command's start.  A delayed start request with that
        number is refused afterwards.
        """
        self._fence = max(self._fence, life)
        if (end := await self._clean_exit()) is not None:
            # The recorded end prevents another start of this life, and no process is left.
            await self._stop_following()
            self._may_run = False
            return end
        try:
            done = await self._end("stop", fence=self._fence)
        except AgentFailed:  # As when its folder cannot be made.
            if not await self._has_never_started():
                raise
            self._may_run, done = False, None
        if done is None:
            return None
        end = done["end"] and life_end(done["end"])
        self._has_lived |= end is not None
        if done["fault"] and not (end and end.life >= life):
            return unbegun_end(self.session, life, done["fault"])
        return end

    def end_before_start(self, life: int) -> LifeEnd | None:
        """Return an end that costs no try if the machine was lost before anything was started on
        it, as during the upload.  `life` is the sequence number of the command's start.
        """
        session = self.session
        if session is None or session.end is None or session.life != life or session.starts:
            return None
        if self._has_lived or not self._is_unused or self.link.up.is_set():
            return None
        return LifeEnd(life, EndCause.START, session.end.reason, is_unfit=True, is_last=True)

    async def _clean_exit(self) -> LifeEnd | None:
        """Return how the node's command ended, provided that it exited by itself and left no
        process behind.  Otherwise return None: the caller must then ask the machine to stop the
        node.
        """
        session = self.session
        if session is None or (end := session.life_end) is None:
            return None
        has_exited = end.cause is EndCause.EXIT and end.life == self._fence
        is_gone = has_exited and await happens(self._detached, KEEPER_ENDS_S)
        return end if is_gone and session.is_clean else None

    async def _has_never_started(self) -> bool:
        if self._has_lived or (self._may_run and self._is_shared):
            return False
        if not self._may_run:
            return self._is_unused
        with suppress(AgentFailed):
            return not (await self.link.ask("outcome", name=self.name, outputs=()))["exists"]
        return False

    async def claim(self) -> int | None:
        """Reserve one of the host's slots for the node by creating the node's directory.  Return
        the slot's number, or None if the host is full.
        """
        claim = {"name": machine_of(self.name), "tags": self._tags, "slots": self.slots()}
        slot: int | None = (await self.link.ask("claim", **claim))["slot"]
        return slot

    async def remove(self) -> list[str]:
        """Stop the node's processes and remove its directory.  Return the names of some unfetched
        files that were deleted, for a warning.
        """
        name = machine_of(self.name)
        done = await self._remove(name)
        if done is None:
            self._links.abandon(self.link, name, self._tags)
            return []
        self.is_removed = "left" not in done
        # On a shared disk, the removal is tried again from the login host.
        if not (self.is_removed or self.link.settings.shares_disk):
            logger.warning("{}: {}; remove it by hand", self.link.name, done["left"])
        self._note_kept(done)
        return list(done.get("lost", ()))

    def _note_kept(self, removed: Message) -> None:
        if "kept" in removed:
            self.link.kept[removed["kept"]] = dict(self._tags)
        self.link.warn_of_kept(removed)

    async def _remove(self, name: str) -> Message | None:
        self.is_leaving.set()
        is_heard = self.session is not None and (self.session.was_heard or self.session.position)
        unread = self._links.unread
        if unread is not None and self._takes_over and not is_heard:
            with suppress(ProviderError):  # The removal matters more.
                await self._read_unread(unread)
        return await self._end("remove", name=name, fetched=self._fetched)

    async def _read_unread(self, unread: UnreadSink) -> None:
        key = uuid.uuid4().hex

        def take(report: Message) -> None:
            if report.get("key") == key:
                self._takes_over = False  # A second try of the removal must not repeat the lines.
                for number, line in enumerate(report["text"].split("\n"), report["number"]):
                    unread(self.user, report["stream"], number, line)

        await self._end("stop")  # Its keeper leaves the output when it ends.
        self.link.listeners[self.name] = take
        await self.link.ask_within(UNREAD_S, "unread", name=self.name, key=key)

    async def _end(self, request: str, **fields: object) -> Message | None:
        """Ask the machine to stop or remove the node, as `request` says, and return the answer.

        If the machine does not answer, raise Unreachable, or return None if the node has certainly
        stopped.
        """
        await self._stop_following()
        self.waits(None)
        await self._await_connection()
        fields |= {"stop_time": self.timeout.stop_time, "is_shared": self._is_shared}
        done = None
        try:
            done = await self.link.ask(request, **{"name": self.name} | fields)
        except Unreachable as error:
            if self._may_run and (seconds := self.timeout.stopped_at() - monotonic()) > 0:
                self.waits(Wait(f"an answer of {self.link.name}", seconds, unreachable=True))
                if seconds == math.inf:
                    raise Unreachable(f"{error}; its job may still run") from None
                reason = f"{error}; the node stops by itself within {rounded(seconds)}"
                raise Unreachable(reason) from None
        self._may_run = False
        return done

    async def _stop_following(self) -> None:
        if self.session is not None:
            self.session.asked_to_end = True
        async with self._starting:
            if self._following is not None:
                self._following.cancel()

    async def _await_connection(self) -> None:
        if not self._has_stopped:
            await happens(self.link.up, self.link.down_since + RECONNECT_S - monotonic())

    async def reach_outputs(self) -> NotFetched | None:
        """Check that the node's outputs can be downloaded.  Return None if so, or the reason if
        they are permanently out of reach.

        Raises Unreachable if the machine does not answer but may come back.
        """
        link = self.link
        await self._await_connection()
        if link.up.is_set():
            return None
        if self._has_stopped:
            name = link.name if link.is_relayed else f"its machine {link.name}"
            return NotFetched(f"{name} has stopped")
        if not self._is_shared or monotonic() < self.timeout.stopped_at():
            raise Unreachable(f"the outputs cannot be fetched now: {link.trouble()}")
        root = link.machine.get("root", f"{link.settings.state_dir or 'STATE_DIR'}/host-*")
        return NotFetched(
            f"{no_answer(link)}; look there in {root}/{self.name}/work, "
            f"or later in {root}/{KEPT}/{machine_of(self.name)}"
        )

    async def note_fetched(self, paths: Sequence[str]) -> None:
        """Notify the machine that these outputs have been downloaded.  Errors are ignored, because
        the paths are sent again when the node is removed.
        """
        self._fetched = paths
        with suppress(ProviderError):
            await self.link.ask_within(RECONNECT_S, "fetched", name=self.name, paths=paths)

    async def forget(self) -> None:
        """Stop monitoring the node, and release its share of the connection to its machine.  The
        node is not told to stop, so this also works when the machine is gone.
        """
        self.is_leaving.set()
        self.is_forgotten = True
        self.link.listeners.pop(self.name, None)
        self.waits(None)
        await self._links.give_back(self.link)

    async def machine_has_stopped(self, reason: str = "its machine has stopped") -> None:
        """Report the node as failed because the provider says that its machine has stopped.  Do
        nothing if the machine is still connected.
        """
        if not self.link.up.is_set():
            self._may_run, self._has_stopped = False, True
            if self.session is not None:
                self.session.fail(reason)

    async def host_is_gone(self) -> None:
        """Treat the unreachable host as gone for good, and stop waiting to reconnect.  The node may
        still be running there.
        """
        self.timeout.give_up()

    async def show_silence(self) -> float:
        """Show in the node's status that its machine is unreachable.  Return the seconds until the
        next call is due.

        If a job may still be running on a machine of its own, also warn the user.  Raises
        ProviderError when it is time to give up on the machine.
        """
        is_silent = self._may_run and self.link.fault is not None  # Else it is the first login.
        needs_warning = is_silent and self.timeout.outlasts_period and not self._is_shared
        # A login also fails if a short job has just ended, which the next listing will show.
        warns_in = self.link.down_since + self.link.silence - monotonic()
        if needs_warning and warns_in <= 0:
            node = self.user.node
            self._warn_of_silence(
                f"{node} may still run on {self.link.name}, which does not answer; unless its "
                f"machine is listed as ended or its time_limit passes, only `restart {node}` "
                "starts it elsewhere"
            )
        excuse = self.excuse()
        session = self.session
        seconds = self.timeout.show_silence(excuse, may_run=self._may_run)
        if needs_warning and warns_in > 0:
            seconds = min(seconds, warns_in)
        is_awaited = self.timeout.outlasts_period or (excuse and self.link.settings.finishes_jobs)
        if is_awaited and self._may_run and session is not None and not session.has_joined:
            # Its command may have begun.  `join_timeout` would have it stopped and run again.
            session.copying()
            return min(seconds, RECONNECT_S)
        return seconds

    def _warn_of_silence(self, text: str | None) -> None:
        if text != self._silence_warning:
            self._silence_warning = text
            self._links.notices.warn(f"silence of {machine_of(self.name)}", text)

    def silence(self) -> Silence | None:
        """Return which machine is unreachable and for how long, or None if the node is not waiting
        for its machine.  Thread-safe.
        """
        link = self.link
        now = monotonic()
        is_needed = self._may_run or self._has_lived  # A node that has run may have outputs.
        if link.up.is_set() or link.fault is None or not is_needed:
            return None
        is_given_up = now >= self.timeout.stopped_at()
        finishes = self.timeout.outlasts_period
        return None if is_given_up else Silence(link.name, now - link.down_since, finishes)

    def waits(self, wait: Wait | None) -> None:
        """Show in the node's status what the node is waiting for.  None clears that."""
        self._links.notices.waits(self.identity, wait)
        if wait is None:
            self._warn_of_silence(None)

    def _take(self, report: Message) -> None:
        if report["t"] == "closed":
            self._detached.set()
        elif self.session is None or report["key"] != self.session.key:
            return
        elif report["t"] in {"refused", "error"}:
            # It may come from a late request on an old connection.  The next attach shows it.
            self.session.refusal = report.get("reason") or report["error"]
        else:
            self._has_lived |= self.session.life is not None and report["t"] == "state"
            self.timeout.keeper_has_answered()
            had_ended = self.session.end is not None
            self.session.take(report)
            spec = self.session.spec
            shows_setup = "setup" in spec or "builds_for" in report or self.session.setup_wait
            if report["t"] == "state" and shows_setup:
                self.session.setup_wait = _setup_wait(report, spec)
            if report["t"] == "state" and "awaits_gang" in report:
                self.waits(FOR_GANG if report["awaits_gang"] else None)
            elif report["t"] == "state" and shows_setup:
                self.waits(self.session.setup_wait)
            if wait := self.session.wait_for_log(report):
                self.waits(wait)
            elif self.session.end is not None and not had_ended:
                self.waits(None)
            if report["t"] == "output":
                self.heard[report["stream"]] = report["number"] + report["text"].count("\n")

    async def _follow(self, session: Session) -> None:
        """Start the command if needed, and receive its reports until it ends, reattaching after
        each broken connection.
        """
        try:
            while session.end is None:
                await self.timeout.await_machine(self.show_silence)
                self._detached.clear()
                try:
                    await self._attach_or_begin(session)
                except Unreachable:
                    continue
                except ProviderError as error:
                    is_refused = isinstance(error, AgentFailed) and self._is_unused
                    is_unfit = is_refused and self.note_unfit()
                    if session.life is None or isinstance(error, GpusLost):
                        raise
                    end = LifeEnd(session.life, EndCause.START, str(error), is_unfit=is_unfit)
                    session.end_life(end)
                # The first report may have come together with the answer to `attach`.
                self.waits(session.setup_wait)
                if session.end is None:
                    await self._detached.wait()
                    await asyncio.sleep(0.05)
        except Exception as error:  # noqa: BLE001 - a node that nobody follows must not stay ready
            session.fail(str(error) if isinstance(error, ProviderError) else repr(error))
        self.waits(None)

    async def _attach_or_begin(self, session: Session) -> None:
        link = self.link
        answer = await link.ask(
            "attach",
            name=self.name,
            hello=self._hello(session),
            key=session.key,
            orphan_after=link.settings.orphan_after,
            digest=session.digest,
            protocol=VERSION,
            life=session.spec.get("life"),
            fence=self._fence,
            hold=self.timeout.hold_of(session.asked),
        )
        self.code = fingerprint_in(answer["code"])
        self.began = monotonic() - answer["age"] if self.began is None else self.began
        self._planned = math.inf if answer["stop_in"] is None else None
        for call in self.on_attach:
            call()
        if self.gpus is not None:
            session.spec["env"].update(self.gpus.adopt(answer["gpus"]))
        self._may_run |= answer["runs"]
        self._is_unused = not (self._has_lived or answer["has_lived"] or answer["runs"])
        if answer["runs"] and answer["start"].get("protocol", 1) > VERSION:
            session.fail(LATER_RELEASE)
        elif self._must_begin(session, answer):
            if answer["start"]:  # A keeper that was killed has left its processes.
                await link.ask("stop", name=self.name)
            await self._begin(session, answer)
        lifecycle = session.asked.boot.lifecycle
        if self._amended is not None:  # The session may predate the amendment.
            self._pass_on(self._amended)
        elif self._is_inherited and answer["runs"] and lifecycle and lifecycle.outputs:
            self._pass_on(lifecycle)  # The earlier reconciler may not have sent an amendment.

    def _must_begin(self, session: Session, answer: Message) -> bool:
        """Return whether the node's command must be started, given the machine's `answer` to an
        `attach` request.  If the command has already ended, report its result to the reconciler.
        """
        if session.life is None:
            return session.is_new(answer, self.link.machine["boot"], takes_over=self._takes_over)
        if self._has_lived and not answer["has_lived"] and not answer["runs"]:
            # It would run a second time, or without its setup.
            session.fail("its folder was removed")
            return False
        if answer["verdict"] == "wait":
            self._may_run = True
            self._detached.set()
        return session.is_due(answer)

    async def _begin(self, session: Session, answer: Message) -> None:
        # Claim again, because a slot without a keeper is free while the connection is broken.
        slot = answer["slot"]
        if slot is None:
            slot = await self.claim()
        if slot is None:
            session.fail("another run has taken its place")
            return
        if self.gpus is not None:
            session.spec["env"].update(await self.gpus.for_start())
        await self._bring_files(session, answer)
        await self._plan_stop()
        machine_env = {"CLUSTER_RECONCILER_SLOT": str(slot), **self.link.variables()}
        request = self._start_request(session, machine_env | session.spec["env"])
        async with self._starting:
            self._may_run = True
            session.starts += 1
            await self.link.ask("start", **request, hello=self._hello(session))
            self._is_unused = False

    async def store_start(self, session: Session, program: str) -> None:
        """Put the node's files and start instructions on the shared disk, so that its queued batch
        job can start without a reconciler.

        The user's `env` variables are not saved there.  `node/agent/stored_start.py` reads the
        instructions.
        """
        answer = await self.link.ask("prepare_start", name=self.name, tags=self._tags)
        if answer["has_begun"]:
            return
        self.code = fingerprint_in(answer["code"])
        if "workdir" not in session.spec:  # The machine checks a workdir when it starts.
            await self._bring_files(session, answer, is_queued=True)
        session.add_setup()
        session.spec["give_back"] = {"seconds": 0.0, "gang": []}
        env = {
            name: text
            for name, text in session.spec["env"].items()
            if name not in session.context.env
        }
        request = self._start_request(session, {"CLUSTER_RECONCILER_SLOT": "0", **env})
        request["spec"]["secrets"] = []
        await self.link.ask("store_start", name=self.name, program=program, request=request)

    def _start_request(self, session: Session, env: dict[str, str]) -> Message:
        link, life = self.link, session.asked.life
        spec: Spec = {**session.spec, "env": env, "orphan_after": link.settings.orphan_after}
        spec["hold"] = self.timeout.hold_of(session.asked)
        spec["may_expire"] = not self._is_shared
        lifecycle = session.asked.boot.lifecycle
        if lifecycle and "fetch_timeout" in spec:
            spec["fetch_timeout"] = self._outputs_wait(lifecycle)
        start = {
            "key": session.key,
            "digest": session.digest,
            "boot": link.machine["boot"],
            "stop_time": spec["stop_time"],
            "protocol": VERSION,
        }
        return {
            "name": self.name,
            "spec": spec,
            "start": start,
            "is_setup": life is not None and life.is_setup,
            "outputs": lifecycle.outputs if lifecycle else (),
            "result_waits": self.result_waits,
        }

    async def _bring_files(
        self, session: Session, answer: Message, *, is_queued: bool = False
    ) -> None:
        """Upload the node's code and input files, unless the machine's `answer` shows that it
        already has them.

        Nothing is uploaded for a node that runs in an existing `workdir`.  `is_queued` means that
        the node is a batch job that has not started yet.
        """
        if workdir := session.spec.get("workdir"):  # Nothing is written there.
            in_place = session.spec["in_place"]
            await self.link.ask("use_workdir", name=self.name, workdir=workdir, in_place=in_place)
            return
        life, lifecycle = session.asked.life, session.asked.boot.lifecycle
        left_out = (
            (*lifecycle.outputs, lifecycle.outputs_to) if lifecycle else session.asked.left_out
        )
        saved = life.code if life else ""
        title = os.path.basename(session.copy) or CODE

        def show(wait: Wait, has_moved: bool) -> None:
            self.waits(wait)
            if has_moved:
                session.copying()

        def code(is_changing: bool, stop: threading.Event) -> Cargo:
            read = frozen_tree_in if is_changing else tree_in
            if saved:
                name = fingerprint_in(saved)
                tree = saved_tree(saved)
            else:
                excluded = (*left_out, *excluded_from_copy(session.asked.boot))
                name, tree = read(session.copy, excluded, stop=stop)
            # Files that are put back must come after the code, which may have the same paths.
            may_defer = is_queued and not (life and life.resumes)
            return Cargo(CODE, title, name, self._withheld.without(tree, session.copy), may_defer)

        def inputs(of: LifeSpec, _is_changing: bool, stop: threading.Event) -> Cargo:
            tree = self._withheld.without_in_inputs(inputs_tree(of, stop=stop), of.named_inputs)
            return Cargo(INPUTS, INPUTS, "all", tree)

        def restored(of: LifeSpec, paths: list[str], _: bool, stop: threading.Event) -> Cargo:
            tree = restoring_tree(of, paths, stop)
            tree = self._withheld.without_in_inputs(tree, of.named_inputs)
            return Cargo(RESTORED, INPUTS, "all", tree)

        uploader = Uploader(self.link, self.name, self._tags, show, self._links.shared_code)
        is_copied_anew = session.copy and not (life and answer["code"])
        needs_code = (fingerprint_in(saved) != self.code) if saved else is_copied_anew
        if needs_code:
            self.waits(Wait(f"the packing of {session.copy}"))
            self.code = await uploader.bring(code)
        if life is not None and life.has_inputs and not answer["inputs"]:
            self.waits(Wait("the packing of its inputs"))
            await uploader.bring(partial(inputs, life))
        elif life is not None and not is_queued and (spoiled := await self._spoiled(session)):
            await uploader.bring(partial(restored, life, spoiled))
            warn_of_restore(session.asked, spoiled)

    async def _spoiled(self, session: Session) -> list[str]:
        """Return the paths of the sent files that an earlier try has changed or removed."""
        if (guard := guard_of(session.asked)) is None:
            return []
        answer = await self.link.ask("prepare_restore", name=self.name, guard=deflated(vars(guard)))
        return list(inflated(answer["paths"]))

    def _hello(self, session: Session) -> Hello:
        """Build the first message to send to the process that supervises the node's command.

        That process uses the `epoch` field to choose between competing reconcilers.  Here it is
        always 1, because a lock already limits each run to one reconciler.
        """
        return {
            "t": "hello",
            "owner": self._tags[OWNER],
            "epoch": 1,
            "position": session.position,
            "silence": self.link.silence,
        }
