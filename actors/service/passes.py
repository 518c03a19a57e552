"""Lets Slurm run the reconciler, for a provider with `reconciler = "job"`.

Each reconciler of such a run is a pass: it takes the run over, does what is due, and exits when
only Slurm has work left.  A pass runs in a Slurm job, or on a login node for a subcommand.  A
successor is queued all the time, so a pass may be killed at any moment.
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

from cluster_reconciler.actors.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.control.client.launch import PROGRAM
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir import pass_waits
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.control.run_dir.passes import job_of
from cluster_reconciler.actors.service import pass_requirements, run_identity
from cluster_reconciler.actors.service.stored_run import StoredRun
from cluster_reconciler.actors.shapes.schema.notify_targets import NotifyTarget
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.executors.durations import duration
from cluster_reconciler.executors.kinds.slurm import WITHOUT_PASSES
from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.executors.node import trust
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.slurm.chain import FAILURES_FILE, Chain, PassTrigger
from cluster_reconciler.executors.providers.slurm.clients import FIRST_CONF, PASS_JOB
from cluster_reconciler.executors.providers.slurm.request import (
    SlurmOptions,
    pass_options,
    seconds_on_clock,
)
from cluster_reconciler.executors.redaction import handed_over
from cluster_reconciler.messages import WaitKind

LOOK_S, RETRY_S = 0.25, 5.0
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


class Inheritance(Struct, frozen=True):
    """What a pass needs from the `up` that began the run, and must not find on the shared disk.

    It travels in the batch script, because a pass on a login node can read a queued job's script,
    but not its environment.  Many sites archive scripts, so it is hidden by a one-time pad: random
    bytes that are used once, and deleted when the run ends.
    """

    environment: dict[str, str]
    secrets: handed_over.Secrets
    notify: tuple[NotifyTarget, ...]
    requirements_key: bytes = b""
    """The key of the saved `requirements`, if the run has any."""

    def seal(self, folder: RunFolder) -> str:
        """Add a new pad to the run's locked `folder`, and return the text for the batch script."""
        # Unlike msgspec, `json` accepts variables that are not UTF-8.
        data = zlib.compress(json.dumps(msgspec.to_builtins(self)).encode())
        used, pad = b"", os.urandom(len(data))
        with suppress(FileNotFoundError):  # Queued jobs still need their pads.
            used = (folder.path / _PAD_FILE).read_bytes()
        folder.write(_PAD_FILE, used + pad, durable=True)
        return f"{len(used)}:{base64.b64encode(bytes(map(xor, data, pad))).decode()}"

    @classmethod
    def unseal(cls, folder: RunFolder, text: str) -> "Inheritance":
        """Restore the object for which `seal` returned `text`."""
        offset, _, hidden = text.partition(":")
        pad = (folder.path / _PAD_FILE).read_bytes()[int(offset) :]
        data = bytes(map(xor, base64.b64decode(hidden), pad))
        return msgspec.convert(json.loads(zlib.decompress(data)), cls)


def trigger_of(
    status: RunStatus, *, is_stuck: bool = False, poll_s: float = 0
) -> PassTrigger | None:
    """Return what should start the next pass, or None if this pass still has work."""
    if status.finished and status.ends_with_jobs:
        return None
    starts: list[str] = []
    times = []
    nodes = sorted(status.nodes, key=lambda node: node.state != "running")
    for node in nodes:
        own = _trigger_of_node(node, status, poll_s)
        if own is None:
            if not is_stuck or _moves_files(node):
                return None
            own = PassTrigger(seconds=AGAIN_S)
        starts += own.starts
        if own.seconds is not None:
            times.append(own.seconds)
    ends = [*dict.fromkeys(job_of(node.machine) for node in nodes if node.machine)]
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
    return _delayed(trigger, nodes, poll_s) if poll_s else trigger


def _trigger_of_node(node: NodeView, status: RunStatus, poll_s: float) -> PassTrigger | None:
    """Return when the node needs a pass apart from its job's end, or None if it needs this one."""
    delay = (node.until - status.at).total_seconds() if node.until else 0.0
    is_queued = node.wait_kind in {WaitKind.QUEUE, WaitKind.NEVER_STARTS}
    # A new pass lists the jobs at once, which this one may not do again for a long time.
    is_unlisted = poll_s > SOON_S and _awaits_listing(node)
    is_at_rest = node.state in {node.result, "stopped", "queued"} and not node.machine
    runs_alone = node.machine and (node.starts_alone or node.state == "running")
    if is_at_rest or runs_alone:
        return PassTrigger()
    if node.state == "setup" and node.wait_kind != WaitKind.POLL:  # It is connected.
        return PassTrigger(seconds=SETUP_S)
    if node.machine and (is_queued or is_unlisted) and node.state != "unreachable":
        # Only a listing shows that it never starts.
        return PassTrigger(starts=(job_of(node.machine),), seconds=poll_s if is_unlisted else None)
    if node.wait_kind == WaitKind.RESTART and delay > SOON_S:
        return PassTrigger(seconds=delay)
    if is_queued or node.needs_user:
        return PassTrigger(seconds=AGAIN_S)
    return PassTrigger() if node.wait_kind in _FOR_OTHERS else None


def _delayed(trigger: PassTrigger, nodes: Sequence[NodeView], poll_s: float) -> PassTrigger:
    """Return `trigger`, held back for `poll_s` seconds unless a job needs the pass to start."""
    if trigger.starts or any(node.state == "setup" for node in nodes):
        return trigger
    # A job that no listing has shown may never start, and then never ends either.
    is_unlisted = any(node.starts_alone and node.wait_kind == WaitKind.SCHEDULER for node in nodes)
    if is_unlisted or (trigger.seconds is not None and trigger.seconds <= poll_s):
        return PassTrigger(seconds=poll_s)
    return trigger._replace(earliest=poll_s)


def _awaits_listing(node: NodeView) -> bool:
    """Return whether the node's start waits for a listing that shows its job."""
    return node.state == "starting" and node.wait_kind == WaitKind.SCHEDULER


def _moves_files(node: NodeView) -> bool:
    """Return whether the node may be in a fetch or an upload, which a new pass would begin anew."""
    may_upload = node.machine and node.wait_kind == WaitKind.OTHER and node.state != "unreachable"
    return bool(node.wait_kind == WaitKind.FETCH or may_upload) and not node.error


class Passes:
    """Keeps a successor of this reconciler queued.  Only the supervisor's thread may call it."""

    def __init__(
        self, folder: RunFolder, warn: Callable[[str], None], *, is_job: bool = False
    ) -> None:
        if (record := folder.record()) is None:
            raise RequestRefused(f"{folder.path}/run.json cannot be read")
        self._folder, self._record, self._warn = folder, record, warn
        self._job = os.environ["SLURM_JOB_ID"] if is_job else ""
        prefix = re.sub(r"[^\w.-]", "-", record.label)[:24]
        name = f"{prefix}.reconciler.{sha256(bytes(folder.path)).hexdigest()[:6]}"
        self._chain = Chain(record.pass_name or name, {}, self._job)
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
        self._earlier_waits: dict[str, pass_waits.LeftWait] | None = None
        self._saved_waits: dict[str, pass_waits.LeftWait] = {}
        self._exit_by: float | None = None

    @property
    def _guard_s(self) -> float:
        """Return how far a live reconciler postpones its successor, which it does at half time."""
        return max(GUARD_S, 2 * self._poll_s)

    def inherit(self) -> LoadedShape:
        """Adopt the environment and secrets of the run's `up`, and return its stored shape file.

        The file on the disk is not read, because only `apply` may bring edits into the run.
        """
        record = self._record
        loaded = run_identity.stored_file(record, record.first_file)
        if loaded is None or not record.pass_name:
            self.end()
            raise RequestRefused("Slurm no longer runs the reconciler of this run")
        os.environ.update({} if self._job else record.environment)
        sealed = self._chain.sealed()
        inherited = Inheritance.unseal(self._folder, sealed)
        own = {name: os.environ[name] for name in _OF_THIS_HOST if name in os.environ}
        own[FIRST_CONF] = inherited.environment.get("SLURM_CONF", "")
        own[PASS_JOB] = self._job
        trusted = os.environ.get(trust.VARIABLE, "")
        os.environ.clear()
        os.environ.update(inherited.environment | own)
        trust.extend(trusted)
        self._environment = inherited.environment
        self._requirements_key = inherited.requirements_key or self._requirements_key
        applied = run_identity.stored_file(record) or loaded
        digests = pass_requirements.named_in(loaded) | pass_requirements.named_in(applied)
        pass_requirements.restore(self._folder, self._requirements_key, digests)
        self._poll_s = self._armed_poll_s = _poll_interval(applied)
        self._define(applied, inherited, sealed)
        held = handed_over.HELD
        held.variables.update(inherited.secrets.variables)
        held.files.update(inherited.secrets.files | held.files)
        with suppress(OSError):
            os.chdir(record.directory)
        return replace(loaded, notify=inherited.notify)

    def needs_copies(self) -> bool:
        """Return whether this reconciler should copy checkpoints.  Any thread may call this.

        Passes do not, since a job would then continue from other files, and with other tries, if
        somebody has happened to look at it.  The trial job has shown that its files outlive it.
        """
        return self._is_probing or self._is_off

    def makes_way(self) -> bool:
        """Return whether this job must end because another reconciler holds the run.

        The job then postpones its successor, which is needed if that reconciler is killed.
        """
        if self._job and self._folder.other_host():
            jobs = self._chain.jobs().values()
            self._folder.forget_holder_in({job.id for job in jobs if job.is_over})
        deadline = monotonic() + SOON_S
        while self._job and self._folder.pid() is not None:
            if monotonic() > deadline:
                self._arm(PassTrigger(seconds=self._guard_s + GUARD_S), adds_backup=True)
                self._forget_failures()
                return True
            sleep(LOOK_S)
        return False

    def begin(self, run: StoredRun, file: LoadedShape, is_over: Callable[[], bool]) -> None:
        """Queue a successor, before any task.  For `up`, also check that passes can work here."""
        if self._defined is not None:
            run.folder.note_holder(self._job)
            run.update(scheduled=True, pass_interval=self._poll_s)
            if not self._chain.began_with_successor:
                self._arm(None)
            return
        if not self._record.finishes_jobs:
            raise RequestRefused('--unattended with reconciler = "job": expected one of the two')
        if run.folder.queue():  # This `up` got the lock just as a pass ended.
            raise RequestRefused("the run is up already, in Slurm's hands; `apply` changes it")
        self._has_begun_chain = True
        run.update(pass_name=self._chain.name, scheduled=False, version=4)
        run.folder.add_posix_lock()
        try:
            fault = self._probe(file, is_over)
        except ProviderError as error:
            fault = f"{error} (`reconciler_sbatch` has the options of its jobs)"
        if fault:
            self.end()
            raise RequestRefused(_refusal(fault))
        self._is_probing = fault is None
        run.update(scheduled=not self._is_probing, pass_interval=self._poll_s)
        if self._is_probing:
            self._warn("the reconciler stays on this host until Slurm has run its trial job")

    def _probe(self, file: LoadedShape, is_over: Callable[[], bool]) -> str | None:
        self._chain.clear()
        self._forget_failures()
        self._poll_s = self._armed_poll_s = _poll_interval(file)
        self._define(file)
        self._chain.begin(PROBE_S + self._guard_s)
        self._armed_at = monotonic()
        folders = [str(self._folder.path), self._folder.origin().project]
        for name in file.providers.keys() - file.unused_providers():
            if state_dir := file.providers[name].settings.get("state_dir"):
                with suppress(OSError):  # Only a new folder shows that the disk is shared.
                    place = Path.home() / os.path.expanduser(state_dir)
                    place.mkdir(0o700, parents=True, exist_ok=True)
                    folders.append(self._marks.enter_context(TemporaryDirectory(dir=place)))
        writable = [folder for folder in folders if os.access(folder, os.W_OK)]
        self._chain.probe(sys.executable, self._folder.posix_lock, writable)
        began, has_tasks = monotonic(), self._folder.store.exists()
        self._probe_gap = max(PROBE_GAP_S, self._poll_s)
        self._probe_due = began + self._probe_gap
        while monotonic() < began + PROBE_S and not is_over():
            if (fault := self._probe_fault(has_tasks=has_tasks)) is not None:
                return fault
            self._folder.beat()
            sleep(LOOK_S)
        return self._chain.fault(has_tasks=has_tasks)

    def _probe_fault(self, *, has_tasks: bool) -> str | None:
        """Return the result of `Chain.fault`, or None if it is too early to ask Slurm again."""
        now = monotonic()
        if self._chain.probe_is_ending():
            self._probe_gap, self._probe_due = LOOK_S, now + LOOK_S
        if now < self._probe_due:
            return None
        self._probe_gap = min(2 * self._probe_gap, max(PROBE_S, self._poll_s))
        self._probe_due = now + self._probe_gap
        return self._chain.fault(has_tasks=has_tasks)

    def _define(
        self, file: LoadedShape, given: Inheritance | None = None, sealed: str = ""
    ) -> bool:
        """Define the jobs of later passes, and return whether the queued ones are outdated.

        They carry this process's environment and secrets, or else `given`, whose text is `sealed`.
        """
        groups = file.shape.groups
        if not groups:
            return False
        own = file.providers[groups[0].provider].settings.get("reconciler_sbatch", "")
        options = pass_options(own, SlurmOptions.of(groups[0].shape.options))
        if given is None:
            named = pass_requirements.named_in(file)
            key = self._requirements_key if named else b""
            pass_requirements.save(self._folder, key, named)
            given = Inheritance(self._environment, deepcopy(handed_over.HELD), file.notify, key)
        if self._defined == (options, given):
            return False
        command = *PROGRAM, "up", "--service", f"--pass-of={self._folder.path}"
        self._chain.define(options, self._folder.path, command, sealed or given.seal(self._folder))
        self._defined = options, given
        return True

    def is_done(
        self,
        run: StoredRun,
        file: LoadedShape,
        look: Callable[[], RunStatus],
        work_on_login: Callable[[], str] = str,
    ) -> bool:
        """Set when the next pass starts, and return whether this one may exit.  Call it often."""
        if self._is_off or (now := monotonic()) < self._due:
            return False
        status = look()
        self._due = now + max(LOOK_S, 10 * (monotonic() - now))
        if (seen := _progress(status)) != self._seen:
            self._seen, self._moved_at = seen, now
        self._poll_s = _poll_interval(file)  # `apply` may have changed it.
        is_stuck = now > self._moved_at + STUCK_S and not self._sits_out(status, now)
        trigger = trigger_of(status, is_stuck=is_stuck, poll_s=self._poll_s)
        if work_on_login():
            trigger = None
        if trigger is None or now == self._moved_at:
            self._busy_at = now
        # The driver may be between two steps, or about to hear that a setup has ended.
        needs_pass = any(node.state == "setup" and not node.starts_alone for node in status.nodes)
        if trigger and now <= self._busy_at + (SOON_S if needs_pass else 0.0):
            return False
        try:
            if self._is_probing and not self._hear_probe(run):
                return False
            self._is_outdated |= not self._job and self._define(file)
            if self._is_outdated:
                self._chain.renew(self._guard_s)
                self._is_outdated, self._armed_at = False, 0.0
            has_new_interval = self._poll_s != self._armed_poll_s
            if has_new_interval:
                run.update(pass_interval=self._poll_s)
            is_same = _events(trigger) == _events(self._armed) and not has_new_interval
            if not is_same or (not self._job and now > self._armed_at + self._guard_s / 2):
                self._arm(trigger, adds_backup=trigger is not None)
        except (OSError, ProviderError) as error:
            self._warn(f"the reconciler's next pass cannot be queued yet: {error}")
            self._due = now + RETRY_S
            return False
        if trigger is None or self._is_probing:
            return False
        self._marks.close()
        self._forget_failures()
        self._save_waits(status)
        return _progress(look()) == seen

    def _waits(self, status: RunStatus) -> dict[str, pass_waits.LeftWait]:
        """Return the waits that this pass would leave unfinished if it ended now."""
        if self._earlier_waits is None:  # Not earlier, since another pass may have held the lock.
            self._earlier_waits = pass_waits.read(self._folder.path)
            self._saved_waits = self._earlier_waits
        waiting = (n for n in status.nodes if _trigger_of_node(n, status, self._poll_s) is None)
        return pass_waits.after_pass(self._earlier_waits, waiting, is_counted=bool(self._job))

    def _save_waits(self, status: RunStatus) -> None:
        waits = self._waits(status)
        if waits != self._saved_waits:
            with suppress(OSError, UnicodeError):  # A full disk must not keep the pass from ending.
                self._folder.write(pass_waits.FILE, msgspec.json.encode(waits))
                self._saved_waits = waits

    def _sits_out(self, status: RunStatus, now: float) -> bool:
        """Return whether this pass stays for the timeout of a wait that earlier ones have left."""
        if not self._job or now > self._moved_at + pass_waits.seconds_to_stay(self._waits(status)):
            return False
        if self._folder.is_wanted():  # A subcommand waits for the run's lock.
            return False
        if self._exit_by is None:
            self._exit_by = now + self._time_left() - EXIT_S
        return now < self._exit_by

    def _time_left(self) -> float:
        """Return the seconds until the wall time of this pass, or 0 if Slurm does not say."""
        with suppress(ProviderError, KeyError):
            left = self._chain.jobs()[self._job].time_left
            return math.inf if left == "UNLIMITED" else seconds_on_clock(left) or 0.0
        return 0.0

    def _hear_probe(self, run: StoredRun) -> bool:
        """Check a trial job that was still queued at the start.  Return False if it has failed."""
        fault = self._probe_fault(has_tasks=True)
        self._is_probing = fault is None
        run.update(scheduled=fault == "")
        if fault:
            self._is_off = True
            self._warn(_refusal(fault))
            run.update(pass_name="")
            self.end()
        return not fault

    def _arm(self, trigger: PassTrigger | None, *, adds_backup: bool = False) -> None:
        """Have the next pass start on `trigger`, or with None when this reconciler has died."""
        guard = PassTrigger((self._job,)) if self._job else PassTrigger(seconds=self._guard_s)
        try:
            self._chain.arm(trigger or guard, adds_backup=adds_backup)
        except Throttled:
            if self._job:
                self._forget_failures()
                self._chain.requeue()
            raise
        self._armed, self._armed_at, self._armed_poll_s = trigger, monotonic(), self._poll_s

    def _forget_failures(self) -> None:
        with suppress(OSError):
            (self._folder.path / FAILURES_FILE).unlink()

    def abandon(self) -> None:
        """Cancel the passes after a failed start, unless an earlier reconciler has queued them."""
        if self._has_begun_chain:
            self.end()

    def end(self) -> None:
        """Cancel the later passes.  A pass that starts anyway finds no run, and ends at once."""
        self._marks.close()
        try:
            self._chain.clear()
        except ProviderError as error:
            self._warn(f"{error}; `scancel --name={self._chain.name}` ends the reconciler's jobs")


def _poll_interval(file: LoadedShape) -> float:
    """Return the seconds of the longest `poll_interval` among the providers of the groups."""
    given = (file.providers[g.provider].settings.get("poll_interval") for g in file.shape.groups)
    return max((duration("poll_interval", i or 0).total_seconds() for i in given), default=0.0)


def _events(trigger: PassTrigger | None) -> object:
    return trigger and (trigger.dependency, trigger.seconds is None, trigger.earliest)


def _progress(status: RunStatus) -> object:
    return [(node.state, node.attempt, node.machine, node.starts_alone) for node in status.nodes]


def _refusal(fault: str) -> str:
    return f"Slurm cannot run the reconciler: {fault}; change that, or {WITHOUT_PASSES}"
