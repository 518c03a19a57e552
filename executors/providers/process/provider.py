"""The process provider: each node is a group of processes on this machine.

A lease is a directory.  A bootstrap session is a keeper with the user's command.  The nodes end
with this process, or as much later as `unattended` and `finishes_jobs` allow.  The next process
finds their directories.  Works on Linux only, because it reads /proc.
"""

import os
import shutil
import socket
import subprocess
import sys
import uuid
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import nullcontext, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.executors.code import fingerprint_in
from cluster_reconciler.executors.durations import duration
from cluster_reconciler.executors.fleet import Demand
from cluster_reconciler.executors.inside import Request, Sync
from cluster_reconciler.executors.live import AskedSource, LiveSource
from cluster_reconciler.executors.node.agent.usage import measure
from cluster_reconciler.executors.node.exec.records import end_commands
from cluster_reconciler.executors.node.files import note_fetched
from cluster_reconciler.executors.node.gpus.ledger import uuids_in
from cluster_reconciler.executors.node.keeper.life import LIFE_FILE, read_life
from cluster_reconciler.executors.node.live import answer_live
from cluster_reconciler.executors.node.machine import boot_id, own_pid
from cluster_reconciler.executors.node.reasons import disk_advice
from cluster_reconciler.executors.node.trees.delivery import delivered
from cluster_reconciler.executors.provider import (
    BootstrapContext,
    LeaseState,
    ListedLease,
    NoNotices,
    Notices,
    ProviderError,
)
from cluster_reconciler.executors.providers.common.keeper_program import ARGUMENTS
from cluster_reconciler.executors.providers.common.node_spec import is_job, join_after_of, node_spec
from cluster_reconciler.executors.providers.common.outputs import Fetches, LostFiles
from cluster_reconciler.executors.providers.common.usage import GpuQueryTimeout, readings_in
from cluster_reconciler.executors.providers.digest import digest_of
from cluster_reconciler.executors.providers.gpus.choice import GpuOptions, requirement_in
from cluster_reconciler.executors.providers.gpus.queue import GpuQueue, gpu_findings, with_variables
from cluster_reconciler.executors.providers.gpus.sites import ThisMachine
from cluster_reconciler.executors.providers.process import kept
from cluster_reconciler.executors.providers.process.copy_progress import Copies
from cluster_reconciler.executors.providers.process.exec import ExecSessions
from cluster_reconciler.executors.providers.process.leases import (
    LeaseDirectories,
    LeaseIdentity,
)
from cluster_reconciler.executors.providers.process.lives import Lives, survivors_error
from cluster_reconciler.executors.providers.process.open_files import FILES_A_KEPT_NODE, OPEN_FILES
from cluster_reconciler.executors.providers.process.processes import (
    KILL_SECONDS,
    identify,
    kill_lease,
)
from cluster_reconciler.executors.providers.process.sessions import INHERITED, Sessions, local_spec
from cluster_reconciler.executors.providers.process.spawning import Containment, Launcher
from cluster_reconciler.executors.providers.process.working_folder import (
    ProcessOptions,
    WorkingFolder,
)
from cluster_reconciler.executors.providers.run_lock import RunFileLock
from cluster_reconciler.executors.providers.state_dir import UNFETCHED, default_state_dir, expanded
from cluster_reconciler.executors.redaction.handed_over import THIS_MACHINE
from cluster_reconciler.executors.renting import Finding
from cluster_reconciler.executors.usage import Reading
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootstrapSessionId,
    BootstrapSessionSpec,
    CreateDeferred,
    DestroyHandle,
    Disposition,
    EndpointLookup,
    FetchAnswer,
    Fetched,
    LeaseAbsent,
    LeaseCreated,
    LeaseFacts,
    LifeEnd,
    LocalEndpoint,
    LogicalNodeSpec,
    NotFetched,
    ProviderKind,
    ProviderLeaseId,
    Room,
    RunId,
    RunNodeGroupSpec,
    SwactorId,
)
from cluster_reconciler.messages.addresses import LOOPBACK, is_host
from cluster_reconciler.messages.lifecycle import WRITTEN_OPTION
from cluster_reconciler.messages.provider_lists import Supply
from cluster_reconciler.messages.uncoded import split_cause

_OPEN_INSTANCES: set[str] = set()
"""The ids of the `ProcessProvider` objects in this process that have not been closed."""
_FREE_MIN = 100_000_000
"""The free disk space in bytes below which the `doctor` command warns.  The logs of just a few
nodes can fill that much.
"""


class ProcessProvider:
    """Runs nodes as processes on this machine.  It is thread-safe.

    It implements `executors.provider.Provider`, `KeepsNodes`, `RunsLives` and `FetchesOutputs`.
    """

    machine_supply = Supply.GPUS
    machine_prices = "free"
    boot_options = (
        "ready.http",
        "stop_signal",
        "before_stop",
        "inputs",
        "requirements",
        "install",
        "silence_limit",
        WRITTEN_OPTION,
    )
    links_inputs = True
    settle_time = timedelta(0)
    """The time until a newly created node is sure to appear in `list_leases`.  It is zero, because
    creating a node only makes a local directory.
    """

    def __init__(
        self,
        state_dir: Path | str | None = None,
        *,
        kind: str = "process",
        join_after: timedelta | float = timedelta(seconds=1),
        verify_timeout: timedelta | float = timedelta(seconds=60),
        containment: Containment | None = None,
        run_name: str = "",
        address: str | None = None,
        unattended: timedelta | float = 0,
        finishes_jobs: bool = False,
    ) -> None:
        """Create a provider that runs nodes as local processes.  Durations are timedeltas or
        seconds.  Raises ProviderError.

        - `join_after`: how long a command must run before its node counts as up, if it has no
          `ready` check.  A group can override this with `shape.options["join_after"]`.
        - `verify_timeout`: the time limit for `verify` commands, unless a group sets `verify_time`.
        - `containment`: how a node's child processes are made to end with the node.  The default is
          the best method that the machine allows.
        - `run_name`: passed to the nodes in their environment.
        - `address`: the host name or IP address at which other nodes reach this machine.  The
          default is 127.0.0.1.
        - `unattended`: how long nodes keep running after this provider has ended, so that a
          restarted reconciler can take them over.
        """
        self._launcher = Launcher(containment)
        self._unattended = duration("unattended", unattended)
        self._join_after = duration("join_after", join_after)
        self._verify_timeout = duration("verify_timeout", verify_timeout, above=timedelta(0))
        root = expanded(state_dir) if state_dir is not None else default_state_dir()
        if not str(root).isprintable():
            # It is part of every lease, which is written to the trace and shown.
            raise ProviderError(
                f"the state directory must be a name that can be shown, found {str(root)!r}; "
                "choose another state_dir"
            )
        if address and not is_host(address):
            raise ProviderError(
                f"address must be a host name or an IP address without a port, found {address!r}"
            )
        self._address = address
        self._kind = ProviderKind(kind)
        self._instance = uuid.uuid4().hex
        _OPEN_INSTANCES.add(self._instance)
        # The real path, because it marks the processes and the next start may use another link.
        self._leases = LeaseDirectories(Path(os.path.realpath(root)), self._instance)
        self._gpu_timeout = GpuQueryTimeout()
        self._run_name = run_name
        self._sessions = Sessions(
            kind, self._launcher, self._unattended, finishes_jobs=finishes_jobs
        )
        self._lives = Lives(self._sessions)
        self._exec_sessions = ExecSessions(self._launcher, self._leases, self._sessions)
        self._fetches, self._lost_files = Fetches(), LostFiles()
        self._copies = Copies()
        self._notices: Notices = NoNotices()
        self._machine = ThisMachine()
        self._gpus = GpuQueue(
            kind,
            str(self._leases.state_dir),
            run_name,
            capacities=lambda _identity, _spec: [(self._machine, None)],
            home=lambda _site, identity: str(self._leases.path(identity)),
            notices=lambda: self._notices,
        )

    @property
    def kind(self) -> ProviderKind:
        """Return the name by which a group's configuration selects this provider."""
        return self._kind

    @property
    def unattended(self) -> timedelta:
        """Return how long nodes keep running without a reconciler."""
        return self._unattended

    @property
    def finishes_jobs(self) -> bool:
        """Return whether running jobs may finish without a reconciler."""
        return self._sessions.finishes_jobs

    def finish_jobs(self, finishes: bool) -> None:
        """Set whether running jobs may finish without a reconciler."""
        self._sessions.finish_jobs(finishes)

    @property
    def ended_dir(self) -> Path:
        """Return the folder in which the logs of removed nodes are kept for a while."""
        return self._leases.ended.folder

    def diagnose(self, groups: Sequence[RunNodeGroupSpec]) -> Sequence[Finding]:
        """Check the state directory, process containment and the groups' GPUs and installers."""
        state = _check_state_dir(self._leases.state_dir)
        gpus = (finding for group in groups for finding in gpu_findings(group, [self._machine]))
        installers = (finding for group in groups for finding in _check_installer(group))
        return state, _check_containment(self._launcher), *gpus, *installers

    def send_notices_to(self, notices: Notices) -> None:
        """Send future warnings, waits and progress messages to `notices`."""
        self._notices = self._sessions.notices = notices

    def send_unread_to(self, sink: Callable[[AttemptIdentity, str, int, str], None]) -> None:
        """Register `sink` to receive the unread log lines of nodes that this process removes
        without ever having monitored them.

        This happens when the user runs `down` while no reconciler is running.  `sink` gets the
        node, the stream, the line number and the line.
        """
        self._lives.unread = sink

    def watch_demand(self, run_id: RunId, demand: Demand) -> None:  # noqa: ARG002
        """Tell the GPU queue which nodes the run still needs, so that it saves GPUs only for
        those.
        """
        self._gpus.watch_demand(demand)

    # -- leases -----------------------------------------------------------------------------------

    def expect(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec | None, lease_id: str | None
    ) -> None:
        """Record that an earlier reconciler has already given this node its GPUs, if it needs any.
        See `KeepsNodes`.

        If the project's folder has moved, point the node's `workdir` and inputs at their new paths.
        """
        self._gpus.expect(identity, spec, lease_id)
        record = self._leases.read(path := self._leases.path(identity))
        if record is None or record.is_elsewhere or spec is None or spec.boot.lifecycle is None:
            return
        old, new = record.options.get("workdir"), spec.shape.options.get("workdir")
        if old and new and old != new:
            record = replace(record, options=record.options | {"workdir": new})
            self._leases.write(path, record)
        WorkingFolder(path, ProcessOptions.of(record.options)).relink(spec.boot.lifecycle.inputs)

    def prepare_lease(
        self,
        identity: AttemptIdentity,
        spec: LogicalNodeSpec,
        price_max: float,  # noqa: ARG002 - it costs nothing
    ) -> CreateDeferred | None:
        """Reserve the node's GPUs, or return a `CreateDeferred` while it has to wait for them."""
        return self._gpus.prepare(identity, spec)

    def room_for(self, identity: AttemptIdentity, spec: LogicalNodeSpec) -> Room:  # noqa: ARG002
        """Return whether the GPUs that the task needs are free.  Without `gpu`, there is room."""
        return self._gpus.room_among([(self._machine, None)], spec)

    def create_lease(self, identity: AttemptIdentity, spec: LogicalNodeSpec) -> LeaseCreated:
        """Create the directory in which a local node will run.  For this provider, that directory
        takes the place of a rented machine.
        """
        self._sessions.refuse_if_closed()
        with self._gpus.creating(identity, spec):
            options = ProcessOptions.of(spec.shape.options)
            join_after_of(options.join_after)
            path = self._leases.path(identity)
            WorkingFolder(path, options).check()
            record = self._local_record(identity, Disposition.ATTEMPT_ENDING)
            try:
                OPEN_FILES.reserve(self._instance, identity)
                if record is None:
                    self._leases.create(identity, spec.shape.options, digest_of(spec))
            except (OSError, UnicodeError) as error:
                OPEN_FILES.release(self._instance, identity)
                raise ProviderError(
                    f"the node's folder cannot be made below {self._leases.state_dir}: {error}; "
                    f"make the place writable or choose another state_dir{disk_advice(error)}"
                ) from error
            return self._created(path)

    def find_lease(self, identity: AttemptIdentity) -> LeaseCreated | None:
        """Look up the directory that was created for this node, and describe it as a
        `LeaseCreated`.  Return None if there is none, or if another computer created it.
        """
        path = self._leases.path(identity)
        record = self._leases.read(path)
        return None if record is None or record.is_elsewhere else self._created(path)

    def lookup_endpoint(
        self,
        identity: AttemptIdentity,
        lease: LeaseFacts,  # noqa: ARG002 - the identity is enough
    ) -> EndpointLookup | LeaseAbsent:
        """Return the node's directory, which serves as a local node's address, or `LeaseAbsent` if
        it does not exist.
        """
        created = self.find_lease(identity)
        return LeaseAbsent() if created is None else EndpointLookup(created.endpoint)

    def destroy_lease(
        self,
        identity: AttemptIdentity,
        handle: DestroyHandle,  # noqa: ARG002 - the identity is enough
    ) -> bool:
        """End all processes of the node, then remove its directory.  Outputs that were not fetched
        are kept."""
        self._refuse_elsewhere(identity)
        self._leases.begin_use(identity)
        path = self._leases.path(identity)
        session = self._sessions.get(identity)
        self._exec_sessions.end(identity)
        if session is not None and not self._sessions.end(session):
            return False
        self._fetches.cancel(identity)
        if self._leases.has(path):
            is_inherited = not self._has_run(identity) and self._leases.read(path) is not None
            try:
                # A lease from another process may still have processes.
                if is_inherited and not self._sessions.end_leftover(identity, path):
                    return False
                self._lives.pass_on_unread(identity, path)
                self._lost_files.warn(identity, self._leases.remove(path))
            except (OSError, RuntimeError) as error:
                raise ProviderError(f"the node's folder cannot be removed: {error}") from error
        self._sessions.forget(identity)
        self._lives.forget(identity)
        self._gpus.release(identity)
        OPEN_FILES.release(self._instance, identity)
        return True

    def _has_run(self, identity: AttemptIdentity) -> bool:
        """Return whether this provider instance has started, attached to or stopped the node's
        command.
        """
        return self._sessions.get(identity) is not None or self._lives.is_stopped(identity)

    def _refuse_elsewhere(self, identity: AttemptIdentity) -> None:
        if not self._has_run(identity):
            self._local_record(identity, Disposition.DEFINITE)

    def _local_record(
        self, identity: AttemptIdentity, disposition: Disposition
    ) -> LeaseIdentity | None:
        """Read the record that says whom a node's directory belongs to, or return None if there is
        none.

        If another computer created the directory, raise ProviderError with the given `disposition`.
        """
        path = self._leases.path(identity)
        record = self._leases.read(path)
        if record is not None and record.is_elsewhere:
            reason = f"{path} is a node of the machine {record.machine}"
            raise ProviderError(f"{reason}; end it there, or remove the folder", disposition)
        return record

    def list_leases(self, run_id: RunId) -> Sequence[ListedLease]:
        """List the run's node directories, and mark the abandoned ones as dead.

        A directory is abandoned once its reconciler and its node's processes are gone.  One that is
        kept across restarts, such as a job's, stays live if a command has started there, because
        the results are still needed.
        """
        return [self._listed(path, record) for path, record in self._leases.listing(run_id)]

    def _listed(self, path: Path, record: LeaseIdentity) -> ListedLease:
        detail = f"{path}, made by process {record.owner.pid} at {record.created_at:%F %T} UTC"
        if record.is_elsewhere:
            detail += f" on {record.machine}"
        session, lease = self._sessions.get(record.identity), self._created(path).lease
        is_live = (session is not None and not session.ended.is_set()) or _is_held(record)
        is_live = is_live or os.path.lexists(path / LIFE_FILE)
        start = None if is_live else kept.read_start(path)
        if start and start.runs():
            is_live = True
        elif start:
            detail = f"{kept.why_ended(path, start)}; {detail}"
            # The takeover attaches to it, so that the exit is reported and counted.
            is_live = bool(self._unattended) and kept.has_exited(path)
        state = LeaseState.LIVE if is_live else LeaseState.DEAD
        return ListedLease(
            record.identity, lease, state, detail, record.digest, record.is_elsewhere
        )

    def list_runs(self) -> Sequence[RunId]:
        """Return the ids of the runs that have node directories in the state directory."""
        numbers = {path.parent.name[4:] for path in self._leases.state_dir.glob("run-*/*")}
        return sorted(RunId(int(number)) for number in numbers if number.isdecimal())

    def kept_of(self, run_id: RunId) -> Sequence[str]:
        """Return the run's working folders that were kept because their outputs were not
        fetched."""
        # The second form is used on a full disk.
        globs = f"{UNFETCHED}/run-{run_id}-*", f"{UNFETCHED}-run-{run_id}-*"
        return sorted(str(path) for glob in globs for path in self._leases.state_dir.glob(glob))

    def lock_run(self, run_id: RunId) -> RunFileLock:
        """Lock the run against other processes.  Raises RunHeld or ProviderError."""
        try:
            return self._leases.lock(run_id)
        except OSError as error:
            raise ProviderError(
                f"no lock can be taken below {self._leases.state_dir}: {error}; "
                "make the place writable or choose another state_dir"
            ) from error

    def describe_node(self, identity: AttemptIdentity) -> dict[str, str]:
        """Return details of the node for display: its directory, log folder, code version, GPUs and
        processes.

        Pids get reused, so each one comes with the machine's boot id and the process's start time.
        """
        path = self._leases.path(identity)
        details = {"logs_when_ended": str(self.ended_dir), **self._gpus.describe(identity)}
        if path.is_dir():
            details["directory"] = str(path)
        if fingerprint := fingerprint_in(delivered(str(path))):
            details["code"] = fingerprint
        boot = boot_id()
        for name, (pid, started) in self._processes(identity).items():
            details[name] = f"boot {boot}, pid {pid}, started {started}"
        return details

    def measure_nodes(
        self, identities: Collection[AttemptIdentity]
    ) -> Mapping[AttemptIdentity, Reading]:
        """Measure the CPU, memory and GPU usage of these nodes."""
        by_folder, keepers = {}, dict[str, int | None]()
        for identity in identities:
            path = self._leases.path(identity)
            parts = self._processes(identity)
            keeper = parts.get("keeper") or parts.get("agent")  # Its name in version 0.1.0.
            by_folder[str(path)], keepers[str(path)] = identity, keeper[0] if keeper else None
        answer = measure(keepers, self._gpu_timeout.seconds(THIS_MACHINE), is_alone=False)
        if answer.get("hangs"):
            self._gpu_timeout.note_hang(THIS_MACHINE)
        return {by_folder[folder]: reading for folder, reading in readings_in(answer).items()}

    def _processes(self, identity: AttemptIdentity) -> dict[str, tuple[int, int]]:
        if session := self._sessions.get(identity):
            session.note_processes()
        return self._leases.processes(self._leases.path(identity))

    def _created(self, path: Path) -> LeaseCreated:
        lease_id = ProviderLeaseId(f"{path.parent.name}/{path.name}")
        metadata = {"address": self._address} if self._address else {}
        lease = LeaseFacts(self._kind, lease_id, provider_metadata=metadata)
        return LeaseCreated(lease, LocalEndpoint(str(path)))

    # -- sessions ---------------------------------------------------------------------------------

    def start_bootstrap(self, session: BootstrapSessionSpec, context: BootstrapContext) -> None:
        """Start the node's command under a supervisor process, or attach to the supervisor that an
        earlier reconciler left running.
        """
        self._sessions.refuse_if_closed()
        identity, path = context.identity, self._leases.path(context.identity)
        unused = self._leases.begin_use(identity)
        record = unused or self._local_record(identity, Disposition.ATTEMPT_ENDING)
        if record is None:
            raise ProviderError(f"the node's folder is gone: there is no {path}")
        earlier = self._sessions.get(identity)
        if session.life is None and earlier is not None and not earlier.ended.is_set():
            # Two sessions would share a directory and a swarm token.
            raise ProviderError(f"the command of {identity} still runs: cancel its session first")
        context = self._with_gpus(record, session, context)
        options = ProcessOptions.of(record.options)
        address = self._address or LOOPBACK
        folder = WorkingFolder(path, options, is_unused=unused is not None)

        def prepare() -> None:
            copies = folder.gets_files(session)
            with self._copies.copying(context, self._notices) if copies else nullcontext():
                folder.prepare(session)

        try:
            spec = node_spec(
                session,
                context,
                run_name=self._run_name,
                join_after=join_after_of(options.join_after, self._join_after),
                verify_timeout=self._verify_timeout,
            )
            spec = local_spec(spec, context, path, address, inherits_all=options.inherit_env)
            if "environment" in spec and _runs_calls(session):
                spec["environment"]["python"] = sys.executable
            if folder.workdir:
                spec["workdir"] = folder.workdir
            self._exec_sessions.note_start(identity, spec)
            order = kept.StartSettings.of(spec, digest_of(session.boot), address)
            if session.life is not None:
                OPEN_FILES.reserve(self._instance, identity, FILES_A_KEPT_NODE)
                jobs = self._sessions.jobs
                (jobs.add if is_job(session.boot) else jobs.discard)(identity)
                start = self._lives.start if unused is None else self._lives.launch
                start(path, context, spec, order, prepare)
            elif not self._take_over(record, context, order):
                prepare()
                self._sessions.start(path, context, spec, order)
        except (OSError, RuntimeError) as error:
            raise ProviderError(f"the node's processes cannot be started: {error}") from error

    def _with_gpus(
        self, record: LeaseIdentity, session: BootstrapSessionSpec, context: BootstrapContext
    ) -> BootstrapContext:
        """Return the context with the variables that select the node's GPUs.  Raises
        ProviderError."""
        options = GpuOptions.of(record.options)
        if not options.gpu:
            return context
        identity, folder = context.identity, str(self._leases.path(context.identity))
        self._gpus.note(identity, self._machine, uuids_in(folder))
        # A command that runs, or has a result, is not given up for what has changed meanwhile.
        latest = read_life(folder)
        last = latest["number"] if latest else 0
        is_new = session.life is not None and session.life.number > last
        if not is_new and self._gpus.site_of(identity) is None:
            return context  # An earlier release has started it, and has ignored `gpu`.
        if session.life is not None and not is_new:
            return with_variables(context, self._gpus.resumed(identity))
        requirement = requirement_in(options, session.boot.env) if is_new else None
        return with_variables(context, self._gpus.variables(identity, requirement))

    def _take_over(
        self, record: LeaseIdentity, context: BootstrapContext, order: kept.StartSettings
    ) -> bool:
        """Attach to the node's command if an earlier reconciler has started it.  Return False if
        there is nothing to attach to, so that the caller must start the command.
        """
        identity, path = record.identity, self._leases.path(record.identity)
        if self._sessions.get(identity) is not None:
            return False
        OPEN_FILES.reserve(self._instance, identity, FILES_A_KEPT_NODE)
        start = kept.read_start(path)
        if start and self._sessions.attach(path, context, start, start.misfit(order)):
            return True
        if not _is_held(record) and not kill_lease(str(path), KILL_SECONDS):
            raise survivors_error(str(path))
        return False

    def find_bootstrap(self, identity: AttemptIdentity) -> BootstrapSessionId | None:
        """Return the id of the session that runs the node's command, and send its latest status
        reports again.

        Returns None if this provider has neither started the command nor attached to it.
        """
        session = self._lives.answered(identity) or self._sessions.get(identity)
        if session is None:
            return None
        session.repeat()
        return session.context.session_id

    def exit_code_of(self, identity: AttemptIdentity) -> int | None:
        """Return the exit code of the node's command if it exited by itself, and otherwise None."""
        session = self._sessions.get(identity)
        return None if session is None else session.exit_code()

    def accept_convergence(
        self, identity: AttemptIdentity, session_id: BootstrapSessionId, swactor_id: SwactorId
    ) -> None:
        """Acknowledge that a node has finished starting.  For a local node, there is nothing to
        do.
        """

    def cancel_bootstrap(
        self,
        identity: AttemptIdentity,
        session_id: BootstrapSessionId,
    ) -> None:
        """End all processes of the node, by TERM and then by KILL."""
        session = self._sessions.get(identity)
        if session is None or session.context.session_id != session_id:
            return
        end_commands(session.directory, is_removed=False)
        if not self._sessions.end(session):
            raise survivors_error(session.directory)
        with suppress(OSError):
            kept.forget_start(Path(session.directory))

    def stop_command(
        self,
        identity: AttemptIdentity,
        lease: LeaseFacts,  # noqa: ARG002 - the identity is enough
        life: int,
    ) -> LifeEnd | None:
        """Stop the node's command.  Return how it ended, or None if no command has started.

        Start requests are numbered, and `life` is the number of the one to stop.  It and all
        earlier ones are rejected from now on, in case they arrive late.  See `RunsLives`.
        """
        self._refuse_elsewhere(identity)
        self._leases.begin_use(identity)
        end_commands(str(self._leases.path(identity)), is_removed=False)
        try:
            return self._lives.stop(identity, self._leases.path(identity), life)
        except (OSError, RuntimeError) as error:
            raise ProviderError(f"the node's command cannot be stopped: {error}") from error

    def fetch_outputs(
        self,
        identity: AttemptIdentity,
        lease: LeaseFacts,  # noqa: ARG002 - the identity is enough
        paths: Sequence[str],
        folder: str,
    ) -> FetchAnswer:
        """Start or continue copying the node's outputs into `folder`.  See `FetchesOutputs`."""
        record = self._local_record(identity, Disposition.DEFINITE)
        path = self._leases.path(identity)
        if record is None and not os.path.isdir(path / "work"):
            return NotFetched(f"the node's folder is gone: there is no {path}")
        working = WorkingFolder(path, ProcessOptions.of(record.options if record else {}))
        answer = self._fetches.poll(identity, folder, partial(working.bring, paths))
        if isinstance(answer, Fetched):
            with suppress(OSError):  # Then the working folder is kept as well.
                note_fetched(str(path), paths)
        return answer

    def open_node(self, identity: AttemptIdentity, request: Request) -> socket.socket:
        """Open an `exec`, `cp` or `port-forward` session in the node, and return its socket."""
        return self._exec_sessions.open(identity, request)

    def live_source_of(self, identity: AttemptIdentity) -> LiveSource:
        """Return the reader of the running job's summary files."""
        path = self._leases.path(identity)
        record = self._leases.read(path)
        working = WorkingFolder(path, ProcessOptions.of(record.options if record else {}))
        return AskedSource(partial(answer_live, working.path))

    def sync_node(self, identity: AttemptIdentity, request: Sync) -> socket.socket:
        """Start a copy to or from the node that skips the files which the receiver already has.
        Return the socket for the transfer.
        """
        return self._exec_sessions.open(identity, request)

    def limit_stop_time(self, limit: timedelta, setting: str) -> None:
        """Shorten the default grace period between SIGTERM and SIGKILL to at most `limit`.  Nodes
        always get at least 1.5 s.

        `setting` is the name of the option that `limit` comes from.  Warnings mention it.
        """
        self._sessions.limits.set(limit.total_seconds(), setting)

    def close(self) -> None:
        """Shut the provider down, and kill the nodes that may not run without a reconciler.

        If `unattended` is nonzero, all nodes keep running.  If `finishes_jobs` is set (`unattended
        = "finish"` in the user's configuration), jobs keep running unless they are already being
        stopped.
        """
        _OPEN_INSTANCES.discard(self._instance)
        self._fetches.close()
        self._copies.close()
        self._exec_sessions.close(ends_nodes=not self._unattended)
        self._sessions.close()
        self._gpus.close()
        OPEN_FILES.release_all(self._instance)


def _is_held(record: LeaseIdentity) -> bool:
    """Return whether the reconciler that created the node's directory may still be using it."""
    if record.is_elsewhere:
        return True
    if record.owner.pid == own_pid():
        return record.instance in _OPEN_INSTANCES and record.owner.boot_id == boot_id()
    return identify(record.owner.pid) == record.owner


def _check_state_dir(folder: Path) -> Finding:
    """Check that the state directory, or its nearest existing parent, is writable and has free
    space.
    """
    path = next(path for path in (folder, *folder.parents) if os.path.lexists(path))
    elsewhere = "or choose another place with state_dir or XDG_STATE_HOME"
    if not os.path.isdir(path):
        return Finding("state", "error", f"{path} is no folder", f"move it away, {elsewhere}")
    if not os.access(path, os.W_OK | os.X_OK):
        return Finding("state", "error", f"{path} is read-only", f"make it writable, {elsewhere}")
    if (free := shutil.disk_usage(path).free) < _FREE_MIN:
        text = f"{folder} has only {free / 1e6:.0f} MB free"
        return Finding("state", "warning", text, f"make room with `gc --disk`, {elsewhere}")
    return Finding("state", "ok", f"{folder} can be written, and has {free / 1e9:.1f} GB free")


def _check_containment(launcher: Launcher) -> Finding:
    """Check, for the `doctor` command, how this machine can make sure that a node's child processes
    end with the node.
    """
    try:
        return Finding("containment", "ok", f"nodes run {launcher.describe()}")
    except OSError as error:
        cause, advice = split_cause(str(error))
        return Finding("containment", "error", cause, advice or 'set containment = "subreaper"')


def _check_installer(group: RunNodeGroupSpec) -> list[Finding]:
    from cluster_reconciler.executors.providers.common.installer_check import InstallerCheck  # noqa: PLC0415  # slow

    if not (check := InstallerCheck([group])):
        return []
    inherits_all = ProcessOptions.of(group.shape.options).inherit_env
    done = subprocess.run(
        [sys.executable, *ARGUMENTS],
        input=check.program(str(default_state_dir()), "python3"),
        env={name: text for name, text in os.environ.items() if inherits_all or name in INHERITED},
        capture_output=True,
        text=True,
        check=False,
    )
    return check.findings(done.stdout, "this machine")


def _runs_calls(session: BootstrapSessionSpec) -> bool:
    """Return whether the node runs a call of `ClusterExecutor`, which needs the script's Python."""
    return bool(session.boot.lifecycle and session.boot.lifecycle.task_inputs)
