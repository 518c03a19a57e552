"""Runs commands on machines that can be logged in to, and fetches their outputs.

It does not know where machines come from.  A `MachineSource` gives it a node for each one with an
address.
"""

import asyncio
import math
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.executors.durations import duration
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.machines import Address
from cluster_reconciler.executors.provider import (
    BootstrapContext,
    MachineSpoiled,
    ProviderError,
    Wait,
)
from cluster_reconciler.executors.providers.common.node_spec import join_after_of, node_spec
from cluster_reconciler.executors.providers.common.options import RemoteOptions
from cluster_reconciler.executors.providers.common.outputs import Fetches, LostFiles
from cluster_reconciler.executors.providers.common.ownership import DIGEST, Ownership
from cluster_reconciler.executors.providers.common.usage import (
    GPU_ANSWER_S,
    GpuQueryTimeout,
    readings_in,
)
from cluster_reconciler.executors.providers.digest import digest_of
from cluster_reconciler.executors.providers.remote.agent.download import (
    Download,
    Rescue,
    rescue_after,
    rescue_undeclared,
)
from cluster_reconciler.executors.providers.remote.agent.link import (
    AgentFailed,
    Link,
    LinkSettings,
    Unreachable,
    happens,
)
from cluster_reconciler.executors.providers.remote.agent.links import Links
from cluster_reconciler.executors.providers.remote.agent.node import RemoteNode, Session
from cluster_reconciler.executors.providers.remote.agent.outage_timeout import RECONNECT_S
from cluster_reconciler.executors.providers.remote.agent.task_machines import TaskMachines
from cluster_reconciler.executors.providers.remote.agent.withheld_keys import WithheldKeys
from cluster_reconciler.executors.providers.remote.agent.workdir import workdir_spec
from cluster_reconciler.executors.providers.remote.clock import monotonic
from cluster_reconciler.executors.usage import Reading
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootstrapSessionSpec,
    Disposition,
    EndpointLookup,
    FetchAnswer,
    Fetched,
    HostEndpoint,
    LeaseAbsent,
    Lifecycle,
    LifeEnd,
    LogicalNodeSpec,
    NotFetched,
    ProviderKind,
)
from cluster_reconciler.messages.addresses import references_in
from cluster_reconciler.messages.pools import Turn

LOST_AFTER = timedelta(minutes=2)
USAGE_S = GPU_ANSWER_S + 5.0

Readings = dict[AttemptIdentity, Reading]
Lookup = EndpointLookup | LeaseAbsent


class Runner:
    """Runs commands on a provider's remote machines, and fetches their outputs.

    Methods may be called from any thread, but calls for the same `AttemptIdentity` must not
    overlap.
    """

    def __init__(
        self,
        kind: str,
        settings: LinkSettings,
        *,
        copy: Path | str | None,
        run_name: str,
        owner: str,
        account_keys: Callable[[], Sequence[str]] | None = None,
    ) -> None:
        """Prepare to run commands on remote machines.  The callback `account_keys` returns secrets
        to keep out of uploads.

        Raises ProviderError.
        """
        self.kind = ProviderKind(kind)
        self.run_name = run_name
        self.ownership = Ownership(kind, owner)
        self.links = Links(settings)
        self.nodes: dict[AttemptIdentity, RemoteNode] = {}
        self.task_machines = TaskMachines(self.kind, self.ownership)
        self.fetches = Fetches()
        self.lost_files = LostFiles()
        self._copy = full_path(copy) if copy else ""
        self._withheld = WithheldKeys(account_keys)
        self.usage = RemoteUsage()
        self.amended: dict[AttemptIdentity, Lifecycle] = {}
        """The updated lifecycle settings, such as `outputs`, of each attempt whose settings have
        changed since it began.
        """
        self.withdraw_start: Callable[[AttemptIdentity], None] = lambda _identity: None
        """Takes back a queued job's start.  `StoredStarts` sets it where there are such starts."""
        self._rescues: dict[AttemptIdentity, Rescue] = {}
        self._rescued: dict[AttemptIdentity, Sequence[str]] = {}
        self._rescues_end = math.inf

    def check(self, spec: LogicalNodeSpec) -> None:
        """Raise ProviderError if the spec's options would keep the node from starting on any
        machine.
        """
        options = self._options_of(spec)
        join_after_of(options.join_after)
        if options.workdir and (options.copy or (spec.boot.lifecycle or Lifecycle()).inputs):
            raise ProviderError("nothing is copied into a workdir; remove it, or copy and inputs")
        if options.workdir and (spec.boot.lifecycle or Lifecycle()).results_file:
            raise ProviderError("nothing is copied into a workdir; remove it, or results_file")
        if options.workdir and not options.workdir.startswith(("/", "~")):
            raise ProviderError(f"workdir must begin with / or ~, found {options.workdir!r}")
        folder = options.copy
        if folder and not os.path.isdir(full_path(folder)):
            raise ProviderError(f"{folder} is no folder; check `copy`")

    def _options_of(self, spec: LogicalNodeSpec | None) -> RemoteOptions:
        return RemoteOptions.of(spec.shape.options if spec else {}, copy=self._copy)

    def tags(self, identity: AttemptIdentity, spec: LogicalNodeSpec | None) -> dict[str, str]:
        """Return the tags that mark a machine or directory as belonging to this node.  With `spec`,
        they include a hash of the node's configuration.
        """
        return self.ownership.tags(identity) | ({DIGEST: digest_of(spec)} if spec else {})

    def close(self) -> None:
        """Close all connections and cancel all downloads.  The nodes keep running for as long as
        the `unattended` setting allows.
        """
        self.fetches.close()
        self.links.close()
        self._withheld.close()

    # -- nodes ------------------------------------------------------------------------------------

    def add(
        self,
        identity: AttemptIdentity,
        spec: LogicalNodeSpec | None,
        address: Address,
        earlier_orphan_after: float | None,
        configure: Callable[[RemoteNode], None],
    ) -> RemoteNode:
        """Start connecting to the machine at `address`, and return a new `RemoteNode` that controls
        it.  The node is passed to `configure` on the event loop thread, and then added to
        `self.nodes`.

        If an earlier reconciler created the machine, `earlier_orphan_after` says for how many
        seconds it allowed the node to run without contact.  Otherwise pass None.
        """
        links = self.links
        is_inherited = earlier_orphan_after is not None

        async def make() -> RemoteNode:
            link = links.take(address)
            name = self.ownership.name(identity)
            node = self.new_node(identity, spec, link, name, is_inherited=is_inherited)
            if earlier_orphan_after is not None:
                node.timeout.inherit(spec, earlier_orphan_after)
            configure(node)
            node.turn_to(self.task_machines.tasks.get(identity, identity))
            self.nodes[identity] = node  # First, so that no amendment is missed.
            if (lifecycle := self.amended.get(identity)) is not None:
                node.amend(lifecycle)
            return node

        return links.run(make())

    def new_node(
        self,
        identity: AttemptIdentity,
        spec: LogicalNodeSpec | None,
        link: Link,
        name: str,
        *,
        is_inherited: bool = False,
    ) -> RemoteNode:
        """Create the object that controls a remote node, without registering it in `self.nodes`.
        Call this on the event loop thread.
        """
        tags = self.tags(identity, spec)
        return RemoteNode(
            self.links, link, identity, name, tags, self._withheld, is_inherited=is_inherited
        )

    def endpoint(self, node: RemoteNode, hardware: str | None) -> EndpointLookup | None:
        """Return the node's endpoint, or None if its machine does not answer."""
        link = node.link
        self.links.run(happens(link.tried, RECONNECT_S))
        if not link.up.is_set():
            return None
        node.waits(None)
        return EndpointLookup(HostEndpoint(link.peer_host, link.name, (), link.ports, hardware))

    def rescues(self, node: RemoteNode) -> bool:
        """Save the files of a job whose `outputs` may lack its result, before its node is removed.

        The first call starts the download.  Keep calling while the result is True, and then call
        `remove`.  Nothing is downloaded if the files would survive the removal anyway.  Raises
        OSError or ProviderError.
        """
        if node.identity in self._rescued:  # Done before the machine turned out to be spoiled.
            return False
        rescue = self._rescues.pop(node.identity, None)
        if rescue is None and node.link.up.is_set() and not _keeps_files(node):
            rescue = rescue_undeclared(self.links, node)
        if rescue is None or isinstance(self._rescue(node, rescue), Fetched):
            return False
        what = "the rescue of the files that it has made and that `outputs` does not name"
        self.links.notices.waits(node.identity, Wait(what, max(0.0, rescue.until - monotonic())))
        return True

    def limit_rescues(self, seconds: float) -> None:
        """Allow at most this many more seconds for downloading files that jobs wrote but did not
        list in `outputs`.
        """
        self._rescues_end = min(self._rescues_end, monotonic() + seconds)

    def remove(self, node: RemoteNode) -> None:
        """Stop the node's processes and remove its directory.  Raises ProviderError."""
        lost = self.links.run(node.remove())
        rescued = self._rescued.get(node.identity, ())
        self.lost_files.warn(node.user, [path for path in lost if path not in rescued])

    def lend(self, turn: Turn) -> None:
        """Assign the task `turn.task` to the existing, reusable machine that `turn.place` names.
        Do nothing if the task already has a machine.
        """
        task = turn.task

        async def begin() -> None:
            self.task_machines.add(task, turn.place)
            machine = self.task_machines.machine(task)
            self.amended.pop(machine, None)
            if (node := self.nodes.get(machine)) is not None:
                node.turn_to(task)

        if task not in self.task_machines:
            self.task_machines.note(turn)
            self.links.run(begin())

    def enter(self, machine: AttemptIdentity) -> bool:
        """On a reusable machine, create the directory for the task that is now assigned to it.

        Return True on success, and False if the machine is unreachable.  Raises ProviderError if
        the machine answers but cannot create the directory.
        """
        try:
            self.links.run(self.nodes[machine].enter())
        except AgentFailed as error:
            raise ProviderError(str(error), Disposition.ATTEMPT_ENDING) from error
        except Unreachable:
            return False
        return True

    def take_back(self, machine: AttemptIdentity, node: RemoteNode | None) -> None:
        """Make a reusable machine ready for its next task, by stopping the current task and
        deleting that task's directory.

        Raises MachineSpoiled if the machine cannot be reused.
        """
        if node is None:
            raise MachineSpoiled("it has no address any more")
        self.fetches.cancel(machine)
        task = node.user
        lost = self.links.run(node.leave())
        rescued = self._rescued.pop(machine, ())
        self.lost_files.warn(task, [path for path in lost if path not in rescued])

    def disconnect(self, identity: AttemptIdentity) -> None:
        """Disconnect from a node and discard its `RemoteNode` object, without stopping its command.
        Call this when its machine is about to end or has changed address.
        """
        self._rescues.pop(identity, None)
        self.links.notices.warn(f"addresses of {identity.node}", None)
        if (node := self.nodes.pop(identity, None)) is not None:
            self.fetches.pause(identity)  # It waits for the link to the old address.
            self.links.run(node.forget())
        else:
            self.links.notices.waits(identity, None)

    def forget(self, identity: AttemptIdentity) -> None:
        """Discard the remaining bookkeeping for a node whose machine is gone."""
        self.amended.pop(identity, None)
        self._rescued.pop(identity, None)
        self.task_machines.drop_note(identity)

    def describe(self, identity: AttemptIdentity) -> dict[str, str]:
        """Return the node's host, address, directory and code fingerprint, if they are known."""
        node = self.nodes.get(identity)
        if node is None or not node.link.machine:
            return {}
        link = node.link
        folder = f"{link.machine['root']}/{node.name}"
        code = {"code": node.code} if node.code else {}
        return {"host": link.name, "address": link.peer_host, "directory": folder, **code}

    # -- commands ---------------------------------------------------------------------------------

    def start(
        self,
        node: RemoteNode | None,
        spec: LogicalNodeSpec | None,
        session: BootstrapSessionSpec,
        context: BootstrapContext,
    ) -> None:
        """Start the node, or attach to it if an earlier process has started it."""
        if node is None:
            raise ProviderError("its machine has no address any more")
        new = self.new_session(spec, session, replace(context, identity=node.user), node.link.name)
        if spec is not None:
            warning = self._loopback_warning(spec, session, node.link)
            self.links.notices.warn(f"addresses of {spec.logical_node_id}", warning)
        if self._rescues.pop(node.identity, None):  # It belongs to the life before.
            self.fetches.cancel(node.identity)
        self.links.run(node.start(new))

    def new_session(
        self,
        spec: LogicalNodeSpec | None,
        session: BootstrapSessionSpec,
        context: BootstrapContext,
        host: str,
    ) -> Session:
        """Build the object that will track one execution of a node's command.  Nothing is started
        yet.  Raises ProviderError.
        """
        options = self._options_of(spec)
        join_after = join_after_of(options.join_after)
        for_keeper = node_spec(session, context, run_name=self.run_name, join_after=join_after)
        if options.workdir:
            for_keeper["workdir"] = os.path.normpath(options.workdir)
            for_keeper["in_place"] = workdir_spec(options.workdir, session, context.identity)
        folder = (session.life and session.life.copy) or options.copy
        return Session(context, host, session, for_keeper, full_path(folder) if folder else "")

    def _loopback_warning(
        self, spec: LogicalNodeSpec, session: BootstrapSessionSpec, link: Link
    ) -> str | None:
        """Return a warning if the node is given a loopback address for a peer on another
        machine."""
        named: dict[str, str] = dict(references_in(spec.boot.env))
        values = dict(session.addresses)
        nodes = self.nodes.copy().items()
        if session.life is not None and (master := session.life.variables.get("MASTER_ADDR")):
            named["MASTER_ADDR"], values["MASTER_ADDR"] = f"{spec.group_id}-0", master
        for variable, value in values.items():
            if not _is_loopback(value):
                continue
            name = named.get(variable, "the node that it names")
            peer_link = next((node.link for identity, node in nodes if identity.node == name), None)
            # Two machines behind tunnels both accept their logins on loopback.
            is_another = peer_link and peer_link.machine.get("boot") != link.machine.get("boot")
            if peer_link is not link and (is_another or not _is_loopback(link.peer_host)):
                given = f"{spec.logical_node_id} on {link.name} gets {variable}={value}"
                owner = f"host {peer_link.name}" if peer_link else "its provider"
                return f"{given}, which does not lead to {name}; give {owner} an `address`"
        return None

    def session(self, identity: AttemptIdentity) -> Session | None:
        """Return the object that monitors the node's latest command, or None if there is none."""
        node = self.nodes.get(identity)
        return node.session if node else None

    def stop(self, node: RemoteNode | None, life: int) -> LifeEnd | None:
        """Stop the command, and return how it ended, or None if that is unknown.

        Raises ProviderError if the machine is unreachable and the command may still be running.
        """
        return None if node is None else self.links.run(node.stop_command(life))

    def amend(self, identity: AttemptIdentity, lifecycle: Lifecycle) -> None:
        """Apply changed settings, such as `outputs`, to an existing node without restarting it."""
        self.amended[identity] = lifecycle
        if (node := self.nodes.get(identity)) is not None:
            self.links.soon(partial(node.amend, lifecycle))

    def fetch(
        self,
        identity: AttemptIdentity,
        find_node: Callable[[], RemoteNode | None],
        paths: Sequence[str],
        folder: str,
    ) -> FetchAnswer:
        """Start or continue downloading the outputs, and return the progress or the result.

        After a broken connection the download resumes.  `find_node` returns None if the machine is
        gone.
        """
        rescue = self._rescues.pop(identity, None)
        if rescue and (node := self.nodes.get(identity)):
            return self._rescue(node, rescue)
        node = find_node()
        refusal = node and self.links.run(node.reach_outputs())
        if node is None or refusal is not None:
            self.fetches.pause(identity)  # The machine may be started again.
            return refusal or NotFetched("its machine is gone")
        download = Download(node.link, node.name, paths, copied=node.copied)
        answer = download.poll(self.fetches, identity, folder)
        if isinstance(answer, Fetched):
            self.links.run(node.note_fetched(paths))
            is_kept = _keeps_files(node)
            if not is_kept and (rescue := rescue_after(answer, folder, self.links, node)):
                return self._rescue(node, rescue)
        return answer

    def _rescue(self, node: RemoteNode, rescue: Rescue) -> FetchAnswer:
        rescue.until = min(rescue.until, self._rescues_end)
        answer = rescue.poll(self.fetches, node)
        if isinstance(answer, Fetched):
            self._rescued[node.identity] = rescue.saved
        else:
            self._rescues[node.identity] = rescue
        return answer


class RemoteUsage:
    """Measures the resource usage of nodes, with one request per machine.  Use it only on the event
    loop thread of `Links`.
    """

    def __init__(self) -> None:
        self._timeout = GpuQueryTimeout()
        self._asked: dict[Link, asyncio.Task[Readings]] = {}
        """The pending request for resource usage on each connection.  No second one is sent until
        it is answered.
        """

    async def measure(self, nodes: Iterable[RemoteNode]) -> Readings:
        """Return the resource usage of each node whose machine answers in time."""
        by_link: dict[Link, dict[str, AttemptIdentity]] = {}
        for node in nodes:
            if node.link.up.is_set() and node.link not in self._asked:
                by_link.setdefault(node.link, {})[node.name] = node.user
        for link, names in by_link.items():
            self._asked[link] = asyncio.create_task(self._ask(link, names))
        if not by_link:
            return {}
        done, _ = await asyncio.wait([self._asked[link] for link in by_link], timeout=USAGE_S)
        return {identity: reading for task in done for identity, reading in task.result().items()}

    async def _ask(self, link: Link, names: Mapping[str, AttemptIdentity]) -> Readings:
        seconds = self._timeout.seconds(link.name)
        is_alone = not link.settings.shares_hosts
        try:
            answer = await link.ask("usage", names=[*names], gpu_seconds=seconds, is_alone=is_alone)
        except ProviderError as error:
            logger.debug("nodes are not measured: {}", error)
            return {}
        finally:
            del self._asked[link]
        if answer.get("hangs"):
            self._timeout.note_hang(link.name)
        root = f"{link.machine['root'].rstrip('/')}/"
        readings = readings_in(answer)
        return {names[path.removeprefix(root)]: reading for path, reading in readings.items()}


def checked_settings(
    python: str,
    ssh_config: Path | str | None,
    state_dir: str | None,
    lost_after: timedelta | float,
    unattended: timedelta | float,
    finishes_jobs: bool = False,
) -> LinkSettings:
    """Validate a provider's arguments and return them as `LinkSettings`.  Raises ValueError."""
    return LinkSettings(
        python=python,
        ssh_config=full_path(ssh_config) if ssh_config else None,
        state_dir=os.fspath(state_dir) if state_dir else None,
        unattended=duration("unattended", unattended).total_seconds(),
        finishes_jobs=finishes_jobs,
        lost_after=duration("lost_after", lost_after, above=timedelta(0)).total_seconds(),
    )


def full_path(path: Path | str) -> str:
    """Return the absolute path, with `~` expanded."""
    return os.path.abspath(os.path.expanduser(path))


def _keeps_files(node: RemoteNode) -> bool:
    return bool(node.link.settings.shares_hosts or node.link.settings.shares_disk)


def _is_loopback(address: str) -> bool:
    """Return whether the address, with or without a port, is a loopback address."""
    host = address.removeprefix("[").partition("]")[0]
    return host == "::1" or host.startswith("127.") or host.partition(":")[0] == "localhost"
