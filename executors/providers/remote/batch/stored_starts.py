"""Lets a queued job start and end without a reconciler.

The job's life begins while its machine is still queued.  The agent on the login host puts the job's
files into its folder on the shared disk, and stores the start request there; see
`node/agent/stored_start.py`.  As for any life, the state thus records that the command may run
before it does.  The session then waits.  It attaches when the machine is listed as running, and
reads the command's end from the disk if the machine has already ended.
"""

import asyncio
import base64
import hmac
import json
import math
import shlex
from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.machines import Starter, Throttled
from cluster_reconciler.executors.node.agent.stored_start import STORED, TAKEN
from cluster_reconciler.executors.node.keeper.life import LIFE_FILE
from cluster_reconciler.executors.node.machine import LAG_S
from cluster_reconciler.executors.provider import BootstrapContext, ProviderError, Wait
from cluster_reconciler.executors.providers.common.keeper_program import (
    python_line,
    stored_start_program,
)
from cluster_reconciler.executors.providers.digest import life_digest
from cluster_reconciler.executors.providers.remote.agent.link import Message, Unreachable
from cluster_reconciler.executors.providers.remote.agent.node import (
    RemoteNode,
    Session,
    unbegun_end,
)
from cluster_reconciler.executors.providers.remote.batch.queue_poller import (
    NEXT_LISTING,
    UNLISTED,
    QueueRecord,
    wait_in_queue,
)
from cluster_reconciler.executors.providers.remote.clock import monotonic
from cluster_reconciler.executors.providers.remote.machines.leases import Leases
from cluster_reconciler.executors.providers.remote.machines.shared_disk import SharedDisk
from cluster_reconciler.executors.providers.remote.machines.verdicts import listed_success
from cluster_reconciler.executors.providers.remote.pacing import in_background
from cluster_reconciler.executors.providers.state_dir import user_text
from cluster_reconciler.executors.redaction.secret_references import (
    ReferenceUnresolved,
    parts_to_hide,
    resolve_env,
)
from cluster_reconciler.executors.redaction.secret_words import secrets_of
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootSpec,
    BootstrapObserved,
    BootstrapSessionSpec,
    BootstrapStage,
    CommandEnded,
    EndCause,
    HostEndpoint,
    LifeEnd,
    LogicalNodeSpec,
    WaitKind,
)
from cluster_reconciler.messages.addresses import group_of, references_in
from cluster_reconciler.messages.lives import ANY_LIFE
from cluster_reconciler.messages.pools import is_pool

PRIVATE_BYTES_MAX = 100_000
"""The size limit for a job's variables and secrets.  They are passed in one environment variable,
which Linux limits to 128 kB.
"""
AWAY_S = 10.0
FEW, BRIEF_S = 8, 3.0
"""These values avoid connecting to very short jobs in a large run.

If there are more than `FEW` machines, a job that started by itself must run for `BRIEF_S` seconds
before the reconciler connects to it.
"""

_STARTER = """folder=$1 start={taken} refusals=
until
  for path in "${{folder%/*/*}}" "${{folder%/*}}" "$folder"; do true <"$path"; done
  mv "$folder/{stored}" "$folder/{taken}"
do
  [ -e "$folder/{life}" ] && exit
  true <"$folder/{stored}" && refusals=x$refusals
  [ "$refusals" = xxx ] && start={stored} && break
  sleep 1
done 2>/dev/null
{{ cat "$folder/$start" && cat; }} | {{ shift; "$@" /bin/sh -c {python}; }}"""
"""The script with which a job waits for its stored start, takes it, and runs it.

Opening the folders makes NFS forget that a name was missing.  If the file cannot be renamed, its
program still runs, but only to end the job with `UNWRITABLE`.
"""


class Awaiting(Struct):
    """A request to start a command on a machine to which the reconciler has not connected yet."""

    asked: BootstrapSessionSpec
    context: BootstrapContext
    storing: asyncio.Task[None] | None = None
    is_stored: bool = False
    is_due: bool = False
    """Whether the start request must be written to the shared disk again, because it has changed or
    the last write failed.
    """
    running_since: float = math.inf
    is_unwanted: bool = False
    """Whether the start is to be withdrawn, unless the machine has taken it."""


class StoredStarts:
    """Stores start requests on the shared disk, so that queued jobs can start without a reconciler.

    Any thread may call it, but calls for one attempt must not overlap.
    """

    def __init__(self, leases: Leases[QueueRecord], disk: SharedDisk) -> None:
        self._leases, self._disk, self._runner = leases, disk, leases.records.runner
        self._links = self._runner.links
        self._runner.withdraw_start = self.withdraw_start
        self._awaiting: dict[AttemptIdentity, Awaiting] = {}
        self._latest: dict[AttemptIdentity, BootstrapSessionSpec] = {}
        """The latest request to start each attempt's command, whether it was saved on the shared
        disk or sent to the machine.
        """

    def starter(self, identity: AttemptIdentity, spec: LogicalNodeSpec) -> Starter | None:
        """Build the script and data that let a queued batch job start its command even if no
        reconciler is running by then.  Return None if this node needs a reconciler to start.

        Raises Throttled if the cluster's login host cannot be reached, and ProviderError if that
        host has no suitable Python.
        """
        boot, settings = spec.boot_with_values, self._links.settings
        if not settings.finishes_jobs or is_pool(spec) or not _may_start(boot):
            return None
        try:
            env = resolve_env(boot.env, boot.env_file)
        except ReferenceUnresolved:
            return None  # The session's start reports this error.
        private = json.dumps(
            {"env": {**env}, "secrets": sorted(parts_to_hide(secrets_of(boot, env)))}
        )
        if len(private) > PRIVATE_BYTES_MAX:
            return None
        try:
            folder = self._disk.folder_before_id(identity)
        except ProviderError as error:
            if error.error.needs_user:
                raise
            raise Throttled(str(error), retry_after=AWAY_S) from error
        return Starter(starter_script(settings.python), folder, private, _tag_of(boot, env))

    def has_session(self, record: QueueRecord) -> bool:
        """Return whether this reconciler process has been asked to start a command on this batch
        machine.
        """
        return record.identity in self._latest

    def prepare(self, record: QueueRecord, machine: str) -> bool:
        """Create the folder on the shared disk in which a batch job will look for its command.
        Return whether that succeeded.

        A job that starts its command leaves traces there, so an untouched folder proves that the
        command never ran.
        """
        with suppress(ProviderError):
            tags = self._runner.tags(record.identity, record.spec)
            self._links.run(self._disk.ask("prepare_start", record, machine, tags=tags))
            record.has_stored_start = True
        return record.has_stored_start

    def had_stored_start(self, record: QueueRecord, machine: str) -> bool:
        """Return whether a batch job that has now ended had start instructions waiting on the
        shared disk.

        If so, it may have run while no reconciler was watching, and left its result on that disk.
        """
        if not record.lifecycle.is_job:
            return False
        with suppress(ProviderError):
            outcome = self._links.run(self._disk.outcome(record.identity, machine))
            record.has_stored_start |= outcome["has_stored_start"]
        return record.has_stored_start

    # -- the session ------------------------------------------------------------------------------

    def start(
        self, record: QueueRecord, asked: BootstrapSessionSpec, context: BootstrapContext
    ) -> bool:
        """Try to hand a queued batch job its command through the shared disk, so that the job can
        start without a reconciler.

        Return True if the command is now being written there in the background.  Return False if
        the caller must send it over a connection instead: either we have already reached the
        machine, or this job does not look on the disk.
        """
        self._latest[record.identity] = asked
        if record.has_had_login or record.answers or not _is_alone(record):
            return False
        record.has_stored_start = True
        self._awaiting[record.identity] = awaiting = Awaiting(asked, context)
        self._begin_storing(record, awaiting)
        return True

    def withdraw_start(self, identity: AttemptIdentity) -> None:
        """Withdraw a start in the background.  If that comes in time, the job's life ends."""
        awaiting = self._awaiting.get(identity)
        record = self._leases.records.get(identity)
        if awaiting is None or record is None or awaiting.is_unwanted:
            return
        awaiting.is_unwanted = True
        awaiting.is_due = True
        in_background("withdrawal", partial(self.follow, record))

    def _begin_storing(self, record: QueueRecord, awaiting: Awaiting) -> None:
        session = self._runner.new_session(record.spec, awaiting.asked, awaiting.context, "")

        async def begin() -> None:
            is_current = self._awaiting.get(record.identity) is awaiting and not record.cause
            if is_current and awaiting.storing is None:
                awaiting.is_due = False
                awaiting.storing = asyncio.create_task(self._store(record, awaiting, session))

        self._links.run(begin())

    async def _store(self, record: QueueRecord, awaiting: Awaiting, session: Session) -> None:
        asked = awaiting.asked
        life = session.life or ANY_LIFE
        tag = _tag_of(asked.boot, awaiting.context.env)
        is_fit = record.starts_alone == tag and _may_start(asked.boot)
        record.waits(Wait("the storing of its start on the shared disk"))
        try:
            # ANY_LIFE follows what an earlier reconciler stored.
            needs_start = life != ANY_LIFE and not awaiting.is_unwanted
            if needs_start and is_fit:
                async with self._disk.on_login_host(record, asked.lease_id) as node:
                    program = await asyncio.to_thread(stored_start_program)
                    await node.store_start(session, base64.b64encode(program).decode())
            elif needs_start:
                withdrawal = await self._disk.ask("withdraw", record, asked.lease_id, life=0)
                if withdrawal["is_unused"]:
                    why = "its queued job has other variables, or is for another kind of group"
                    session.end_life(LifeEnd(life, EndCause.STOPPED, why, is_last=True))
                    return
            if awaiting.is_unwanted:  # That may have changed during the storing.
                withdrawal = await self._disk.ask("withdraw", record, asked.lease_id, life=0)
                if withdrawal["is_unused"]:
                    why = "it is still queued, and its group has reached max_failures"
                    session.end_life(LifeEnd(life, EndCause.STOPPED, why, is_unfit=True))
                    return
            awaiting.is_stored = True
        except Unreachable:
            awaiting.is_due = True
        except ProviderError as error:
            logger.warning(
                "{} starts only while a reconciler runs: {}", record.identity.node, error
            )
        awaiting.storing = None
        in_background("stored start", partial(self._show_or_attach, record, awaiting))

    def follow(self, record: QueueRecord) -> None:
        """Move a waiting batch job forward after each poll of the scheduler.

        Rewrite the job's start instructions on the shared disk if they are missing or out of date.
        Once the job runs, connect to it.
        """
        self._let_start(record)
        awaiting = self._awaiting.get(record.identity)
        if awaiting is None or record.cause:
            return
        boot = awaiting.asked.boot
        amended = self._runner.amended.get(record.identity)
        if amended is not None and amended != boot.lifecycle:
            awaiting.asked = replace(awaiting.asked, boot=replace(boot, lifecycle=amended))
            awaiting.is_due = True
        if awaiting.is_due and awaiting.storing is None:
            with suppress(ProviderError):  # The provider is closed.
                self._begin_storing(record, awaiting)
        self._show_or_attach(record, awaiting)

    def _let_start(self, record: QueueRecord) -> None:
        """Tell a waiting node to start its command if its whole gang (the nodes that must start
        together) has finished setup.

        The reconciler has to do this where the nodes share no disk, because they cannot see each
        other's progress.
        """
        node = record.node
        group = group_of(record.identity.node)
        session = node.session if node else None
        if not (node and session and session.awaits_gang):
            return
        life = session.asked.life
        if not life:
            return
        records = self._leases.records.of_run(record.identity.run_id)
        gang = (
            self._runner.session(other.identity)
            for other in records
            if group_of(other.identity.node) == group
        )
        count = sum(
            member.life == session.life and member.awaits_gang is not None
            for member in gang
            if member
        )
        if str(count) == life.variables.get("WORLD_SIZE"):
            in_background("gang", partial(self._send_all_at_start, node, life.number))

    def _send_all_at_start(self, node: RemoteNode, life: int) -> None:
        with suppress(ProviderError):  # The next listing tries again.
            self._links.run(node.link.ask("all_at_start", name=node.name, life=life))

    def _show_or_attach(self, record: QueueRecord, awaiting: Awaiting) -> None:
        entry = record.listed
        is_storing = awaiting.storing is not None
        if self._awaiting.get(record.identity) is not awaiting or record.cause:
            return
        if entry is not None and entry.alive and entry.address is not None:
            now = monotonic()
            awaiting.running_since = min(awaiting.running_since, now)
            may_wait = is_storing or (awaiting.is_stored and len(self._leases.records) > FEW)
            # A long upload moves to the machine's own link, since the machine ends without a link.
            if not may_wait or now >= awaiting.running_since + BRIEF_S:
                in_background("attach", partial(self._attach, record, awaiting))
        elif is_storing:
            return
        elif entry is not None and entry.never_starts:
            why = f"its machine cannot start: {entry.waiting or entry.cause}"
            wait = Wait(f"a change, since {why}", kind=WaitKind.NEVER_STARTS, obstacle=why)
            record.waits(replace(wait, starts_alone=awaiting.is_stored))
        else:
            unlisted = NEXT_LISTING if self._leases.listing.is_slow else UNLISTED
            wait = wait_in_queue(entry) if entry and entry.is_queued else unlisted
            record.waits(replace(wait, starts_alone=awaiting.is_stored))

    def _attach(self, record: QueueRecord, awaiting: Awaiting) -> None:
        with record.lock, suppress(ProviderError):  # The next listing tries again.
            if self._awaiting.get(record.identity) is awaiting:
                self._links.run(_cancel(awaiting))
                record.waits(None)
                self._leases.start(awaiting.asked, awaiting.context)
                del self._awaiting[record.identity]

    def configure(self, record: QueueRecord, machine: str, node: RemoteNode) -> None:
        """Register a callback for when `node` connects to a batch job that can start without us.

        Such a job reads its command from the shared disk.  The callback discards that stored
        command and reports the machine's address.  Call this on the event loop thread.
        """

        def has_attached() -> None:
            if (session := node.session) is None:
                return
            if record.starts_alone:
                session.add_setup()
            if record.has_stored_start and not record.has_had_login:
                record.has_had_login = True
                link = node.link
                endpoint = HostEndpoint(link.peer_host, link.name, hardware=record.host or None)
                _report_endpoint(session.context, endpoint)
                in_background("bypass", partial(self._bypass, record, machine))

        node.on_attach.append(has_attached)

    def _bypass(self, record: QueueRecord, machine: str) -> None:
        """Discard the start instructions that were left for a batch job on the shared disk.  The
        reconciler is now connected to the job's machine and starts the command itself.

        If the job never picked up the instructions, warn that the disk does not seem to be shared.
        """
        with suppress(ProviderError):
            if self._links.run(self._disk.ask("bypass", record, machine))["was_stored"]:
                self._links.notices.warn(
                    f"stored starts at {self._runner.kind}",
                    f"the jobs of provider {self._runner.kind} do not see the state_dir of the "
                    "login host, so a queued one starts its command only while a reconciler runs; "
                    "set state_dir to a folder that they share",
                )
                self._links.run(self._disk.compare_views(record, machine))

    # -- the end ----------------------------------------------------------------------------------

    def stop(self, record: QueueRecord, machine: str, life: int) -> LifeEnd | None:
        """Cancel the command that was left on the shared disk for a queued batch job.

        If the job had not picked it up, return a result that says that the command never ran.  If
        the command may have started, return None: the caller must stop it on the machine.

        If the cancellation could not be written, the result has `is_last` set, which makes the
        reconciler destroy the machine.  Raises ProviderError.
        """
        with record.lock:
            awaiting = self._awaiting.pop(record.identity, None)
        if awaiting is not None:
            self._links.run(_cancel(awaiting))
            record.waits(None)
        if record.has_had_login or not _is_alone(record):
            return None
        record.has_stored_start = True
        try:
            withdrawal = self._links.run(self._withdraw(record, machine, life))
        except ProviderError as error:
            raise ProviderError(f"its start cannot be withdrawn: {error}", retry_after=0) from error
        if isinstance(withdrawal, LifeEnd):
            return withdrawal
        if not withdrawal["is_unused"]:
            return None
        return unbegun_end(self._runner.session(record.identity), life, withdrawal["fault"])

    async def _withdraw(self, record: QueueRecord, machine: str, life: int) -> Message | LifeEnd:
        """Withdraw the stored start, and return the answer of the login host.

        If the scheduler has recorded a success that the disk does not show, wait for the disk,
        which also has the outputs.  Return that success if the files never appear.
        """
        while True:
            withdrawal = await self._disk.ask("withdraw", record, machine, life=life)
            success = listed_success(record.listed, life)
            if success is None or withdrawal["has_end"] or life == ANY_LIFE:
                return withdrawal
            record.dead_since = record.dead_since or monotonic()
            if monotonic() > record.dead_since + LAG_S:
                return success
            record.waits(Wait("its result to appear on the shared disk"))
            await asyncio.sleep(1)

    def report_end(self, record: QueueRecord, context: BootstrapContext, reason: str) -> None:
        """Report the command's result after its machine has ended, reading it from the shared disk.
        If there is no result, report the node as lost.
        """
        asked = self._latest.get(record.identity)
        if asked is None or record.answers or not _is_alone(record):
            context.lost(reason)
        else:
            in_background("stored end", partial(self._read_end, record, asked, context, reason))

    def _read_end(
        self,
        record: QueueRecord,
        asked: BootstrapSessionSpec,
        context: BootstrapContext,
        reason: str,
    ) -> None:
        end = None
        self._leases.expiry.verdicts.recall(record, asked.lease_id)
        with suppress(ProviderError):  # The stop asks again.
            end = self._links.run(self._end_on_disk(record, asked, reason))
        record.waits(None)
        code = record.listed.exit_code if record.listed else None
        if end is None or (record.exit.is_unreliable(end) and code != end.exit_code):
            context.lost(reason)
            return
        if record.host and not record.has_had_login:
            _report_endpoint(context, HostEndpoint(record.host, hardware=record.host))
        context.report(CommandEnded(context.session_id, end))

    async def _end_on_disk(
        self, record: QueueRecord, asked: BootstrapSessionSpec, reason: str
    ) -> LifeEnd | None:
        life = asked.life.number if asked.life else ANY_LIFE
        machine = asked.lease_id
        if (awaiting := self._awaiting.get(record.identity)) is not None:
            await _cancel(awaiting)
        withdrawal = await self._withdraw(record, machine, life)
        if isinstance(withdrawal, LifeEnd):
            return withdrawal
        if withdrawal["is_unused"]:
            is_blamed = self._leases.orders.blame_host(record)
            return LifeEnd(life, EndCause.START, reason, is_unfit=True, is_last=is_blamed)
        if withdrawal.get("life", life) < life:
            return LifeEnd(life, EndCause.STOPPED, reason, is_last=True)
        if withdrawal.get("digest") != life_digest(asked):
            return None
        end = await self._leases.expiry.end_on_disk(self._disk, record, machine)
        # Leave `is_last` to the stop.  Set here, it would keep a bad host from being blamed.
        return replace(end, is_last=False) if end and end.cause is EndCause.EXIT else end

    def forget(self, identity: AttemptIdentity) -> None:
        """Forget the requests to start this node's command, once its machine is gone."""
        self._latest.pop(identity, None)
        self._awaiting.pop(identity, None)


def starter_script(python: str) -> str:
    """Return the script of a `Starter` for machines whose interpreter is `python`."""
    line = shlex.quote(python_line(python))
    return _STARTER.format(python=line, stored=STORED, taken=TAKEN, life=LIFE_FILE)


def _is_alone(record: QueueRecord) -> bool:
    return bool(record.starts_alone or record.has_stored_start)


def _may_start(boot: BootSpec) -> bool:
    """Return whether the node is a job that can start without a reconciler.

    A job that refers to other nodes cannot, because their addresses are not known yet.
    """
    job = boot.lifecycle
    return job is not None and job.is_job and not any(references_in(boot.env))


async def _cancel(awaiting: Awaiting) -> None:
    if (task := awaiting.storing) is not None:
        task.cancel()
        await asyncio.wait([task])


def _report_endpoint(context: BootstrapContext, endpoint: HostEndpoint) -> None:
    stage = BootstrapStage.SSH_READY
    context.report(BootstrapObserved(context.session_id, stage, endpoint=endpoint))


def _tag_of(boot: BootSpec, env: Mapping[str, str]) -> str:
    """Hash the settings that are fixed once a batch job is submitted: its environment variables,
    and whether it starts together with other nodes.

    The result goes into the job's tags, which other users can read.  So it is an HMAC: a plain hash
    would let them brute-force short secrets in the environment.
    """
    gang = "gang" if boot.lifecycle and boot.lifecycle.together else ""
    text = (gang + json.dumps({**env}, sort_keys=True)).encode()
    return hmac.new(user_text(create=True).encode(), text, "sha256").hexdigest()[:16]
