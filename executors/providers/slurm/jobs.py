"""Reads what `squeue` says about a job, and puts Slurm's codes into words."""

import json
import re
import time
from functools import partial
from typing import NamedTuple, Self

from cluster_reconciler.executors.machines import Address, Machine
from cluster_reconciler.executors.node.batch.first_process import GIVEN_BACK, TERMINATED
from cluster_reconciler.executors.node.keeper.presence import UNWRITABLE
from cluster_reconciler.executors.providers.common.first_process import cause_of_exit
from cluster_reconciler.executors.providers.slurm.request import parse_slurm_time
from cluster_reconciler.messages import WaitKind
from cluster_reconciler.messages.uncoded import split_at_first_semicolon

_FIELDS = (
    "JobID",
    "State",
    "BatchHost",
    "TimeLeft",
    "TimeLimit",
    "StartTime",
    "EndTime",
    "PreemptTime",
    "RestartCnt",
    "exit_code",
    "Partition",
    "SubmitTime",
    "UserName",
    "QOS",
    "Account",
    "tres-alloc",
    "Reason",
    "Name",
    "Comment",
)
FORMAT = ",".join(f"{field}:|" for field in _FIELDS)
"""The `--Format` argument of `squeue`.  It gives no widths, so that no field is cut off."""

_RECONCILER_JOB_NAME = re.compile(r"\.reconciler\.[0-9a-f]+(\.probe)?$")
"""Matches the name of a pass or of its trial job, to which a group's keys do not apply."""
_NEVER = {
    "PartitionTimeLimit": "its time is above the partition's limit; lower `time`",
    "PartitionConfig|PartitionM..Nodes|BadConstraints": (
        "it does not fit its partition; check `time`, `cpus`, `memory`, `gpu` and `partition`"
    ),
    "MaxMemPerLimit": "its memory is above the partition's limit; lower `memory`",
    r"\w+MaxWallDurationPerJob\w*": "its time is above a limit of its QoS or account; lower `time`",
    r"(QOS|Assoc)Max\w+Per(Job|Node)(Limit)?": (
        "it asks for more than its QoS or account allows a job; ask for less, or change `qos`"
    ),
    r"QOSMin\w+": "it asks for less than its QoS requires; ask for more, or change `qos`",
    # `squeue` prints some of these wait reasons as a sentence instead of a code, so match both.
    "InvalidQOS|QOSNotAllowed|Job's QOS not (permitted|known).*": (
        "its QoS is not allowed there; change `qos` or `partition`"
    ),
    "AccountNotAllowed|Job's account not (permitted|known).*": (
        "its account is not allowed there; change `account` or `partition`"
    ),
    r"uid \d+ not in group permitted.*": (
        "its partition allows none of your Unix groups; change `partition`"
    ),
    "Reservation(Deleted|Invalid| .* was deleted| .* is invalid)": (
        "its reservation is gone; change `sbatch`, or SBATCH_RESERVATION"
    ),
    "DependencyNeverSatisfied": "its dependency cannot be met any more; change `sbatch`",
}
SPENT = r"(Assoc|QOS)Grp(\w+(?<!Run)Minutes|Wall)(Limit)?"
"""Matches the pending reasons for limits on cumulative usage, which stay when other jobs end."""
_NO_HOST = "(ReqNodeNotAvail|NodeDown|Nodes required|PartitionNodeLimit).*"
_WAITS = {
    "None|WaitingForScheduling": "Slurm has not looked at it yet",
    "Priority": "other jobs come first",
    "Resources": "it waits for free resources",
    "Licenses": "it waits for a licence",
    "Dependency": "it waits for another job",
    "BeginTime": "its begin time has not come",
    "Reservation": "its reservation has not begun",
    "JobHeldUser": "it is held until you run `scontrol release {id}`",
    "JobHeldAdmin": "an administrator holds it",
    "InvalidAccount": "Slurm does not know its account at present",
    "Partition(Down|Inactive)": "its partition is closed",
    _NO_HOST: "the hosts that fit are down, drained or reserved",
    r"(QOS|Assoc)\w+|Max\w+Per(Account|User)": "a limit of its QoS or account is reached",
}
_ENDS = {
    "TIMEOUT": "it has reached its wall time of {time_limit}",
    "DEADLINE": "it could not finish before its deadline",
    "PREEMPTED": "it was preempted by another job",
    "OUT_OF_MEMORY": "it ran out of memory, so raise `memory`",
    "CANCELLED": "it was cancelled",
    "NODE_FAIL": "its host has failed",
    "BOOT_FAIL": "its host did not boot",
    "FAILED": "its batch script has failed",
    "COMPLETED": cause_of_exit(GIVEN_BACK),
    "REVOKED": "another cluster has taken it",
}
_ENDS_BY_REASON = {
    "TimeLimit": "TIMEOUT",
    "DeadLine": "DEADLINE",
    "OutOfMemory": "OUT_OF_MEMORY",
    "NodeDown": "NODE_FAIL",
    "NonZeroExitCode": "FAILED",
    "JobLaunchFailure": "FAILED",
    "RaisedSignal": "FAILED",
}
_PAUSES = {
    "CONFIGURING": "waits for its host to boot",
    "SUSPENDED": "is suspended until Slurm resumes it",
    "STOPPED": "is stopped until it gets SIGCONT",
}
NO_SCONTROL = 69
"""The exit code of a gang's batch script that cannot list its hosts."""
_UNFIT = {1, 2, 126, 127, NO_SCONTROL, UNWRITABLE}
"""The exit codes of a batch script that cannot start a node on its host."""
EXIT_IF_REQUEUED = f'[ "${{SLURM_RESTART_COUNT:-0}}" = 0 ] || exit {TERMINATED}'
"""The first line of a node's batch script.

A requeued job is never used again.  It must end by itself, because the next pass waits for that.
"""
NOTE = " ended: "
"""The separator in a job's comment between the tags and the batch script's last error output."""


class Job(NamedTuple):
    """A Slurm job, as parsed from one line of the output of `squeue`."""

    id: str
    state: str
    host: str
    time_left: str
    time_limit: str
    start: str
    end: str
    preempted_at: str
    restarts: str
    exit_code: str
    partitions: str
    submitted: str
    user: str
    qos: str
    account: str
    asked: str
    """The job's resources, as in "cpu=2,mem=1G,node=1,gres/gpu=2"."""
    reason_code: str
    name: str
    tags: dict[str, str]
    note: str
    suspects: frozenset[str] = frozenset()
    """The suspected hosts that the job excludes, according to our record of its submission."""

    @classmethod
    def from_squeue_line(cls, line: str) -> Self | None:
        """Parse a line of `squeue` output.  Return None if it does not describe a job."""
        # Append a "|", so that the split also works if the last field, the comment, is missing.
        *fields, comment = f"{line}|".split("|", len(_FIELDS) - 1)
        if len(fields) != len(_FIELDS) - 1 or not fields[0].isdecimal():
            return None
        comment = comment.removesuffix("|").removesuffix("|")
        # The job's comment holds our tags as JSON.  Decode from the first "{", because a Slurm
        # plug-in might have added text around them.
        try:
            tags, end = json.JSONDecoder().raw_decode(comment, comment.index("{"))
        except ValueError, RecursionError:
            tags, end = {}, 0
        return cls._make((*fields, tags, comment[end:].partition(NOTE)[2], frozenset()))

    @property
    def is_over(self) -> bool:
        """Return whether the job has ended and has released its resources."""
        return self.state in _ENDS

    @property
    def was_requeued(self) -> bool:
        """Return whether Slurm has ended the job's processes, to start its script again."""
        return self.restarts != "0"

    @property
    def exit_code_and_signal(self) -> tuple[int, int]:
        """Return the batch script's exit code and signal.

        For exit code 1, Slurm 23.02 and later print "1:0", and older releases the wait status 256.
        """
        if match := re.fullmatch(r"(\d+):(\d+)", self.exit_code):
            return int(match[1]), int(match[2])
        status = int(self.exit_code) if self.exit_code.isdecimal() else 0
        return status >> 8 & 0xFF, status & 0x7F

    @property
    def has_failed_silently(self) -> bool:
        """Return whether the Slurm job exited with code 1 without saying why.

        Our batch script normally writes the reason for a failure into the job's comment field.
        """
        return self.exit_code_and_signal == (1, 0) and not self.note

    @property
    def script_exit_code(self) -> int | None:
        """Return the batch script's exit code, or None if the script did not exit by itself."""
        is_own = self.state in {"COMPLETED", "FAILED"} or self.reason_code == "NonZeroExitCode"
        code, signal = self.exit_code_and_signal
        return code if is_own and not signal else None

    def to_machine(self, address: Address, misfit: str = "") -> Machine:
        """Convert the job into a `Machine`, which has `address` if the job is running.

        `misfit` is the exact reason why the job can never start, if one is known.
        """
        was_taken = self.preempted_at.isdecimal() or self.was_requeued
        machine = partial(Machine, self.id, self.name, self.tags, was_taken=was_taken)
        machine = partial(machine, wall_time=parse_slurm_time(self.time_limit))
        if cause := self._end_cause():
            lacked_memory = self.state == "OUT_OF_MEMORY" or self.reason_code == "OutOfMemory"
            machine = partial(machine, lacked_memory=lacked_memory)
            host = self.host if self.start.isdecimal() and self.host != "n/a" else ""
            over, code = self.is_over, self.script_exit_code
            if self.note or code in _UNFIT or self.reason_code == "JobLaunchFailure":
                machine = partial(machine, unfit_host=host)
            return machine(alive=False, cause=cause, is_over=over, host=host, exit_code=code)
        if self.state in {"RUNNING", "SIGNALING", "RESIZING"}:
            return machine(address=address, host=self.host, time_left=self._seconds_left())
        is_pending = self.state in {"PENDING", "RESV_DEL_HOLD"}
        never = misfit or _explain_reason_code(_NEVER, self.reason_code) if is_pending else None
        return machine(
            waiting=f"Slurm job {self.id} {self._describe_wait(never)}",
            is_queued=True,
            is_placed=self.state == "CONFIGURING",
            wait_kind=WaitKind.QUEUE,
            needs_user=self.is_out_of_compute_time,
            # Slurm's reason for the wait covers only the last partition that it tried.  So a job
            # that lists several partitions might still start in another one.
            never_starts=bool(never) and "," not in self.partitions,
        )

    @property
    def wait_reason(self) -> str:
        """Return why the job does not run, as a phrase such as "is queued: other jobs
        come first".
        """
        return self._describe_wait(_explain_reason_code(_NEVER, self.reason_code))

    @property
    def never_starts(self) -> bool:
        """Return whether the reason that `squeue` gives for the job's wait shows that the job will
        stay queued for ever.
        """
        return bool(_explain_reason_code(_NEVER, self.reason_code)) and "," not in self.partitions

    @property
    def is_out_of_compute_time(self) -> bool:
        """Return whether the job is queued because its account or QoS lacks compute time."""
        return self.state == "PENDING" and bool(re.fullmatch(SPENT, self.reason_code))

    def _out_of_compute_time_message(self) -> str:
        """Say that the job's account or QoS has too little compute time left, and what to do."""
        # Say "its QoS" without a name, because we cannot tell whether the limit comes from the
        # job's QoS or from the partition's.
        if self.reason_code.startswith("QOS"):
            owner = "its QoS"
            keys = "`qos` or `account`"
        else:
            owner = f"the account {self.account}"
            keys = "`account`"
        cause = f"the allocation of {owner} is spent, or too small for it"
        return f"{cause}; ask the site for more, lower `time`, or change {keys}"

    @property
    def is_stuck(self) -> bool:
        """Return whether the job excludes suspected hosts, and Slurm finds no other host for it."""
        has_no_host = self.state == "PENDING" and re.fullmatch(_NO_HOST, self.reason_code)
        return bool(self.suspects and has_no_host)

    @property
    def is_held(self) -> bool:
        """Return whether the job waits for `scontrol release`, as after a failed Prolog."""
        return self.state == "PENDING" and bool(re.search("(?i)h[eo]ld", self.reason_code))

    def _describe_wait(self, never: str | None) -> str:
        """Say why the job is not running.  `never` is the reason if it can never start."""
        if never or self.is_out_of_compute_time:
            cause, advice = split_at_first_semicolon(never or self._out_of_compute_time_message())
            if _RECONCILER_JOB_NAME.search(self.name):
                advice = "`reconciler_sbatch` sets its options"
            return f"is queued, but {cause} ({self.reason_code}); {advice}"
        if self.state != "PENDING":
            return f"{_PAUSES.get(self.state, 'does not run')} ({self.state})"
        words = _explain_reason_code(_WAITS, self.reason_code)
        text = "is queued" + (f": {words.format(id=self.id)}" if words else "")
        if self.reason_code != "None":
            text += f" ({self.reason_code})"
        if self.start.isdecimal() and int(self.start) > time.time():
            text += time.strftime(
                ", expected to start %b %d %H:%M", time.localtime(int(self.start))
            )
        return text

    def _end_cause(self) -> str:
        """Return why the job has ended, or an empty string if it runs or may still start."""
        state = self.state
        # While Slurm cleans up a job, the state does not show how the job ended.  Infer that from
        # the reason code instead.
        if state in {"COMPLETING", "STAGE_OUT"}:
            # A reason may have a suffix, as in "RaisedSignal:9(Killed)".
            reason = self.reason_code.partition(":")[0]
            state = _ENDS_BY_REASON.get(reason, "FAILED" if self.note else "CANCELLED")
        if state == "CANCELLED" and self.preempted_at.isdecimal():
            state = "PREEMPTED"
        if state not in {"PREEMPTED", "NODE_FAIL"} and self.was_requeued:
            # A requeued job counts as ended: its processes are gone, although it keeps its id.
            return "Slurm has requeued it (REQUEUED)"
        if state not in _ENDS:
            return ""
        text = _ENDS[state].format(time_limit=self.time_limit)
        return self._describe_script_failure() if state == "FAILED" else f"{text} ({state})"

    def _describe_script_failure(self) -> str:
        """Explain why the job's batch script failed, from the message that it left or its exit
        status.
        """
        code, signal = self.exit_code_and_signal
        message = "exit code 1" if self.has_failed_silently else self.note
        if message:
            advice = "; set `python` to a Python 3.8 or later of the compute nodes"
            return f"its batch script has failed on {self.host}: {message}{advice}"
        if code == NO_SCONTROL:
            advice = 'put it on the PATH there, or ask for separate jobs with sbatch = "--nodes=1"'
            return f"`scontrol`, which a gang needs, does not work on {self.host}; {advice}"
        how = ""
        if code:
            how = f" with exit code {code}"
        elif signal:
            how = f" with signal {signal}"
        known = cause_of_exit(code) if code else ""
        return known or f"{_ENDS['FAILED']}{how} (FAILED, {self.reason_code})"

    def _seconds_left(self) -> float | None:
        """Return the seconds until Slurm ends this job, or None if no limit is known."""
        # For a preempted job, use the end of its grace period instead of its time limit.
        if self.preempted_at.isdecimal() and self.end.isdecimal():
            return max(0.0, int(self.end) - time.time())
        return 0 if self.time_left == "INVALID" else parse_slurm_time(self.time_left)


def _explain_reason_code(table: dict[str, str], reason: str) -> str | None:
    """Look up the explanation of a Slurm reason code in `table`, whose keys are regexes."""
    return next((text for codes, text in table.items() if re.fullmatch(codes, reason)), None)


BLANK = Job._make([""] * len(Job._fields))._replace(tags={}, restarts="0", reason_code="None")
"""A job of which nothing is known, to be filled in from another source than `squeue`."""
