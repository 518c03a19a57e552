"""Accesses node directories through a login host instead of their machines.

See `Traits.shared_disk`.  The agent on the login host only handles files.  With a shared disk, a
machine may also end by itself before its outputs are fetched; `node/keeper/presence.py` decides
when.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any
from urllib.parse import quote, unquote

from msgspec import Struct

from cluster_reconciler.executors.machines import Address, Machine
from cluster_reconciler.executors.node.agent.caches import cache_name_from_tags
from cluster_reconciler.executors.node.keeper.wall_time import BEAT_S
from cluster_reconciler.executors.node.protocol import CommandEndReport
from cluster_reconciler.executors.node.task_directories import machine_folder_of_task
from cluster_reconciler.executors.provider import (
    BootstrapContext,
    LeaseState,
    ListedLease,
    ProviderError,
    Stream,
)
from cluster_reconciler.executors.providers.common.ownership import DIGEST
from cluster_reconciler.executors.providers.remote.agent.download import OutputsDownload
from cluster_reconciler.executors.providers.remote.agent.link import (
    AgentFailed,
    Link,
    Message,
    Unreachable,
    await_event,
)
from cluster_reconciler.executors.providers.remote.agent.links import LinkPool
from cluster_reconciler.executors.providers.remote.agent.node import (
    RemoteNode,
    remote_node_directory,
)
from cluster_reconciler.executors.providers.remote.agent.upload import SharedCodeUploads
from cluster_reconciler.executors.providers.remote.clock import monotonic
from cluster_reconciler.executors.providers.remote.machines.listing import MachineLister
from cluster_reconciler.executors.providers.remote.machines.records import LeaseRecord, LeaseRecords
from cluster_reconciler.executors.providers.remote.transport.channel import Fault, ReachPhase
from cluster_reconciler.executors.redaction.login_prompts import quotes_prompt
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.messages import (
    AttemptIdentity,
    FetchAnswer,
    Fetched,
    NotFetched,
    RunId,
)
from cluster_reconciler.messages.addresses import group_of

LOGIN_S, ANSWER_S = 20.0, 90.0
"""The seconds to wait for a login and for an answer.  `ssh` normally times out sooner."""
KEPT_ANSWER_S = 3.0
LINK_IDLE_S = 30.0
"""The seconds after which an idle connection to the cluster's login host is closed, to reduce the
load on that shared host.
"""
IDLE_S = 3 * BEAT_S
"""A node's directory counts as unused after this many seconds without a heartbeat from the process
that supervises the node's command.
"""
POLL_S = 0.25
IDLE_RELEASE_S = 30.0
"""The seconds that an idle machine waits before it ends itself, so that a reconciler has time to
restart or reconnect.
"""
MARK_PAUSES_S = (0.1, 0.4, 1.0, 2.0, 5.0, 20.0, 60.0)
"""The pauses between tries to find a node's new directory from the login host.  NFS may hide a new
directory from other hosts for a minute.
"""


class SharedDiskLink:
    """A connection to a host through which the cluster's shared disk can be accessed.

    It opens on first use and closes when idle.  Call its methods only on the event loop that runs
    all connections to machines (see `LinkPool`).  They raise ProviderError on failure.
    """

    def __init__(self, links: LinkPool, address: Address) -> None:
        self._links, self._address = links, address
        self._link: Link | None = None
        self._users, self._is_used = 0, False
        self._keeping: asyncio.Task[None] | None = None
        self._root: str | None = None

    async def link(self) -> Link:
        """Return a connection to the host that has the shared disk.

        The connection closes when idle, so call this again for each use.
        """
        if self._link is None:
            self._link = self._links.acquire(self._address)
            self._keeping = asyncio.create_task(self._close_when_idle(self._link))
        link, self._is_used = self._link, True
        await await_event(link.tried, LOGIN_S)
        if not link.up.is_set():
            raise Unreachable(link.failure_message(), needs_user=link.lacks_python)
        return link

    async def ensure_nodes_folder(self) -> str | None:
        """Create the shared disk's folder for all node directories, and return its path.

        The path is as the login host sees it.  Return None if that host has no Python, and so
        cannot have stored a command for a queued job.  Raise Fault while the host is unreachable,
        because a machine that guesses the folder may start its command twice.
        """
        if self._root is None:
            try:
                async with self.hold_open() as link:
                    # Creating the folder can time out on a slow disk.  Go on anyway, because we
                    # still know the folder's path.
                    with suppress(AgentFailed):
                        await link.ask_agent_within(ANSWER_S, "make_root")
                    self._root = link.machine["root"]
            except Unreachable as error:
                if not error.error.needs_user:
                    raise Fault(ReachPhase.CONNECTION, str(error)) from error
        return self._root

    async def ask(self, what: str, **fields: object) -> Message:
        """Send a request to our helper process on the host with the shared disk, and return its
        answer.
        """
        async with self.hold_open() as link:
            try:
                async with asyncio.timeout(ANSWER_S):
                    return await link.ask(what, **fields)
            except TimeoutError:
                slow = f"{link.name}: the disk of state_dir has not answered for {ANSWER_S:g} s"
                raise ProviderError(slow) from None

    @asynccontextmanager
    async def hold_open(self) -> AsyncIterator[Link]:
        """Yield a connection to the host with the shared disk, and keep it open during the
        block.
        """
        link = await self.link()
        self._users += 1
        try:
            yield link
        finally:
            self._users -= 1

    async def _close_when_idle(self, link: Link) -> None:
        """Release the connection to the shared disk's host once it has been unused for a while."""
        while self._is_used or self._users:
            self._is_used = False
            await asyncio.sleep(LINK_IDLE_S)
        self._link = None
        await self._links.release(link)


class _CleanupProgress(Struct):
    """Tracks which logs and outputs have been read from a machine's directory on the shared disk,
    and whether the directory has been removed.
    """

    heard: dict[str, int] = {}
    """How far the node's stdout and stderr logs on the shared disk have been read, as line numbers,
    so that no line is shown twice.  `RemoteNode.heard` is used instead if the `RemoteNode` exists.
    """
    has_lines: bool = False
    reads_disk: bool = False
    """Whether the fetch of the outputs has switched from the machine to the shared disk."""
    fetched: Sequence[str] = ()
    is_clear: bool = False
    """Whether the machine's directory on the shared disk has already been removed."""


class SharedDisk:
    """Accesses nodes' directories on a disk that all machines of a cluster share, even after a
    node's machine is gone.  It reads results, logs and outputs, and deletes the directories.

    Any thread may call the ordinary methods, but calls for the same machine must not overlap.  The
    async methods must run on the event loop that handles all connections (see `LinkPool`).
    """

    def __init__(
        self, address: Address, records: LeaseRecords[Any], listing: MachineLister
    ) -> None:
        self._records, self._listing, self._runner = records, listing, records.runner
        self._links, self._nodes = records.runner.links, records.runner.nodes
        self._host = SharedDiskLink(self._links, address)
        self._code = self._links.shared_code = SharedCodeUploads(self._host.ask)
        self._remains: dict[AttemptIdentity, _CleanupProgress] = defaultdict(_CleanupProgress)
        self._surveyed: set[RunId] = set()
        self.is_unshared = False
        """Whether a machine has turned out not to see the login host's folders."""
        self._marking: dict[RemoteNode, asyncio.Task[None]] = {}

    def _directory_name(self, identity: AttemptIdentity, machine: str) -> str:
        """Return the name of the node's directory.  It includes the machine's id, because a later
        run may reuse the node's name while the directory exists.
        """
        machine_directory = f"{self._runner.ownership.name(identity)}.{quote(machine, safe='')}"
        return remote_node_directory(
            machine_directory, identity, self._runner.task_machines.tasks.get(identity, identity)
        )

    async def ask(self, what: str, record: LeaseRecord, machine: str, **fields: object) -> Message:
        """Send a request about the node's directory on the shared disk, and return the answer.

        The request goes to the cluster's login node, so it works without the node's machine.
        """
        return await self._host.ask(
            what, name=self._directory_name(record.identity, machine), **fields
        )

    # -- before the machine runs ------------------------------------------------------------------

    def why_root_is_unsafe(self) -> str:
        """Return an error message if another user controls the folder of the node directories.

        Return "" if nobody does, or if the shared disk cannot be checked.
        """
        with suppress(ProviderError):
            return str(self._links.run(self._host.ask("check_root"))["refusal"])
        return ""

    def directory_path_prefix(self, identity: AttemptIdentity) -> str:
        """Return the path of the node's directory on the shared disk, minus the trailing machine
        id.

        Raises ProviderError if the login host cannot be reached, or if another user controls the
        parent folder.  A queued job runs whatever command is stored there.
        """
        if refusal := self._links.run(self._host.ask("make_root"))["refusal"]:
            raise ProviderError(refusal, needs_user=True)
        root = self._links.run(self._host.link()).machine["root"]
        return f"{root}/{self._directory_name(identity, '')}"

    @asynccontextmanager
    async def node_via_login_host(
        self, record: LeaseRecord, machine: str
    ) -> AsyncIterator[RemoteNode]:
        """Yield a `RemoteNode` that reaches the node's directory through the cluster's login node.

        The directory is on the shared disk, so this works while the node's machine is still queued.
        """
        self._remains.pop(record.identity, None)
        async with self._host.hold_open() as link:
            name = self._directory_name(record.identity, machine)
            yield self._runner.new_node(record.identity, record.spec, link, name)

    # -- while the machine runs -------------------------------------------------------------------

    def configure_node(self, record: LeaseRecord, machine: str, node: RemoteNode) -> None:
        """Set up a new node to use its directory on the shared disk.  Runs on the event loop
        thread.
        """
        node.name = machine_folder_of_task(self._directory_name(record.identity, machine))
        if node.link.is_relayed:
            node.link.login_root = self._host.ensure_nodes_folder
            node.link.known.add(node.name)
            node.on_attach.append(partial(self._let_machine_end_when_idle, record, node))

    def _let_machine_end_when_idle(self, record: LeaseRecord, node: RemoteNode) -> None:
        """Tell the machine that it may end once its command is over, since its files are shared."""
        if node not in self._marking:
            self._marking[node] = asyncio.create_task(self._confirm_disk_is_shared(node))
        if (session := node.session) is None:
            return
        identity = record.identity
        others = []
        if session.asked.life is not None and record.lifecycle.together:
            gang = (identity.run_id, group_of(identity.node))
            members = self._nodes.copy().items()
            others = [
                member.name for key, member in members if (key.run_id, group_of(key.node)) == gang
            ]
        seconds = 0.0 if node.timeout.may_finish_unattended(record.lifecycle) else IDLE_RELEASE_S
        session.spec["give_back"] = {"seconds": seconds, "gang": others}

    async def _confirm_disk_is_shared(self, node: RemoteNode) -> None:
        """Confirm that the node's directory is really on a shared disk, by having the cluster's
        login host put a marker in it.  Retry for a while if that host cannot see the directory yet.

        Once the node's machine sees the marker, it may shut down without waiting for its outputs to
        be fetched.  They can still be read through the login host.
        """
        for pause in MARK_PAUSES_S:
            await asyncio.sleep(pause)
            if node.is_forgotten:
                return
            with suppress(ProviderError):
                if (await self._host.ask("mark_shared", name=node.name))["is_marked"]:
                    return
                if pause == MARK_PAUSES_S[-1] and not node.is_removed:
                    self.is_unshared = True

    async def detect_unshared_disk(self, record: LeaseRecord, machine: str) -> None:
        """Check whether the supposedly shared disk is invisible to a job's machine.

        Set `is_unshared` if the command that we stored there for the job is visible from the login
        host, but not from the machine.  It proves nothing that the job has not yet started the
        command, since a reconciler may connect before the job's next poll.
        """
        if not (await self.read_command_status(record.identity, machine))["has_stored_start"]:
            on_login_host = await self.ask("outcome", record, machine, outputs=())
            self.is_unshared |= on_login_host["has_stored_start"]

    def forget_task_directory(self, record: LeaseRecord) -> None:
        """Forget a finished task's directory, since the machine's next task gets a new one."""
        self._remains.pop(record.identity, None)
        if (node := record.node) is not None:
            self._marking.pop(node, None)

    def forward_last_log_lines(self, record: LeaseRecord) -> None:
        """Forward a node's last log lines from the shared disk, before we disconnect from it.

        Also note whether the node's directory is already removed, for the later cleanup.
        """
        if (node := record.node) is not None:
            self._marking.pop(node, None)
            self._remains[record.identity].is_clear = (
                node.is_removed and not record.has_stored_start
            )
            if node.session is not None and not node.is_removed:
                self._links.run(
                    self.forward_remaining_output(record.identity, _machine_id_from_name(node.name))
                )

    # -- results and outputs ----------------------------------------------------------------------

    async def read_command_status(
        self, identity: AttemptIdentity, machine: str, outputs: Sequence[str] = ()
    ) -> Message:
        """Read the status of a node's command from the node's directory on the shared disk.

        The disk is accessed through the node's machine if that is connected, and otherwise through
        the cluster's login host.  `outputs` are the paths to check for files that the command has
        written.
        """
        node = self._nodes.get(identity)
        if node is not None and node.link.up.is_set():
            return await node.link.ask("outcome", name=node.name, outputs=outputs)
        return await self._host.ask(
            "outcome", name=self._directory_name(identity, machine), outputs=outputs
        )

    async def read_command_ends(
        self, machines: Mapping[AttemptIdentity, str]
    ) -> dict[AttemptIdentity, CommandEndReport]:
        """Read from the shared disk how the commands on these machines ended, for those that have
        ended.
        """
        names = {
            self._directory_name(identity, machine): identity
            for identity, machine in machines.items()
        }
        ends = (await self._host.ask("ends", names=[*names]))["ends"]
        return {names[name]: end for name, end in ends.items()}

    async def wait_until_directory_unused(self, identity: AttemptIdentity, machine: str) -> None:
        """Wait until no command uses the machine's directory.  Raises ProviderError on timeout."""
        until = monotonic() + IDLE_S + BEAT_S
        while await self._directory_may_be_in_use(identity, machine):
            if monotonic() > until:
                raise ProviderError(
                    "the node's command still runs, but its machine does not answer"
                )
            await asyncio.sleep(POLL_S)

    async def _directory_may_be_in_use(self, identity: AttemptIdentity, machine: str) -> bool:
        """Return whether a command may still be using this machine's directory on the shared disk.

        If the scheduler says that the machine has ended, the answer is no.  Otherwise it depends on
        whether the directory has a recent heartbeat.  Being absent from the scheduler's list is not
        enough, because the machine could belong to another cluster that mounts the same disk.
        """
        listed = self._listed_machine(identity, machine)
        if listed is not None and listed.is_over:
            return False
        outcome = await self.read_command_status(identity, machine)
        return not outcome["is_quiet"] and outcome["idle"] <= IDLE_S

    def _listed_machine(self, identity: AttemptIdentity, machine: str) -> Machine | None:
        """Return the provider's last description of the machine with this id, or None."""
        listed = self._listing.cached_listing(identity.run_id)
        entry = listed.find(identity, machine) if listed else None
        return entry if entry is not None and entry.id == machine else None

    async def forward_remaining_output(
        self, identity: AttemptIdentity, machine: str, context: BootstrapContext | None = None
    ) -> None:
        """Read from the shared disk the node's log lines that we have missed, and forward them.

        `context` gets the lines of a command that has ended before we could connect to it.
        """
        remains = self._remains[identity]
        node = self._nodes.get(identity)
        name = self._directory_name(identity, machine)
        session = node.session if node else None
        position = session.position if session else 0
        context = session.context if session else context
        heard = node.heard if node else remains.heard
        with suppress(ProviderError):
            while not remains.has_lines:
                output = await self._host.ask("last_output", name=name, position=position)
                remains.has_lines, position = "next" not in output, output.get("next", 0)
                for report in output["reports"]:
                    stream = report["stream"]
                    for number, line in enumerate(report["text"].split("\n"), report["number"]):
                        if number <= heard.get(stream, 0):
                            continue
                        heard[stream] = number
                        if context is not None:
                            context.output(Stream(stream), number, line)
                        elif self._links.unread is not None:
                            self._links.unread(
                                self._runner.task_machines.tasks.get(identity, identity),
                                stream,
                                number,
                                line,
                            )

    def fetch(
        self,
        record: LeaseRecord,
        machine: str,
        paths: Sequence[str],
        folder: str,
        from_machine: Callable[[], FetchAnswer],
    ) -> FetchAnswer:
        """Fetch the outputs from the machine if possible, or else from the cluster's shared
        disk.
        """
        identity = record.identity
        remains = self._remains[record.identity]
        answer = None
        try:
            if record.is_connected and not remains.reads_disk:
                answer = from_machine()
            if answer is None or isinstance(answer, NotFetched):
                name = self._directory_name(identity, machine)
                is_silent = record.has_lost_connection and not record.has_died
                answer = self._fetch_via_login_host(identity, name, paths, folder)
                if is_silent and record.node and not remains.reads_disk:
                    # The outputs are on the machine's own disk, and the machine may answer again.
                    cause = record.node.link.failure_message()
                    raise Unreachable(f"the outputs cannot be fetched now: {cause}")
        except ProviderError as error:
            # Allow a retry, because files on the shared disk outlast the machine.
            raise ProviderError(str(error), retry_after=0) from error
        if isinstance(answer, Fetched):
            remains.fetched = paths
        return answer

    def holds_folder(self, identity: AttemptIdentity) -> bool:
        """Return whether a download has found the node's folder on the shared disk."""
        return self._remains[identity].reads_disk

    def _fetch_via_login_host(
        self, identity: AttemptIdentity, name: str, paths: Sequence[str], folder: str
    ) -> FetchAnswer:
        """Start or continue downloading outputs from the shared disk, through the login node.

        `name` is the node's directory there.  Return the progress or the result.
        """
        remains = self._remains[identity]
        link = self._links.run(self._host.link())
        if not remains.reads_disk:
            self._runner.fetches.cancel(identity)
            if not self._links.run(self._host.ask("outcome", name=name, outputs=paths))["exists"]:
                path = f"{link.machine['root']}/{name}"
                return NotFetched(
                    f"the node's machine has ended, and its folder {path} is not on {link.name}; "
                    "set state_dir to a folder that the machines share with that host"
                )
            remains.reads_disk = True
        answer = OutputsDownload(link, name, paths).poll(self._runner.fetches, identity, folder)
        if isinstance(answer, Fetched):
            # Mark the paths as fetched on the login host.  Ignore a failure, because
            # `remove_directory` later tells the host the same thing.
            with suppress(ProviderError):
                self._links.run(self._host.ask("fetched", name=name, paths=paths))
        return answer

    # -- after the machine's end ------------------------------------------------------------------

    def clean_up_directory(self, record: LeaseRecord, machine: str) -> None:
        """Delete a machine's directory from the shared disk, if it may still exist."""
        remains = self._remains[record.identity]
        if not (record.is_unused or remains.is_clear):
            self._links.run(self.remove_directory(record.identity, machine, remains.fetched))
        self._remains.pop(record.identity, None)
        # The `gc` subcommand skips the end-of-run cleanup, which deletes the cached code.  Its
        # records have no `spec`, so delete the code here in that case.
        if record.spec is None:
            self._links.run(self._delete_cached_code(record.identity.run_id, has_ended=False))

    async def _delete_cached_code(self, run_id: RunId, *, has_ended: bool) -> None:
        """Delete the run's uploaded code from the shared disk, unless it is still needed."""
        # Ignore failures.  After a timeout the remote deletion continues by itself, and after any
        # other error a later run deletes the code.
        with suppress(ProviderError, TimeoutError):
            run = cache_name_from_tags(self._runner.ownership.tags_of_run(run_id))
            await asyncio.wait_for(
                self._code.delete_cached_code_if_unused(run, has_ended=has_ended), KEPT_ANSWER_S
            )

    async def remove_directory(
        self, identity: AttemptIdentity, machine: str, fetched: Sequence[str]
    ) -> None:
        """Remove the directory that a machine has left on the shared disk, now that the machine is
        gone.

        `fetched` lists the output paths that have already been fetched.  A failure is logged, not
        raised.
        """
        name = machine_folder_of_task(self._directory_name(identity, machine))
        try:
            if await self._directory_may_be_in_use(identity, machine):
                raise ProviderError(
                    "a command still uses the node's folder, although the scheduler no longer "
                    "lists the node's machine"
                )
            await self.forward_remaining_output(identity, machine)
            done = await self._host.ask("clear", name=name, fetched=fetched, node=identity.node)
            link = await self._host.link()
            link.warn_if_folder_kept(done)
            self._runner.lost_files.report(identity, done, link.name)
        except ProviderError as error:
            done = {"left": f"the node's folder {name} cannot be removed: {error}"}
        if "left" in done:
            logger.warning(
                "cleanup of {} is incomplete: {}; after the run has ended, "
                "run `gc` to remove the node's folder",
                identity.node,
                done["left"],
            )

    def directories(self) -> dict[str, Message]:
        """List the nodes' directories on the shared disk, by name.  Raises ProviderError.

        Each entry has the node's `tags`, and in `idle` the seconds since its last heartbeat.
        """
        return dict(self._links.run(self._host.ask("survey"))["places"])

    async def clean_up_and_list_unfetched(self, run_id: RunId) -> list[str]:
        """Return the `HOST:PATH` of each folder where an ended run has left outputs that were never
        fetched.  Also delete the run's cached code from the shared disk.

        If the host with the disk does not answer soon, return an empty list rather than delay the
        shutdown.
        """
        run_tags = self._runner.ownership.tags_of_run(run_id).items()
        with suppress(ProviderError, TimeoutError):
            async with asyncio.timeout(KEPT_ANSWER_S):
                kept, link = (await self._host.ask("kept"))["folders"], await self._host.link()
            await self._delete_cached_code(run_id, has_ended=True)
            return [
                f"{link.name}:{path}" for path, tags in kept.items() if run_tags <= tags.items()
            ]
        return []

    def list_directories_once(self, run_id: RunId) -> dict[str, Message]:
        """List the node directories on the shared disk, once per run.  Return an empty dict on
        later calls, or if the disk cannot be read.  Raises ProviderError if a login is needed.
        """
        directories = {}
        if run_id not in self._surveyed:
            try:
                directories = self.directories()
            except ProviderError as error:
                # Go on, since the state file normally lists these nodes too.  But the scheduler
                # needs the same login, and a second wait for that would time out without a cause.
                if quotes_prompt(str(error)):
                    raise
            self._surveyed.add(run_id)
        return directories

    def dead_leases_with_directories(
        self, run_id: RunId, directories: Mapping[str, Message], leases: Sequence[ListedLease]
    ) -> list[ListedLease]:
        """Return the run's machines that no longer exist but still have a directory on the shared
        disk, each with the state `DEAD`.

        `directories` is the content of that disk.  `leases` are the machines that the caller
        already knows about, which are left out.
        """
        known = {listed.lease.lease_id for listed in leases}
        dead = []
        for name, directory in directories.items():
            identity = self._runner.ownership.identity_from_tags(directory["tags"])
            machine = _machine_id_from_name(name)
            if identity is None or identity.run_id != run_id or machine in known:
                continue
            entry = self._listed_machine(identity, machine)
            # Report the machine as dead only if its directory is idle or the machine has ended.  A
            # directory that is still in use might belong to another cluster that shares the disk.
            if directory["idle"] > IDLE_S or (entry and entry.is_over):
                lease = self._records.lease_facts(
                    machine, self._records.new(identity, listed=entry)
                )
                cause = entry.cause if entry else ""
                digest = directory["tags"].get(DIGEST, "")
                dead.append(ListedLease(identity, lease, LeaseState.DEAD, cause, digest))
        return dead


def _machine_id_from_name(name: str) -> str:
    """Extract the machine's id from the name of a node's directory on the shared disk."""
    return unquote(machine_folder_of_task(name).partition(".")[2])
