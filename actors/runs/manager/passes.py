"""Lets Slurm run the reconciler, for a provider with `reconciler = "job"`.

Each reconciler of such a run is a pass: it takes the run over, does what is due, and exits when
only Slurm has work left.  A pass runs in a Slurm job, or on a login node for a subcommand.  A
successor is queued all the time, so a pass may be killed at any moment.

Some timeouts, such as `fetch_timeout`, start again from zero in each pass.  Such a timeout never
expires if it is longer than a pass's time limit, so a stalled download is then never abandoned.
"""

import base64
import json
import math
import os
import re
import sys
import zlib
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from copy import deepcopy
from hashlib import sha256
from operator import xor
from pathlib import Path
from tempfile import TemporaryDirectory
from time import monotonic, sleep

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.runs.control.client.launch import PROGRAM
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir import pass_waits
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.control.run_dir.passes import BETWEEN_TRIES, slurm_job_id
from cluster_reconciler.actors.runs.manager import pass_requirements, run_identity
from cluster_reconciler.actors.runs.manager.stored_run import StoredRun
from cluster_reconciler.actors.runs.shape_files.schema.notify_targets import NotifyTarget
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.executors.kinds.slurm import WITHOUT_PASSES
from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.executors.node import trust
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.slurm.chain import (
    FAILURES_FILE,
    PassTrigger,
    ReconcilerJobChain,
)
from cluster_reconciler.executors.providers.slurm.clients import FIRST_CONF, PASS_JOB
from cluster_reconciler.executors.providers.slurm.request import (
    SlurmOptions,
    parse_slurm_time,
    reconciler_sbatch_options,
)
from cluster_reconciler.executors.redaction import handed_over
from cluster_reconciler.executors.support.durations import checked_duration
from cluster_reconciler.messages import WaitKind

CHECK_INTERVAL_S, RETRY_S = 0.25, 5.0
PROBE_S = 30.0
"""The seconds for which a start waits for the trial job, before it submits tasks anyway."""
PROBE_GAP_S = 2.0
"""The seconds before Slurm is first asked about a trial job that has not left its mark."""
GUARD_S = 30.0
"""The least seconds after which a pass follows a busy reconciler that was killed on a login node.
"""
SOON_S = 5.0
"""The longest wait, for a retry or for the run's lock, that a pass sits out."""
STUCK_S, AGAIN_S, IDLE_S = 90.0, 300.0, 86_400.0
"""A pass in which nothing moves for STUCK_S ends, and the next follows within AGAIN_S.  A run that
waits only for its user gets a pass every IDLE_S.
"""
SETUP_S = 30.0
"""The seconds between passes during a `setup` after which only a reconciler starts the command."""
AWAITED_MAX = 200
"""The most jobs in one dependency."""
EXIT_S = 60.0
"""The seconds before its wall time at which a pass stops sitting out a wait."""
_FOR_OTHERS = WaitKind.TURN, WaitKind.GANG
"""The waits of a node for other nodes."""
_PAD_FILE = "pass.pad"
_OF_THIS_HOST = ("KRB5CCNAME",)


class InheritedSettings(Struct, frozen=True):
    """The environment variables and secrets that each pass inherits from the `up` command that
    started the run.

    They must not be stored on the shared disk.  They are put in the batch script, because a pass on
    a login node can read a queued job's script, but not its environment.  Many sites archive
    scripts, so they are encrypted with a one-time pad, which is deleted when the run ends.
    """

    environment: dict[str, str]
    secrets: handed_over.Secrets
    notify: tuple[NotifyTarget, ...]
    requirements_key: bytes = b""
    """The key of the saved `requirements`, if the run has any."""

    def encrypt(self, folder: RunFolder) -> str:
        """Encrypt these settings, and return them as text for a Slurm batch script.

        The key, a new one-time pad, is saved in the run's `folder`.  The caller must hold its lock.
        """
        # Encode with `json`, because msgspec rejects environment variables that are not UTF-8.
        data = zlib.compress(json.dumps(msgspec.to_builtins(self)).encode())
        used, pad = b"", os.urandom(len(data))
        # Append the new key to the earlier keys, which queued Slurm jobs still need in order to
        # decrypt their settings.
        with suppress(FileNotFoundError):
            used = (folder.path / _PAD_FILE).read_bytes()
        folder.write(_PAD_FILE, used + pad, durable=True)
        return f"{len(used)}:{base64.b64encode(bytes(map(xor, data, pad, strict=False))).decode()}"

    @classmethod
    def decrypt(cls, folder: RunFolder, text: str) -> InheritedSettings:
        """Decrypt the settings from a batch script's `text`, with the key in the run's `folder`."""
        offset, _, hidden = text.partition(":")
        pad = (folder.path / _PAD_FILE).read_bytes()[int(offset) :]
        data = bytes(map(xor, base64.b64decode(hidden), pad, strict=False))
        return msgspec.convert(json.loads(zlib.decompress(data)), cls)


def next_pass_trigger(
    status: RunStatus, *, is_stuck: bool = False, poll_s: float = 0
) -> PassTrigger | None:
    """Return what should start the next pass, or None if this pass still has work."""
    if status.finished and status.ends_with_jobs:
        return None
    starts: list[str] = []
    times = []
    retrying: set[str] = set()
    nodes = sorted(status.nodes, key=lambda node: node.state != "running")
    for node in nodes:
        own = _pass_trigger_for_node(node, status, poll_s)
        if own is None:
            if not is_stuck or _may_be_transferring_files(node):
                return None
            own = PassTrigger(seconds=AGAIN_S)
        starts += own.starts
        if own.seconds is not None:
            times.append(own.seconds)
            if node.wait_kind == WaitKind.RESTART:
                retrying.add(node.group)
    # A node and its gang may keep an ended job until their retry is due.  A pass that waits for the
    # end of that job would start at once, and so would each of its successors.
    awaited = (n for n in nodes if not (n.group in retrying and n.wait_kind in BETWEEN_TRIES))
    ends = [*dict.fromkeys(slurm_job_id(node.machine) for node in awaited if node.machine)]
    is_held_up = is_stuck and any(node.wait_kind in _FOR_OTHERS for node in nodes)
    if is_held_up or len(ends) > AWAITED_MAX:
        times.append(AGAIN_S)
    if not (ends or times):
        is_held = status.finished or any(node.state == "stopped" for node in status.nodes)
        if not (is_held or is_stuck):
            return None
        times.append(IDLE_S if is_held else AGAIN_S)
    trigger = PassTrigger(
        (*ends[:AWAITED_MAX],), (*starts[:AWAITED_MAX],), min(times, default=None)
    )
    return _delay_trigger(trigger, nodes, poll_s) if poll_s else trigger


def _pass_trigger_for_node(node: NodeView, status: RunStatus, poll_s: float) -> PassTrigger | None:
    """Return the event or delay after which this node needs another pass, or None if the node still
    needs the current pass.

    An empty `PassTrigger` means that the node needs no pass before a Slurm job ends.
    """
    delay = (node.until - status.at).total_seconds() if node.until else 0.0
    is_queued = node.wait_kind in {WaitKind.QUEUE, WaitKind.NEVER_STARTS}
    # If `poll_interval` is long, do not keep this pass running just to see the node's job appear in
    # Slurm's job list.  The next pass begins with a poll anyway.
    is_unlisted = poll_s > SOON_S and _awaits_slurm_listing(node)
    is_at_rest = node.state in {node.result, "stopped", "queued"} and not node.machine
    runs_alone = node.machine and (node.starts_alone or node.state == "running")
    if is_at_rest or runs_alone:
        return PassTrigger()
    # A running `setup` does not need this pass, so let another pass check on it in `SETUP_S`
    # seconds.  A node in `WaitKind.POLL` still needs this pass to connect to it.
    if node.state == "setup" and node.wait_kind != WaitKind.POLL:
        return PassTrigger(seconds=SETUP_S)
    if node.machine and (is_queued or is_unlisted) and node.state != "unreachable":
        # Start the next pass when the node's Slurm job starts.  If the job has not appeared in
        # Slurm's job list yet, also set a timer, so that a pass notices if the job can never start.
        return PassTrigger(
            starts=(slurm_job_id(node.machine),), seconds=poll_s if is_unlisted else None
        )
    if node.wait_kind == WaitKind.RESTART and delay > SOON_S:
        return PassTrigger(seconds=delay)
    if is_queued or node.needs_user:
        return PassTrigger(seconds=AGAIN_S)
    return PassTrigger() if node.wait_kind in _FOR_OTHERS else None


def _delay_trigger(trigger: PassTrigger, nodes: Sequence[NodeView], poll_s: float) -> PassTrigger:
    """Return `trigger`, changed so that the next pass waits at least `poll_s` seconds.

    There is no such delay if a node needs that pass in order to start its command.
    """
    if trigger.starts or any(node.state == "setup" for node in nodes):
        return trigger
    # Start the next pass by a timer if a job has not appeared in Slurm's job list yet.  That job
    # may be unable to start, and then a pass that waits for the job to end would never run.
    is_unlisted = any(node.starts_alone and node.wait_kind == WaitKind.SCHEDULER for node in nodes)
    if is_unlisted or (trigger.seconds is not None and trigger.seconds <= poll_s):
        return PassTrigger(seconds=poll_s)
    return trigger._replace(earliest=poll_s)


def _awaits_slurm_listing(node: NodeView) -> bool:
    """Return whether the node is waiting for its submitted job to appear in Slurm's job list."""
    return node.state == "starting" and node.wait_kind == WaitKind.SCHEDULER


def _may_be_transferring_files(node: NodeView) -> bool:
    """Return whether the node's files may be downloading or uploading now.  If this pass exited,
    the next pass would have to repeat the transfer.
    """
    may_upload = node.machine and node.wait_kind == WaitKind.OTHER and node.state != "unreachable"
    return bool(node.wait_kind == WaitKind.FETCH or may_upload) and not node.error


class SlurmPassScheduler:
    """Keeps a Slurm job queued that will run the next reconciler.  Only the supervisor's thread may
    use it.
    """

    def __init__(
        self, folder: RunFolder, warn: Callable[[str], None], *, is_job: bool = False
    ) -> None:
        if (record := folder.record()) is None:
            raise RequestRefused(f"{folder.path}/run.json cannot be read")
        self._folder, self._record, self._warn = folder, record, warn
        self._job = os.environ["SLURM_JOB_ID"] if is_job else ""
        prefix = re.sub(r"[^\w.-]", "-", record.label)[:24]
        name = f"{prefix}.reconciler.{sha256(bytes(folder.path)).hexdigest()[:6]}"
        self._chain = ReconcilerJobChain(record.pass_name or name, {}, self._job)
        self._environment = dict(os.environ)
        self._requirements_key = os.urandom(32)
        self._marks = ExitStack()
        """The folders that the trial job looks for."""
        self._defined: object = None
        self._is_probing = self._is_off = self._is_outdated = self._has_begun_chain = False
        self._armed: PassTrigger | None = None
        self._seen: object = None
        self._armed_at = self._due = self._moved_at = self._busy_at = 0.0
        self._poll_s = self._armed_poll_s = 0.0
        """The `poll_interval` of the shape file, and the one that the queued passes obey."""
        self._probe_due = self._probe_gap = 0.0
        self._earlier_waits: dict[str, pass_waits.UnfinishedWait] | None = None
        self._saved_waits: dict[str, pass_waits.UnfinishedWait] = {}
        self._exit_by: float | None = None

    @property
    def _fallback_pass_delay_s(self) -> float:
        """Return the delay of the queued pass that takes over if this reconciler dies.

        A live reconciler postpones that pass again whenever half of the delay is over.
        """
        return max(GUARD_S, 2 * self._poll_s)

    def load_inherited_settings(self) -> LoadedShape:
        """Give this process the environment variables and secrets of the `up` command that started
        the run.  Return the run's saved copy of the shape file.

        The file on the disk is not read, because only `apply` may bring edits into the run.
        """
        record = self._record
        loaded = run_identity.stored_shape_file(record, record.first_file)
        if loaded is None or not record.pass_name:
            self.cancel_queued_passes()
            raise RequestRefused(
                "this reconciler is exiting without managing the run, because the run's stored "
                "settings are unreadable or no longer have "
                '`reconciler = "job"`; check `status`'
            )
        os.environ.update({} if self._job else record.environment)
        sealed = self._chain.read_encrypted_environment()
        inherited = InheritedSettings.decrypt(self._folder, sealed)
        own = {name: os.environ[name] for name in _OF_THIS_HOST if name in os.environ}
        own[FIRST_CONF] = inherited.environment.get("SLURM_CONF", "")
        own[PASS_JOB] = self._job
        trusted = os.environ.get(trust.VARIABLE, "")
        os.environ.clear()
        os.environ.update(inherited.environment | own)
        trust.add_trusted_paths(trusted)
        self._environment = inherited.environment
        self._requirements_key = inherited.requirements_key or self._requirements_key
        applied = run_identity.stored_shape_file(record) or loaded
        digests = pass_requirements.requirements_paths_by_digest(
            loaded
        ) | pass_requirements.requirements_paths_by_digest(applied)
        pass_requirements.load_saved_requirements(self._folder, self._requirements_key, digests)
        self._poll_s = self._armed_poll_s = _poll_interval(applied)
        self._configure_pass_jobs(applied, inherited, sealed)
        held = handed_over.HELD
        held.variables.update(inherited.secrets.variables)
        held.files.update(inherited.secrets.files | held.files)
        with suppress(OSError):
            os.chdir(record.directory)
        return replace(loaded, notify=inherited.notify)

    def should_copy_checkpoints(self) -> bool:
        """Return whether this reconciler should copy checkpoints.  Any thread may call this.

        Copying stops once a test job has shown that Slurm can run the reconciler and that a job's
        files outlive the job.  Otherwise, a job's checkpoint and tries would depend on whether a
        pass happened to run.
        """
        return self._is_probing or self._is_off

    def defer_to_lock_holder(self) -> bool:
        """Return whether this pass must exit because another reconciler holds the run's lock.

        If so, first schedule a later pass, which takes over in case that reconciler is killed.
        """
        if self._job and self._folder.remote_reconciler_host():
            jobs = self._chain.jobs().values()
            self._folder.release_lock_of_ended_job({job.id for job in jobs if job.is_over})
        deadline = monotonic() + SOON_S
        while self._job and self._folder.pid() is not None:
            if monotonic() > deadline:
                self._schedule_next_pass(
                    PassTrigger(seconds=self._fallback_pass_delay_s + GUARD_S), adds_backup=True
                )
                self._clear_pass_failures()
                return True
            sleep(CHECK_INTERVAL_S)
        return False

    def start_scheduling(
        self, run: StoredRun, file: LoadedShape, is_over: Callable[[], bool]
    ) -> None:
        """Queue the next pass before any task is submitted.  For `up`, also test that Slurm can run
        the reconciler.
        """
        if self._defined is not None:
            run.folder.write_lock_holder(self._job)
            run.update(scheduled=True, pass_interval=self._poll_s)
            if not self._chain.began_with_successor:
                self._schedule_next_pass(None)
            return
        if not self._record.finishes_jobs:
            raise RequestRefused('--unattended cannot be combined with reconciler = "job"')
        # Refuse to start if passes are queued in Slurm.  The run is then still active, and its lock
        # was free only because no pass is running at the moment.
        if run.folder.slurm_queue():
            raise RequestRefused(
                "the run is up already, and Slurm runs its reconciler; use `apply` to change the "
                "run"
            )
        self._has_begun_chain = True
        run.update(pass_name=self._chain.name, scheduled=False)
        run.folder.add_posix_lock()
        try:
            fault = self._run_test_job(file, is_over)
        except ProviderError as error:
            fault = f"{error} (`reconciler_sbatch` sets the options of the reconciler's Slurm jobs)"
        if fault:
            self.cancel_queued_passes()
            raise RequestRefused(_passes_refused_text(fault))
        self._is_probing = fault is None
        run.update(scheduled=not self._is_probing, pass_interval=self._poll_s)
        if self._is_probing:
            self._warn(
                "waiting for a test job to confirm that Slurm can run the reconciler; until then, "
                "the reconciler stays on this host"
            )

    def _run_test_job(self, file: LoadedShape, is_over: Callable[[], bool]) -> str | None:
        """Queue the first pass, and test with a Slurm job whether a compute node can run it.

        Return why the test has failed, "" if it has succeeded, or None if that is not known yet.
        """
        self._chain.cancel_passes()
        self._clear_pass_failures()
        self._poll_s = self._armed_poll_s = _poll_interval(file)
        self._configure_pass_jobs(file)
        self._chain.queue_first_pass(PROBE_S + self._fallback_pass_delay_s)
        self._armed_at = monotonic()
        folders = [str(self._folder.path), self._folder.origin().project]
        for name in file.providers.keys() - file.unused_providers():
            if state_dir := file.providers[name].settings.get("state_dir"):
                # Create a temporary folder in `state_dir`.  If the test job sees it from a compute
                # node, then `state_dir` is on a shared disk.
                with suppress(OSError):
                    place = Path.home() / os.path.expanduser(state_dir)
                    place.mkdir(0o700, parents=True, exist_ok=True)
                    folders.append(self._marks.enter_context(TemporaryDirectory(dir=place)))
        writable = [folder for folder in folders if os.access(folder, os.W_OK)]
        self._chain.submit_probe(sys.executable, self._folder.posix_lock, writable)
        began, has_tasks = monotonic(), self._folder.store.exists()
        self._probe_gap = max(PROBE_GAP_S, self._poll_s)
        self._probe_due = began + self._probe_gap
        while monotonic() < began + PROBE_S and not is_over():
            if (fault := self._test_job_failure(has_tasks=has_tasks)) is not None:
                return fault
            self._folder.record_heartbeat()
            sleep(CHECK_INTERVAL_S)
        return self._chain.probe_failure(has_tasks=has_tasks)

    def _test_job_failure(self, *, has_tasks: bool) -> str | None:
        """Poll the job that tests whether Slurm can run the reconciler, and return its error.

        Return "" if the job has succeeded, or None if that is not known yet.
        """
        now = monotonic()
        if self._chain.consume_probe_end_marker():
            self._probe_gap, self._probe_due = CHECK_INTERVAL_S, now + CHECK_INTERVAL_S
        if now < self._probe_due:
            return None
        self._probe_gap = min(2 * self._probe_gap, max(PROBE_S, self._poll_s))
        self._probe_due = now + self._probe_gap
        return self._chain.probe_failure(has_tasks=has_tasks)

    def _configure_pass_jobs(
        self, file: LoadedShape, given: InheritedSettings | None = None, sealed: str = ""
    ) -> bool:
        """Set the `sbatch` options and script for future passes.  Return whether these have
        changed, which makes the queued passes outdated.

        The passes inherit the settings `given`, by default the environment and secrets of this
        process.  `sealed` is the encrypted form of `given`.
        """
        groups = file.shape.groups
        if not groups:
            return False
        own = file.providers[groups[0].provider].settings.get("reconciler_sbatch", "")
        options = reconciler_sbatch_options(own, SlurmOptions.of(groups[0].shape.options))
        if given is None:
            named = pass_requirements.requirements_paths_by_digest(file)
            key = self._requirements_key if named else b""
            pass_requirements.save_requirements(self._folder, key, named)
            given = InheritedSettings(
                self._environment, deepcopy(handed_over.HELD), file.notify, key
            )
        if self._defined == (options, given):
            return False
        command = *PROGRAM, "up", "--service", f"--pass-of={self._folder.path}"
        self._chain.configure_passes(
            options, self._folder.path, command, sealed or given.encrypt(self._folder)
        )
        self._defined = options, given
        return True

    def reschedule_and_may_exit(
        self,
        run: StoredRun,
        file: LoadedShape,
        read_status: Callable[[], RunStatus],
        work_on_login: Callable[[], str] = str,
    ) -> bool:
        """Set when the next pass starts, and return whether this one may exit.  Call it often."""
        if self._is_off or (now := monotonic()) < self._due:
            return False
        status = read_status()
        self._due = now + max(CHECK_INTERVAL_S, 10 * (monotonic() - now))
        if (seen := _progress_snapshot(status)) != self._seen:
            self._seen, self._moved_at = seen, now
        # Read `poll_interval` on every call, because the user may have changed it with `apply`.
        self._poll_s = _poll_interval(file)
        is_stuck = now > self._moved_at + STUCK_S and not self._should_wait_for_timeout(status, now)
        trigger = next_pass_trigger(status, is_stuck=is_stuck, poll_s=self._poll_s)
        if work_on_login():
            trigger = None
        if trigger is None or now == self._moved_at:
            self._busy_at = now
        # Do not exit right after activity: the driver may be between two operations, or about to
        # learn that a `setup` has ended.
        needs_pass = any(node.state == "setup" and not node.starts_alone for node in status.nodes)
        if trigger and now <= self._busy_at + (SOON_S if needs_pass else 0.0):
            return False
        try:
            if self._is_probing and not self._check_test_job(run):
                return False
            self._is_outdated |= not self._job and self._configure_pass_jobs(file)
            if self._is_outdated:
                self._chain.replace_passes(self._fallback_pass_delay_s)
                self._is_outdated, self._armed_at = False, 0.0
            has_new_interval = self._poll_s != self._armed_poll_s
            if has_new_interval:
                run.update(pass_interval=self._poll_s)
            is_same = (
                _trigger_comparison_key(trigger) == _trigger_comparison_key(self._armed)
                and not has_new_interval
            )
            if not is_same or (
                not self._job and now > self._armed_at + self._fallback_pass_delay_s / 2
            ):
                self._schedule_next_pass(trigger, adds_backup=trigger is not None)
        except (OSError, ProviderError) as error:
            self._warn(f"cannot submit the reconciler's next Slurm job, and will retry: {error}")
            self._due = now + RETRY_S
            return False
        if trigger is None or self._is_probing:
            return False
        self._marks.close()
        self._clear_pass_failures()
        self._save_waits(status)
        return _progress_snapshot(read_status()) == seen

    def _unfinished_waits(self, status: RunStatus) -> dict[str, pass_waits.UnfinishedWait]:
        """Return what each node that still needs this reconciler is waiting for.

        Each item also counts the passes in a row that have seen the node wait for the same thing.
        """
        # Read what earlier passes were waiting for.  This cannot be done at startup, when another
        # pass may still hold the run's lock and change the file.
        if self._earlier_waits is None:
            self._earlier_waits = pass_waits.read_waits(self._folder.path)
            self._saved_waits = self._earlier_waits
        waiting = (
            n for n in status.nodes if _pass_trigger_for_node(n, status, self._poll_s) is None
        )
        return pass_waits.waits_after_pass(self._earlier_waits, waiting, is_counted=bool(self._job))

    def _save_waits(self, status: RunStatus) -> None:
        """Save what each node is still waiting for, so that later passes notice stuck nodes."""
        waits = self._unfinished_waits(status)
        if waits != self._saved_waits:
            with suppress(OSError, UnicodeError):  # A full disk must not keep the pass from ending.
                self._folder.write(pass_waits.FILE, msgspec.json.encode(waits))
                self._saved_waits = waits

    def _should_wait_for_timeout(self, status: RunStatus, now: float) -> bool:
        """Return whether this pass should keep running so that a stuck node can reach its timeout.

        This applies if earlier passes have already exited while the node waited for the same thing.
        """
        if not self._job or now > self._moved_at + pass_waits.seconds_to_keep_running(
            self._unfinished_waits(status)
        ):
            return False
        # Let this pass exit if a subcommand is waiting for the run's lock.
        if self._folder.is_lock_requested():
            return False
        if self._exit_by is None:
            self._exit_by = now + self._seconds_until_wall_time() - EXIT_S
        return now < self._exit_by

    def _seconds_until_wall_time(self) -> float:
        """Return the seconds until the wall time of this pass, or 0 if Slurm does not say."""
        with suppress(ProviderError, KeyError):
            left = self._chain.jobs()[self._job].time_left
            return math.inf if left == "UNLIMITED" else parse_slurm_time(left) or 0.0
        return 0.0

    def _check_test_job(self, run: StoredRun) -> bool:
        """Poll the test job that checks whether Slurm can run the reconciler.  If that job has
        failed, stop using passes and return False.
        """
        fault = self._test_job_failure(has_tasks=True)
        self._is_probing = fault is None
        run.update(scheduled=fault == "")
        if fault:
            self._is_off = True
            self._warn(_passes_refused_text(fault))
            run.update(pass_name="")
            self.cancel_queued_passes()
        return not fault

    def _schedule_next_pass(
        self, trigger: PassTrigger | None, *, adds_backup: bool = False
    ) -> None:
        """Make the next pass start on `trigger`.  If that is None, it starts when this reconciler
        dies.
        """
        guard = (
            PassTrigger((self._job,))
            if self._job
            else PassTrigger(seconds=self._fallback_pass_delay_s)
        )
        try:
            self._chain.schedule_next_pass(trigger or guard, adds_backup=adds_backup)
        except Throttled:
            if self._job:
                self._clear_pass_failures()
                self._chain.requeue_own_job()
            raise
        self._armed, self._armed_at, self._armed_poll_s = trigger, monotonic(), self._poll_s

    def _clear_pass_failures(self) -> None:
        """Reset the count of failed passes, which stops further passes if it gets too high."""
        with suppress(OSError):
            (self._folder.path / FAILURES_FILE).unlink()

    def cancel_after_failed_start(self) -> None:
        """Cancel the passes after a failed start, unless an earlier reconciler has queued them."""
        if self._has_begun_chain:
            self.cancel_queued_passes()

    def cancel_queued_passes(self) -> None:
        """Cancel the queued passes.  A pass that starts anyway finds no run, and exits."""
        self._marks.close()
        try:
            self._chain.cancel_passes()
        except ProviderError as error:
            self._warn(
                f"the reconciler's queued Slurm jobs could not be cancelled: {error}; cancel them "
                f"with `scancel --name={self._chain.name}`"
            )


def _poll_interval(file: LoadedShape) -> float:
    """Return the seconds of the longest `poll_interval` among the providers of the groups."""
    given = (file.providers[g.provider].settings.get("poll_interval") for g in file.shape.groups)
    return max(
        (checked_duration("poll_interval", i or 0).total_seconds() for i in given), default=0.0
    )


def _trigger_comparison_key(trigger: PassTrigger | None) -> object:
    """Return the parts of `trigger` whose change requires rescheduling the next pass."""
    return trigger and (trigger.dependency, trigger.seconds is None, trigger.earliest)


def _progress_snapshot(status: RunStatus) -> object:
    """Return a summary of the nodes' states, which changes whenever a node makes progress."""
    return [(node.state, node.attempt, node.machine, node.starts_alone) for node in status.nodes]


def _passes_refused_text(fault: str) -> str:
    """Return the error message that Slurm cannot run the reconciler because of `fault`."""
    return f"Slurm cannot run the reconciler: {fault}; change that, or {WITHOUT_PASSES}"
