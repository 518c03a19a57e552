"""Implements `Machines` and the provider for Slurm: submits, lists and cancels jobs."""

import json
import re
import shlex
import sys
import threading
from collections.abc import Collection, Mapping, Sequence
from datetime import timedelta
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any

from cluster_reconciler.executors.durations import duration
from cluster_reconciler.executors.fleet import Demand
from cluster_reconciler.executors.machines import (
    Address,
    CommandAddress,
    Machine,
    NeverOrdered,
    Pace,
    Starter,
    Throttled,
    Traits,
)
from cluster_reconciler.executors.node.batch.first_process import UNATTENDED
from cluster_reconciler.executors.outages import JobNews
from cluster_reconciler.executors.provider import BootstrapContext, ProviderError
from cluster_reconciler.executors.providers.common.first_process import (
    first_command,
    handover_words,
    unused_timeout,
)
from cluster_reconciler.executors.providers.common.keeper_program import in_new_python
from cluster_reconciler.executors.providers.remote import clock
from cluster_reconciler.executors.providers.remote.agent.runner import full_path
from cluster_reconciler.executors.providers.remote.machines.checked_machines import SETTLE_TIME
from cluster_reconciler.executors.providers.remote.machines.listing import SLOW_S, QueueListing
from cluster_reconciler.executors.providers.remote.machines.unfit_hosts import UnfitHosts
from cluster_reconciler.executors.providers.remote.provider import MachinesProvider
from cluster_reconciler.executors.providers.remote.transport.host_names import parse_host
from cluster_reconciler.executors.providers.slurm import allocations, diagnosis, jobs, partitions
from cluster_reconciler.executors.providers.slurm.accounts import JobAccounting
from cluster_reconciler.executors.providers.slurm.builds import LoginBuilds
from cluster_reconciler.executors.providers.slurm.clients import Clients
from cluster_reconciler.executors.providers.slurm.gangs import Gangs
from cluster_reconciler.executors.providers.slurm.limits import QueueLimits
from cluster_reconciler.executors.providers.slurm.records import Submissions
from cluster_reconciler.executors.providers.slurm.request import (
    SlurmOptions,
    comment_in,
    excluding,
    exporting,
    further_options,
    sbatch_options,
    shares_job,
)
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.executors.renting import Finding
from cluster_reconciler.executors.requirements import WITHOUT_INSTALL
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootstrapSessionSpec,
    CommandEnded,
    CreateDeferred,
    DesiredNodeShape,
    DestroyHandle,
    Disposition,
    FetchAnswer,
    LeaseCreated,
    LeaseFacts,
    LogicalNodeSpec,
    RunId,
    RunNodeGroupSpec,
)
from cluster_reconciler.messages.uncoded import split_cause

HOSTS_S = 60.0
"""The seconds for which the host list from `sinfo` is cached."""
_FIRST = "job"
"""The base name for the socket of our init process in a Slurm job.  The job's id is added to make
the socket's name unique.
"""

_SCRIPT = """#!/bin/sh
{exit_if_requeued}
cd 2>/dev/null
unset SLURM_EXPORT_ENV
first() {{ {starter}exec {first}; }}
{shortcut}
said=$({trial} 2>&1)
code=$?
[ $code = {unattended} ] && first
said=$(printf '%s\\n' "$said" | tail -n 1 | cut -c -300)
scontrol update JobId="$SLURM_JOB_ID" Comment={comment}"$said"
exit $((code ? code : 1))
"""
"""The batch script of a single node's Slurm job.

It execs our init process, because Slurm sends SIGTERM only to the script's own process.  To leave
nothing behind, the job has no output file.  Startup errors are instead caught by a trial run of the
init process, and written to the job's comment, where `squeue` shows them.  A failed trial never
exits with 0, which would count as the command's success.

`--export` limits what Slurm stores.  Through SLURM_EXPORT_ENV it would also keep the node's `env`
and Python environment from the tasks of the command's `srun`.
"""
_PRIVATE = "CLUSTER_RECONCILER_PRIVATE"
"""The environment variable that carries a queued job's variables and secrets.  Slurm hides a job's
environment from other users, and most sites keep it out of their accounting.
"""
_STARTER = """
private=${private}; unset {private}
ends=${{SLURM_JOB_END_TIME:-$(SLURM_TIME_FORMAT=%s squeue -h -j "$SLURM_JOB_ID" -O EndTime)}}
export SLURM_JOB_END_TIME="${{ends%% *}}"
[ "$private" ] && printf '%s\\n' "$private" "$ends" |
  /bin/sh -c {script} sh "$folder" {handover} &
"""
"""The batch script lines that start a job's command without a reconciler.  They pass on the job's
secrets and end time.

Slurm releases before 23.02 have no variable for the end time, so `squeue` is the fallback.  The
secrets go through the shell's built-in `printf`, so that `ps` does not show them.
"""
_NEW = '*"Python 3."[89].* | *"Python 3."[1-9][0-9].*'
"""A shell pattern for the output of `python -V` in a supported version."""
_SHORTCUT = """case $({version} 2>&1) in {new}) first ;; esac"""
"""The batch script lines that skip the trial run of our init process if `python -V` shows a
supported version.

That check is ten times faster, and still detects a missing Python or shared library.  The lines are
left out once a job has failed without an error message.
"""


class SlurmMachines:
    """Submits, lists and cancels Slurm jobs.  Implements `Machines`.

    A machine is a whole job, or one host of a job that several nodes share.  Its tags are stored in
    the job's comment, unless the user sets that, and in `Submissions`.
    """

    kind = "slurm"
    settle_time: timedelta

    def __init__(
        self,
        clients: Clients,
        *,
        python: str,
        poll_s: float,
        timeout: float,
        run_name: str = "",
        state_dir: str = "",
    ) -> None:
        """Prepare to submit and track Slurm jobs, running Slurm's commands through `clients`.

        `poll_s` is the minimum number of seconds between two listings of the queue.  A job that has
        just started exits after `timeout` seconds if it has no command to run and no reconciler has
        connected.
        """
        self._clients, self._python, self._timeout = clients, python, timeout
        self._prefix = re.sub(r"[^\w.-]", "-", run_name)[:24] + "." if run_name else ""
        self._state_dir = state_dir
        self.folder = default_state_dir() / "slurm-jobs" / clients.cluster()
        self._records = Submissions(self.folder)
        self.traits = Traits(
            Pace(list=poll_s),
            lists_addresses=True,
            is_free=True,
            lists_ends=True,
            shared_disk=clients.login or CommandAddress((), name="the login node"),
            noun="job",
        )
        self.close = clients.close
        self._limits = QueueLimits(clients.output, self._all_hosts)
        self.accounts = JobAccounting(clients.output, f"{self._prefix}cr-")
        self.keep_records = self._records.keep_ended
        self.gangs: Gangs | None = None
        self._allocations = allocations.Allocations(clients.output, self._machine, self._all_hosts)
        self._lock = threading.Lock()
        self._asking = threading.Lock()
        self._hosts: tuple[float, list[partitions.PartitionHosts]] | None = None
        self._listed: dict[str, jobs.Job] = {}
        self._listed_at: float | None = None
        self._needs_trial = False
        self._submitted: set[str] = set()
        """The ids of the submitted jobs that have not appeared in a listing yet."""

    def create(self, name: str, tags: Mapping[str, str], shape: DesiredNodeShape) -> str:
        """Submit a job for the node, and return its machine id."""
        return self._submit(name, tags, self._sbatch_words(SlurmOptions.of(shape.options)))

    def create_avoiding(
        self, name: str, tags: Mapping[str, str], shape: DesiredNodeShape, hosts: Collection[str]
    ) -> str:
        """Submit a Slurm job that should not run on any of `hosts`, and return its machine id.

        Slurm rejects the job if one of those hosts is unknown, or if no suitable host would be
        left.  In that case the job is submitted again without excluding them.
        """
        return self.create_with_starter(name, tags, shape, hosts, None)

    def create_with_starter(
        self,
        name: str,
        tags: Mapping[str, str],
        shape: DesiredNodeShape,
        hosts: Collection[str],
        starter: Starter | None,
    ) -> str:
        """Submit a Slurm job that avoids `hosts` if possible, and return its machine id.

        `starter` is an optional script with which the job starts the node's command even if no
        reconciler is running.
        """
        words = self._sbatch_words(SlurmOptions.of(shape.options))
        try:
            if hosts:
                return self._submit(name, tags, excluding(words, hosts), starter)
        except ProviderError as error:
            if isinstance(error, Throttled) or error.error.disposition is not Disposition.DEFINITE:
                raise
        return self._submit(name, tags, words, starter)

    def _submit(
        self,
        name: str,
        tags: Mapping[str, str],
        words: Sequence[str],
        starter: Starter | None = None,
    ) -> str:
        for_all = partial(self._allocations.submit, partial(self._sbatch, name), tags, words)
        shared = self.gangs and self.gangs.create(tags, for_all)
        return shared or self._sbatch(name, tags, words, [starter] if starter else [])

    def _sbatch(
        self,
        name: str,
        tags: Mapping[str, str],
        words: Sequence[str],
        starters: Sequence[Starter],
    ) -> str:
        # Sites check and bill by the exact comment, so only our record then has the tags.
        comment = comment_in(words) or json.dumps(dict(tags), separators=(",", ":"))
        script = self._script(comment, allocations.size_of(tags), starters)
        variable = (_PRIVATE, starters[0].private) if starters else None
        words = exporting(words, _PRIVATE) if starters else words
        name = self._prefix + name
        options = f"--job-name={name}", f"--comment={comment}", *words
        self._limits.expect(name, words)
        with self._lock:
            record = self._records.begin(name, tags, must_save=bool(comment_in(words)))
        try:
            job = self._clients.submit(options, script, variable)
        except ProviderError as error:
            if isinstance(error, Throttled) or error.error.needs_user:  # No job is on its way.
                with self._lock:
                    self._records.discard(record)
            raise
        with self._lock:
            self._records.confirm(record, job)
            self._submitted.add(job)
        return job

    def has_unanswered(self, run_id: RunId) -> bool:
        """Return whether a job of the run may be on its way into the queue."""
        with self._lock:
            return self._records.has_unanswered(run_id)

    def _script(self, comment: str, members: int, starters: Sequence[Starter]) -> str:
        first = first_command(self._python, _FIRST, self._timeout)
        begins = ""
        if starters:
            handover = shlex.join(handover_words(self._python, _FIRST))
            script = shlex.quote(starters[0].script)
            begins = _STARTER.format(private=_PRIVATE, script=script, handover=handover)
        if members > 1:
            # A start that was taken counts as a try, so a host without Python must not take it.
            trial = shlex.quote(in_new_python(""))
            begins = begins and f"\n{self._python} -I -S -c {trial} || exit{begins}"
            return allocations.script(first, comment, starters, begins)
        if starters:
            machine_id = allocations.machine_id("$SLURM_JOB_ID", 0) if members else "$SLURM_JOB_ID"
            begins = f"folder={shlex.quote(starters[0].folder)}{machine_id}{begins}"
        version = shlex.join(("/bin/sh", "-c", f"exec {self._python} -V"))
        return _SCRIPT.format(
            exit_if_requeued=jobs.EXIT_IF_REQUEUED,
            first=shlex.join(first),
            starter=begins,
            shortcut="" if self._needs_trial else _SHORTCUT.format(version=version, new=_NEW),
            trial=shlex.join(first_command(self._python, "trial", 0)),
            unattended=UNATTENDED,
            comment=shlex.quote(comment + jobs.NOTE),
        )

    def _sbatch_words(self, options: SlurmOptions) -> Sequence[str]:
        try:
            wanted, gpu_type, feature = options.resources, "", ""
            if model := wanted.gpu_model:
                hosts, partition = self._all_hosts(), options.partition
                gpu_type, feature = partitions.name_of_model(hosts, partition, model, wanted.gpus)
            if feature and "constraint" in dict(further_options(options.sbatch)):
                raise ProviderError(
                    f"this cluster names {model} by the feature {feature}, and sbatch takes only "
                    f"one --constraint; add the feature to yours, and write gpu = {wanted.gpus}",
                    needs_user=True,
                )
            given = sbatch_options(options, gpu_type, feature)
        except ValueError as error:  # A shape that a program has made may be unchecked.
            raise ProviderError(f"shape.options: expected {error}", needs_user=True) from None
        # Of several --nodes, sbatch keeps the last.
        return "--nodes=1", "--no-requeue", "--output=/dev/null", *given

    def _all_hosts(self) -> Sequence[partitions.PartitionHosts]:
        with self._asking:
            if self._hosts is None or monotonic() > self._hosts[0] + HOSTS_S:
                words = "sinfo", "--all", "--noheader", f"--format={partitions.FORMAT}"
                self._hosts = monotonic(), partitions.read(self._clients.before_submit(*words))
            return self._hosts[1]

    def list(self, tags: Mapping[str, str]) -> Sequence[Machine]:
        """Return the machines with these tags, including jobs that ended in the last few
        minutes."""
        ours = (job for job in self._jobs().values() if tags.items() <= job.tags.items())
        return [machine for job in ours for machine in self._allocations.machines(job)]

    def _machine(self, job: jobs.Job) -> Machine:
        return job.machine(self._address(job), self._limits.misfit(job))

    def _jobs(self) -> Mapping[str, jobs.Job]:
        began = monotonic()
        output = self._clients.output(
            "squeue", "--me", "--all", "--states=all", "--noheader", f"--Format={jobs.FORMAT}"
        )
        every = [job for job in map(jobs.Job.read, output.split("\n")) if job]
        self._clients.peers.look_up(job.host for job in every)
        with self._lock:
            listed = self._records.recognise(every)
            self._needs_trial |= any(job.has_failed_silently for job in listed.values())
            if self._listed_at is None or began > self._listed_at:
                self._listed, self._listed_at = listed, began
                self._submitted -= {job.id for job in every}
        return listed

    def _address(self, job: jobs.Job) -> CommandAddress:
        return self._clients.step(job.id, job.host, handover_words(self._python, _FIRST))

    def address(self, machine: str) -> Address | None:
        """Return the `srun` address of a running machine, or None."""
        return next((entry.address for entry in self.list({}) if entry.id == machine), None)

    def destroy(self, machine: str) -> bool:
        """Cancel the machine's job, and return whether the job has already ended.

        Slurm reuses ids, so only a job that is recognised as ours is cancelled.
        """
        shared = allocations.shared_job(machine)
        job_id = shared or machine
        with self._asking:
            # List the jobs once if the id was not submitted here, as it may be an earlier
            # process's.
            if self._listed_at is None and job_id not in self._submitted:
                self._jobs()
        with self._lock:
            job = self._listed.get(job_id)
            if job.is_over if job else job_id not in self._submitted:
                return True
        if shared and self.gangs and self.gangs.is_left_to_others(machine):
            return False
        if not (job and job.state == "COMPLETING" and not job.was_requeued):
            self._clients.output("scancel", "--quiet", job_id)
        return False

    def diagnose(self, groups: Sequence[RunNodeGroupSpec]) -> Sequence[Finding]:
        """Run the `doctor` checks of the Slurm cluster for these groups."""
        findings = diagnosis.findings(
            self._clients,
            groups,
            self._sbatch_words,
            self._all_hosts,
            python=self._python,
            state_dir=self._state_dir,
        )
        return [*findings]

    def why_never(self, group: RunNodeGroupSpec) -> str:
        """Return why Slurm would never start the group's jobs, or "" if it may or does not say."""
        cause = self._why_never(group, hosts=1)
        if cause and group.count > 1 and shares_job(group.shape, group.boot):
            return self._why_never(group, hosts=group.count) and cause
        return cause

    def _why_never(self, group: RunNodeGroupSpec, *, hosts: int) -> str:
        try:
            options = SlurmOptions.of(group.shape.options)
            words = [*self._sbatch_words(options), *[f"--nodes={hosts}"] * (hosts > 1)]
            return diagnosis.why_never(self._clients, self._limits, options, words)
        except ProviderError as error:
            # Without `after`, the group's own `sbatch` reports this refusal at once.
            return str(error) if error.error.needs_user and group.after else ""


def _python3_or_ours() -> str:
    """Return a shell word for `python3`, or for this program's Python on a host where `python3` is
    missing or too old.  Compute nodes usually share the disk on which this program is installed.
    """
    if not Path(sys.executable or "").name.startswith("python"):  # As in a frozen program.
        return "python3"
    ours = shlex.quote(sys.executable)
    fallback = f"[ -x {ours} ] && echo {ours} || echo python3"
    return f'"$(case $(python3 -V 2>&1) in ({_NEW}) echo python3 ;; (*) {fallback} ;; esac)"'


class SlurmProvider(MachinesProvider):
    """Runs each node in a job of a Slurm cluster.  See docs/reference/machines/slurm.md."""

    def __init__(
        self,
        *,
        login: str | None = None,
        poll_interval: timedelta | float | None = None,
        settle_time: timedelta | float = SETTLE_TIME,
        python: str = "python3",
        ssh_config: Path | str | None = None,
        unattended: timedelta | float = 0,
        build_on_login: bool = False,
        **others: Any,  # noqa: ANN401
    ) -> None:
        """Create the provider.  This does not contact the cluster yet.

        - `login` is the SSH host on which to run Slurm's commands, or None to run them locally.
        - `settle_time` applies when `sbatch` times out, and so may or may not have submitted a job.
          It is how long to watch the queue for that job.
        - `build_on_login` builds the environment of `requirements` before a job is submitted.
        - `others` are passed on to `MachinesProvider`.

        Durations are timedeltas or seconds.  Raises ValueError or ProviderError.
        """
        try:
            host = parse_host(login) if login else None
        except ValueError as error:
            raise ValueError(f"login: expected {error}, found {login!r}") from None
        poll_s = duration("poll_interval", poll_interval or 0).total_seconds()
        away_s = duration("unattended", unattended).total_seconds()
        if python == "python3" and host is None:
            python = _python3_or_ours()
        clients = Clients(host, python, full_path(ssh_config) if ssh_config else None)
        machines = SlurmMachines(
            clients,
            python=python,
            poll_s=poll_s,
            timeout=unused_timeout(away_s, poll_s),
            run_name=others.get("run_name", ""),
            state_dir=str(others.get("state_dir") or ""),
        )
        machines.settle_time = duration("settle_time", settle_time)
        super().__init__(
            machines, python=python, ssh_config=ssh_config, unattended=unattended, **others
        )
        self._gangs = machines.gangs = Gangs(self._leases)
        self._leases.expiry.verdicts.accounted = machines.accounts.ended
        self._leases.orders.unfit = UnfitHosts(machines.folder / "unfit")
        self._keep_records = machines.keep_records
        self._has_unanswered = machines.has_unanswered
        self._why_never = machines.why_never
        self._lists_seldom = poll_s > SLOW_S
        self._builds: LoginBuilds | None = None
        if build_on_login:
            self._builds = LoginBuilds(
                clients, self._links, machines.folder / "built", self._groups
            )
        self.is_pass = False
        """Whether Slurm runs the reconciler, so that the previous one had the same records."""

    @property
    def lacks_shared_disk(self) -> bool:
        """Return whether the jobs have turned out not to see the login host's `state_dir`."""
        return self._leases.disk is not None and self._leases.disk.is_unshared

    def expect(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec | None, lease_id: str | None
    ) -> None:
        """Start tracking a node that an earlier reconciler process created.

        A pass often inherits nodes without a job, as under a limit on submitted jobs.  Unless a
        recent `sbatch` is unanswered, its first listing is enough to show that.
        """
        super().expect(identity, spec, lease_id)
        if self.is_pass and lease_id is None and not self._has_unanswered(identity.run_id):
            self._leases.records[identity].settled_at = clock.monotonic()

    def why_never_starts(self, group: RunNodeGroupSpec) -> str:
        """Return why the group's jobs would never start, or "" if they may.

        A group without `after` submits at once, and the next listing shows a limit that it exceeds.
        So it is checked only if the user may have left before that listing.
        """
        if group.after or self._lists_seldom:
            return self._why_never(group)
        return ""

    def why_never_starts_unwatched(self, group: RunNodeGroupSpec) -> str:
        """Return why a first step would never start, if a pass may leave before that listing."""
        return self._why_never(group) if self.is_pass and not self._lists_seldom else ""

    def diagnose(self, groups: Sequence[RunNodeGroupSpec]) -> Sequence[Finding]:
        """Run the `doctor` checks, and apply the nodes' own rule to a writable `state_dir`."""
        findings = [*super().diagnose(groups)]
        disk = self._leases.disk
        for index, finding in enumerate(findings):
            is_writable = finding.topic == "state_dir" and finding.level == "ok"
            if is_writable and disk and (refusal := disk.refusal()):
                findings[index] = Finding("state_dir", "error", *split_cause(refusal))
        return findings

    def find_lease(self, identity: AttemptIdentity) -> LeaseCreated | None:
        """Return the details of the node's job, or None if it has none.

        A pass may end before its next regular listing, so it settles the question out of turn.
        """
        record = self._leases.records.get(identity)
        if not self.is_pass or record is None or record.machine is not None:
            return super().find_lease(identity)
        listing = self._leases.listing
        assert isinstance(listing, QueueListing), "Slurm lists the ends of its jobs"
        if clock.monotonic() >= record.settled_at:
            listing.refresh_out_of_turn(identity.run_id, record.settled_at)
        found = super().find_lease(identity)
        if found is None and not record.is_unconfirmed:
            raise NeverOrdered("no job was submitted")
        return found

    def read_ends(self, leases: Mapping[AttemptIdentity, LeaseFacts]) -> JobNews:
        """Return what Slurm and the shared disk say about these jobs."""
        self._keep_records()
        return super().read_ends(leases)

    def watch_demand(self, run_id: RunId, demand: Demand) -> None:
        """Use `demand` to look up how many nodes each group has, so that nodes that run together
        can share one Slurm job.  Without this call, each node gets its own job.
        """
        self._gangs.demands[run_id] = demand

    def _groups(self) -> list[RunNodeGroupSpec]:
        every = (group for demand in self._gangs.demands.values() for group in demand.groups())
        return [group for group in every if group.provider == self.kind and group.count]

    def refuses(self, group: RunNodeGroupSpec) -> str | None:
        """Return why this provider cannot run the group, or None if it can."""
        if self._builds and group.boot.lifecycle and group.boot.lifecycle.install:
            return f"`build_on_login` has no node's copy to install; {WITHOUT_INSTALL}"
        return None

    def work_on_login(self) -> str:
        """Begin to build the environments of all steps, and return what is unfinished, or ""."""
        return self._builds.unfinished() if self._builds else ""

    def prepare_lease(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec, price_max: float
    ) -> CreateDeferred | None:
        """Return None if a machine may be requested now, or else `CreateDeferred`.  Nodes that will
        share a Slurm job are deferred until all of them have asked.
        """
        if self._builds and (wait := self._builds.prepare(identity, spec, has_passes=self.is_pass)):
            return wait
        return self._gangs.prepare(identity, spec) or super().prepare_lease(
            identity, spec, price_max
        )

    def start_bootstrap(self, session: BootstrapSessionSpec, context: BootstrapContext) -> None:
        """Start the node's command.

        If the node's group has been resized since its multi-host Slurm job was submitted, report
        the command as stopped instead.  The group then gets a job of the right size.
        """
        if session.life and (end := self._gangs.refusal(context.identity, session.life)):
            context.report(CommandEnded(context.session_id, end))
        else:
            super().start_bootstrap(session, context)

    def fetch_outputs(
        self, identity: AttemptIdentity, lease: LeaseFacts, paths: Sequence[str], folder: str
    ) -> FetchAnswer:
        """Download the node's outputs.  If the node is moving to a new Slurm job because its group
        was resized, also download the other files that it has written.
        """
        return super().fetch_outputs(identity, lease, self._gangs.paths(identity, paths), folder)

    def destroy_lease(self, identity: AttemptIdentity, handle: DestroyHandle) -> bool:
        """Destroy the machine, and return whether it is gone.  If it is part of a Slurm job shared
        with other nodes, that job is ended for them too.
        """
        if not (job := allocations.shared_job(handle.lease_id)):
            return super().destroy_lease(identity, handle)
        record = self._gangs.leave(identity, handle.lease_id)
        was_held = not record.is_ending
        try:
            return super().destroy_lease(identity, handle)
        finally:
            if was_held and self._gangs.needs_cancel(record, job):
                self._machines.destroy(job)
