"""The sessions of one provider: starts keepers, attaches to those that run, and ends them."""

import os
import re
import threading
from collections.abc import Hashable, Sequence
from contextlib import nullcontext, suppress
from datetime import timedelta
from pathlib import Path
from time import monotonic

from cluster_reconciler.executors.node.keeper.life import may_postpone_start
from cluster_reconciler.executors.node.keeper.logs import encode_json_line
from cluster_reconciler.executors.node.protocol import Spec
from cluster_reconciler.executors.node.secret_values import parts_to_hide
from cluster_reconciler.executors.provider import (
    BootstrapContext,
    NoNotices,
    Notices,
    ProviderError,
    SwarmTicket,
)
from cluster_reconciler.executors.providers.common.background import provider_warnings
from cluster_reconciler.executors.providers.common.reporter import swarm_member_name
from cluster_reconciler.executors.providers.common.stop_limits import (
    NO_DEADLINE,
    StopLimits,
    warn_killed,
)
from cluster_reconciler.executors.providers.process import kept
from cluster_reconciler.executors.providers.process.fork_client import inheritable_process_settings
from cluster_reconciler.executors.providers.process.open_files import OPEN_FILES
from cluster_reconciler.executors.providers.process.processes import (
    KILL_SECONDS,
    kill_processes_of_node,
)
from cluster_reconciler.executors.providers.process.reader import KeeperReader
from cluster_reconciler.executors.providers.process.session import (
    HELLO,
    LocalSession,
    encode_unattended_limit,
    heartbeat_handshake,
)
from cluster_reconciler.executors.providers.process.spawning import KeeperLauncher
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.executors.redaction.secret_words import secrets_among
from cluster_reconciler.messages import AttemptIdentity, BootstrapSessionId
from cluster_reconciler.messages.addresses import group_of

END_SECONDS = 0.5
"""The seconds that a node's supervisor gets to kill the node's processes, before it is killed
itself.
"""
POLL_SECONDS = 0.1
"""The seconds between checks whether a stopping node's grace period has been shortened."""

DEVICE_LIMITS = (
    "CUDA_VISIBLE_DEVICES",
    "CUDA_DEVICE_ORDER",
    "NVIDIA_VISIBLE_DEVICES",
    "HIP_VISIBLE_DEVICES",
    "ROCR_VISIBLE_DEVICES",
    "GPU_DEVICE_ORDINAL",
    "ZE_AFFINITY_MASK",
    "ONEAPI_DEVICE_SELECTOR",
    "HABANA_VISIBLE_DEVICES",
    "HABANA_VISIBLE_MODULES",
    "TPU_VISIBLE_CHIPS",
    "TPU_VISIBLE_DEVICES",
    "NEURON_RT_VISIBLE_CORES",
    "ASCEND_RT_VISIBLE_DEVICES",
)
"""The variables that restrict access to accelerators.  Nodes inherit them, so that they do not use
somebody else's devices.
"""

INHERITED = (
    "PATH",
    "HOME",
    "USER",
    "LOGNAME",
    "SHELL",
    "LANG",
    "LC_ALL",
    "TMPDIR",
    "TZ",
    *DEVICE_LIMITS,
)
"""The environment variables that a local node inherits by default.  Others may contain secrets, and
are inherited only with the option `inherit_env`.
"""
NEVER_INHERITED = re.compile(r"CLUSTER_RECONCILER_.*|PWD|OLDPWD|SHLVL|_")
"""The variables that no node inherits, because they describe the reconciler's own shell or node."""


class KeeperSessions:
    """Starts, attaches to and stops the supervisor processes (keepers) of one provider's nodes.  It
    is thread-safe.

    Methods raise OSError, ProviderError, or RuntimeError if no thread can be started.
    """

    def __init__(
        self, kind: str, launcher: KeeperLauncher, unattended: timedelta, *, finishes_jobs: bool
    ) -> None:
        self.limits, self.finishes_jobs = StopLimits(), finishes_jobs
        self.jobs: set[AttemptIdentity] = set()
        self._kind, self._launcher, self._unattended = kind, launcher, unattended.total_seconds()
        self._lock = threading.Lock()
        self._sending = threading.Lock()
        """A lock that keeps the messages to a job's supervisor in order.  The handshake must arrive
        before any change of settings that `finish_jobs` sends.
        """
        self._latest: dict[AttemptIdentity, LocalSession] = {}
        self._stopping: dict[LocalSession, float] = {}
        """The time at which each stopping session was asked to stop."""
        self.notices: Notices = NoNotices()
        self._reader = KeeperReader(provider_warnings(kind, lambda: self.notices))
        self._closed = False

    def get(self, identity: AttemptIdentity) -> LocalSession | None:
        """Return the object that monitors the node's latest command, or None if there is none."""
        return self._latest.get(identity)

    def finish_jobs(self, finishes: bool) -> None:
        """Set whether jobs may finish without a reconciler, and apply that to running jobs too."""
        with self._sending:
            self.finishes_jobs = finishes
            for identity, session in self._latest.copy().items():
                if identity in self.jobs and not (session.ended.is_set() or session.asked_to_end):
                    session.keeper.write(self._encode_unattended_setting(identity))

    def _may_finish_unattended(self, identity: AttemptIdentity) -> bool:
        """Return whether the node is a job that may run to its end without a reconciler."""
        return self.finishes_jobs and identity in self.jobs

    def _encode_unattended_setting(self, identity: AttemptIdentity) -> bytes:
        """Encode the messages that tell a keeper how long its node may run without a reconciler."""
        return encode_unattended_limit(
            self._unattended, finishes=self._may_finish_unattended(identity)
        )

    def forget(self, identity: AttemptIdentity) -> None:
        """Discard the object that monitored the node's command.

        Call this once the node's directory is removed or its command has been stopped.
        """
        with self._lock:
            self._latest.pop(identity, None)

    def start(
        self, path: Path, context: BootstrapContext, spec: Spec, order: kept.StartSettings
    ) -> None:
        """Start a supervisor process for the node in `path`, or reuse an idle one, and send it the
        node's configuration.
        """
        kept.delete_keeper_files(path)
        kind = _keeper_reuse_key(context.identity, spec) if context.identity in self.jobs else None
        keeper = self._reader.idle_keepers.take(kind) or self._launcher.start(str(path))
        spec = {**spec, "owner_pidfd": keeper.owner_pidfd, "may_stay": kind is not None}
        try:
            if is_kept := bool(self._unattended) or "life" in spec:
                kept.write_start_record(path, keeper, order)
                spec = {**spec, "orphan_after": self._unattended, "swarm": None}
            session = LocalSession(keeper, context, str(path), order, is_kept=is_kept)
            session.verifies, session.kind = bool(spec["verify"]), kind
            session.may_postpone = may_postpone_start(spec)
            self._register_session(session, spec)
        except BaseException:
            keeper.discard()
            raise

    def attach(
        self,
        path: Path,
        context: BootstrapContext,
        start: kept.KeeperStartRecord,
        misfit: str | None = None,
    ) -> LocalSession | None:
        """Resume monitoring a node that an earlier reconciler started, by connecting to its
        supervisor process.  Return None if that process exited without starting a command.

        If the node cannot be used as it is, pass the reason as `misfit`.  The node is then reported
        as failed.
        """
        if (keeper := kept.connect_to_keeper(path, start)) is None:
            return None
        session = LocalSession(keeper, context, str(path), start.order, is_kept=True)
        try:
            if misfit is not None:
                session.fail(misfit)
            self._register_session(session)
        except BaseException:
            keeper.close_connection_and_pidfd()
            raise
        return session

    def end(self, session: LocalSession) -> bool:
        """Stop the node's processes: send SIGTERM, and SIGKILL if they outlast the node's grace
        period.  Return whether they are all known to be gone.
        """
        if not session.ended.is_set():
            self._request_stop_and_wait(session)
        if not session.ended.is_set():
            _kill_nodes_now([session])
        if session.is_left:
            # Report the stop as unconfirmed, because the provider was closed during the wait.  The
            # keeper goes on stopping the node, but is no longer connected to us.
            return False
        if session.ended.is_set() and session.clean:
            return True
        return kill_processes_of_node(session.directory, KILL_SECONDS)

    def _request_stop_and_wait(self, session: LocalSession) -> None:
        """Ask the keeper to stop the node's command, and wait out the grace period if needed.

        The node may still be running afterwards.  One of the run's timeouts can shorten the wait.
        """
        session.ask_to_end()
        began = monotonic()
        stop_time = session.order.stop_time
        cut = NO_DEADLINE
        with self._lock:
            self._stopping[session] = began
        try:
            while True:
                # Shorten the wait if one of the run's timeouts expires during the grace period
                # (`stop_time`).  After that period, the keeper kills the command anyway.
                if (deadline := self.limits.deadline(began, stop_time)).at < began + stop_time:
                    cut = min(cut, deadline)
                if (left := min(cut.at, began + stop_time + END_SECONDS) - monotonic()) <= 0:
                    break
                if session.ended.wait(min(left, POLL_SECONDS)):
                    return
            if cut.setting:
                _warn_session_killed(session, began, "that", f"to stay within {cut.setting}")
        finally:
            with self._lock:
                self._stopping.pop(session, None)

    def stop_inherited_node(self, identity: AttemptIdentity, path: Path) -> bool:
        """Stop the node in the directory `path`, which an earlier reconciler started and this
        provider is not monitoring.  Return whether all of its processes are gone.
        """
        start = kept.read_start_record(path)
        if (
            start
            and start.is_running()
            and (session := self.attach(path, _context_discarding_reports(identity), start))
        ):
            return self.end(session)
        return kill_processes_of_node(str(path), KILL_SECONDS)

    def refuse_if_closed(self) -> None:
        """Raise ProviderError if the provider has been closed."""
        if self._closed:
            raise ProviderError(
                f"the {self._kind} provider is closed: create a new provider object to start nodes"
            )

    def close(self) -> None:
        """Kill all nodes, except those that are allowed to keep running without a reconciler."""
        with self._lock:
            self._closed = True
            sessions, stopping = list(self._latest.values()), self._stopping.copy()
        self._launcher.close()
        staying = {
            session
            for session in sessions
            if self._unattended
            or (self._may_finish_unattended(session.context.identity) and not session.asked_to_end)
        }
        for session, began in stopping.items():
            if session not in staying and not session.ended.is_set():
                setting = "the drain timeout and let the drain finish"
                _warn_session_killed(session, began, setting, "because the run ends")
        _kill_nodes_now([session for session in sessions if session not in staying])
        self._reader.close(1.0)
        for session in staying:
            session.detach()

    def _register_session(self, session: LocalSession, spec: Spec | None = None) -> None:
        """Start reading the messages of the session's supervisor, and send it the handshake.  A
        newly started supervisor first gets the node's configuration, `spec`.
        """
        identity = session.context.identity
        session.notices = self.notices
        with self._sending if identity in self.jobs else nullcontext():
            with self._lock:
                self.refuse_if_closed()
                self._reader.add(session)
                self._latest[identity] = session
            hello = (
                heartbeat_handshake(self._encode_unattended_setting(identity))
                if session.is_kept
                else encode_json_line(HELLO)
            )
            session.keeper.write(hello if spec is None else encode_json_line(spec) + hello)


def _keeper_reuse_key(identity: AttemptIdentity, spec: Spec) -> Hashable:
    """Return a key that must be equal for two tasks to run in the same supervisor process, one
    after the other.

    It includes the task's secrets, because they may remain in that process's memory.
    """
    return (
        group_of(identity.node),
        tuple(spec["secrets"]),
        spec["open_files"],
        inheritable_process_settings(),
    )


def _context_discarding_reports(identity: AttemptIdentity) -> BootstrapContext:
    """Return callbacks that discard a node's status reports, for when we connect to the node only
    to stop it.
    """

    def ignore_report(*_report: object) -> None:
        """Ignore a report from the node."""
        return

    ticket = SwarmTicket("", "", timedelta(0))
    return BootstrapContext(
        identity, BootstrapSessionId(0), {}, ticket, ignore_report, ignore_report, ignore_report
    )


def _warn_session_killed(session: LocalSession, began: float, setting: str, why: str) -> None:
    """Warn that a node is being killed because it did not exit in time after a request to stop.

    `began` is the monotonic time of that request.
    """
    warn_killed(session.context.identity.node, monotonic() - began, setting, why)


def _kill_nodes_now(sessions: Sequence[LocalSession]) -> None:
    """Ask the keepers to kill their nodes at once, and kill the keepers if that takes too long."""
    for session in sessions:
        session.ask_to_kill_now()
    if not _wait_for_nodes_to_end(sessions, END_SECONDS):
        for session in sessions:
            session.kill()
        _wait_for_nodes_to_end(sessions, KILL_SECONDS)


def _wait_for_nodes_to_end(sessions: Sequence[LocalSession], seconds: float) -> bool:
    """Wait up to `seconds` in total for these nodes to end, and return whether all of them did."""
    deadline = monotonic() + seconds
    return all(session.ended.wait(max(0.0, deadline - monotonic())) for session in sessions)


def with_local_settings(
    spec: Spec, context: BootstrapContext, path: Path, address: str, *, inherits_all: bool
) -> Spec:
    """Return a copy of `spec` with what a node needs to run locally: its directory `path`,
    environment variables inherited from this process, and the server to send heartbeats to.

    `address` is where other nodes reach this machine.  Only a few variables are inherited by
    default, and nearly all with `inherits_all`.
    """
    identity, ticket = context.identity, context.ticket
    inherited = {name: os.environ[name] for name in INHERITED if name in os.environ}
    # Pass on the bash functions that the user exported with `export -f`.
    if os.path.basename(spec.get("shell", [""])[0]) == "bash":
        inherited |= {key: text for key, text in os.environ.items() if key.startswith("BASH_FUNC_")}
    others = os.environ.keys() - inherited.keys() if inherits_all else ()
    more = {name: os.environ[name] for name in others if not NEVER_INHERITED.fullmatch(name)}
    # Collect the inherited values that look like secrets, to mask them in the node's stored logs.
    # The user never listed these variables, and may not know that the node gets them.
    secrets = secrets_among(more)
    # A job's working path is built from `stable_home`, and must stay the same across attempts.  Use
    # the state directory itself, whose path does not change when the provider is renamed.
    with suppress(ProviderError):
        above = path.parent.parent.parent
        if above.name == "providers" and above.parent.resolve() == default_state_dir().resolve():
            spec = {**spec, "stable_home": str(above.parent)}
    if "environment" in spec:
        # Build the job's Python environment without the packages already installed on this
        # computer.  A package missing from `requirements` then fails here, and not only later on a
        # remote machine.
        environment = spec["environment"].copy()
        environment["may_borrow"] = False
        environment["state_dir"] = spec.get("stable_home", "")
        spec = {**spec, "environment": environment}
    return {
        **spec,
        "folder": str(path),
        "secrets": sorted({*spec["secrets"], *parts_to_hide(secrets)}),
        "env": {**inherited, **more, "CLUSTER_RECONCILER_ADDRESS": address, **spec["env"]},
        "open_files": OPEN_FILES.callers_limit,
        "swarm": {
            "address": ticket.address,
            "heartbeat_s": ticket.heartbeat.total_seconds(),
            "hello": {
                "run_id": identity.run_id,
                "node": identity.node,
                "attempt": identity.attempt,
                "session_id": context.session_id,
                "swactor_id": swarm_member_name(identity),
                "token": ticket.token,
            },
        },
    }
