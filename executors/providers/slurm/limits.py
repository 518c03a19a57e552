"""Finds a Slurm limit that a queued job exceeds by itself, which means that it can never start.

Slurm accepts such a job, and gives it the same reason as one that waits for the user's other jobs.
"""

import math
import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from time import monotonic

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.slurm import partitions
from cluster_reconciler.executors.providers.slurm.jobs import BLANK, Job
from cluster_reconciler.executors.providers.slurm.request import (
    SlurmOptions,
    parse_slurm_time,
    parse_time_as_minutes,
)

CACHE_S = 60.0
"""The seconds for which Slurm's answers about limits are cached."""

_QOS_LIMITS = {
    r"QOSMax\w+PerUser(Limit)?": ("MaxTRESPerUser", "a user"),
    r"Max\w+PerAccount": ("MaxTRESPerAccount", "an account"),
    r"QOSGrp\w+": ("GrpTRES", "all its jobs together"),
}
"""Maps Slurm's pending reasons to the name of a QoS limit, and to whom that limit applies."""
_PER_JOB_LIMIT = "MaxTRES", "a job"
_UNITS = {"K": 2.0**-10, "M": 1, "G": 2**10, "T": 2**20, "P": 2**30}


class QueueLimits:
    """Compares queued jobs with Slurm's limits, ignoring limits that cannot be read.
    Thread-safe."""

    def __init__(
        self,
        output: Callable[..., str],
        all_hosts: Callable[[], Sequence[partitions.PartitionHosts]],
    ) -> None:
        self._output, self._all_hosts = output, all_hosts
        self._answers: dict[tuple[str, ...], tuple[float, str]] = {}
        self._timed: set[str] = set()
        """The names of the jobs whose `time` must fit their partition's limit."""

    def remember_if_time_is_fixed(self, name: str, words: Sequence[str]) -> None:
        """Remember that the job `name` has a fixed duration, if its `sbatch` options `words` say
        so.

        The duration can then be compared with Slurm's time limits.  It is fixed if the options have
        `--time`, but neither `--time-min` nor `--reservation`.
        """
        is_flexible = any(word.startswith(("--time-", "--res")) for word in words)
        if any(word.startswith("--time=") for word in words) and not is_flexible:
            self._timed.add(name)

    def describe_exceeded_limit(self, job: Job) -> str:
        """Check whether a queued job asks for more than Slurm's limits will ever allow.

        Return a message that names the limit and says what to change, or "" if no such limit is
        found.
        """
        with suppress(ProviderError):
            return (
                next(filter(None, self._limit_check_messages(job)), "")
                if job.state == "PENDING"
                else ""
            )
        return ""

    def predict_exceeded_limit(
        self, options: SlurmOptions, words: Sequence[str], partition: str
    ) -> str:
        """Return a message about a Slurm limit that a job with these options would exceed, or "".

        If the job names no QoS, report a limit only if every possible default QoS rejects the job.
        """
        wanted = options.resources
        amounts = {
            "cpu": math.ceil(wanted.cpus or 0),
            "mem": f"{(wanted.memory_bytes or 0) // 1024**2}M",
            "gres/gpu": wanted.gpus or 0,
        }
        job = BLANK._replace(
            name=shlex.join(words),
            partitions=partition,
            time_limit=_format_time_limit(parse_time_as_minutes(options.time))
            if options.time
            else "",
            asked=",".join(f"{name}={amount}" for name, amount in amounts.items()),
        )
        self.remember_if_time_is_fixed(job.name, words)
        causes = []
        for qos in [options.qos] if options.qos else self._possible_default_qos():
            of_qos = job._replace(qos=qos)
            found = [self._check_partition_time(of_qos)]
            # Check the QoS limits only if we know which partition the job will get.  A partition
            # can have its own QoS, which overrides the job's.
            if self._partition_settings(job) and self._cluster_enforces_any("limits", "safe"):
                found.append(self._check_qos_time(of_qos))
                found += (
                    self._check_qos_resources(of_qos, *limit)
                    for limit in (_PER_JOB_LIMIT, *_QOS_LIMITS.values())
                )
            causes.append(next(filter(None, found), ""))
        return causes[0] if all(causes) else ""

    def enforces_associations(self) -> bool:
        """Return whether Slurm is known to check the account of each job."""
        return self._cluster_enforces_any("associations", "limits", "safe", "qos", "wckeys")

    def _cluster_enforces_any(self, *flags: str) -> bool:
        """Return whether the cluster is known to enforce any of these accounting rules, such as
        "limits" or "qos".  Slurm lists them in its setting AccountingStorageEnforce.
        """
        config = self._cached_output("scontrol", "show", "config")
        setting = re.search(r"(?m)^AccountingStorageEnforce *= *(\S+)", config)
        return setting is not None and not {"all", *flags}.isdisjoint(setting[1].split(","))

    def _possible_default_qos(self) -> list[str]:
        """Return the QoS that the user's jobs may get by default, or [""] if Slurm does not say."""
        user = "".join(self._cached_output("id", "-un").split()[-1:])
        rows = self._sacctmgr_rows("associations", f"users={user}", "format=DefaultQOS,QOS")
        defaults: set[str] = set()
        for default, listed in rows:
            names = [default] if default else listed.split(",")
            defaults.update(["normal"] if "normal" in names else names)
        return sorted(defaults) or [""]

    def _check_qos_time(self, job: Job) -> str:
        """Return a message if the job's time is above the limit of its QoS, or else ""."""
        for name, _, limit in (
            self._applicable_qos_rows(job, "MaxWall") if job.name in self._timed else ()
        ):
            # Use the first QoS that has a time limit, because it overrides the later ones.
            if most := parse_slurm_time(limit):
                if (parse_slurm_time(job.time_limit) or 0) <= most:
                    return ""
                cause = f"time = {job.time_limit} is above the limit of {limit} of the QoS {name}"
                return f"{cause}; lower `time`, or change `qos` or `partition`"
        return ""

    def _limit_check_messages(self, job: Job) -> Iterator[str]:
        """Check each Slurm limit that may keep the job queued.  Yield a message for a limit that
        the job exceeds, and "" for any other.
        """
        yield self._check_partition_time(job)
        if job.reason_code in {"PartitionConfig", "PartitionNodeLimit"}:
            yield self._check_host_count(job)
        if job.reason_code.startswith("AssocGrp"):
            yield self._check_account_resources(job)
        for reasons, (limit, whom) in _QOS_LIMITS.items():
            if re.fullmatch(reasons, job.reason_code):
                yield self._check_qos_resources(job, limit, whom)

    def _check_partition_time(self, job: Job) -> str:
        """Return a message if the job's time is above its partition's limit, or else "".

        Slurm gives that reason only when it tries to schedule the job, and the user may have left
        by then.
        """
        is_named = job.reason_code in {"PartitionConfig", "PartitionTimeLimit"}
        if not is_named and job.name not in self._timed:
            return ""
        hosts, seconds = self._all_hosts(), parse_slurm_time(job.time_limit)
        text = partitions.time_limit_error(hosts, job.partitions, job.time_limit, seconds)
        if is_named or not text or job.qos in {"", "(null)"}:
            return text
        flags = [row[1] for row in self._applicable_qos_rows(job, "MaxWall")]
        may_be_lifted = not flags or any("PartitionTimeLimit" in named for named in flags)
        return "" if may_be_lifted else text

    def _check_host_count(self, job: Job) -> str:
        """Return a message if the job's host count is outside its partition's limits, or else an
        empty string.

        The numbers are compared here, because Slurm also reports PartitionNodeLimit when too many
        hosts are merely down.
        """
        settings = self._partition_settings(job)
        asked = _parse_resource_amounts(job.asked).get("node", "")
        for name, sign in ("MinNodes", -1), ("MaxNodes", 1), ("TotalNodes", 1):
            limit = settings.get(name, "")
            if limit.isdecimal() and asked and sign * (_amount_as_number(asked) - int(limit)) > 0:
                cause = f"it asks for {asked} host{'s' * (asked != '1')}"
                advice = "change the number of hosts, or `partition`"
                return f"{cause}, and partition {job.partitions} has {name}={limit}; {advice}"
        return ""

    def _check_qos_resources(self, job: Job, limit: str, whom: str) -> str:
        """Return a message if the job asks for more resources than its Slurm QoS allows, or else
        "".

        `limit` is the `sacctmgr` field to check.  `whom` says in the message who is subject to that
        limit.
        """
        # Check each resource only against the first QoS that limits it, which overrides the others.
        unchecked = _parse_resource_amounts(job.asked)
        for name, flags, allowed in self._applicable_qos_rows(job, limit):
            is_in_percent = "Relative" in flags
            if not is_in_percent and (excess := _first_exceeded_resource(unchecked, allowed)):
                cause = f"it asks for {excess[0]}, and the QoS {name} allows {whom} {excess[1]}"
                return f"{cause}; ask for less, or change `qos` or `partition`"
            unchecked = {
                key: unchecked[key] for key in unchecked.keys() - _parse_resource_amounts(allowed)
            }
        return ""

    def _applicable_qos_rows(self, job: Job, field: str) -> list[list[str]]:
        """Return `[name, flags, value of field]` for each Slurm QoS (quality of service) that
        applies to the job.  The QoS that takes precedence comes first.
        """
        rows = {row[0]: row for row in self._sacctmgr_rows("qos", f"format=Name,Flags,{field}")}
        order = [self._partition_settings(job).get("QoS", ""), job.qos]
        if job.qos in rows and "OverPartQOS" in rows[job.qos][1]:
            order.reverse()
        return [rows[name] for name in order if name in rows]

    def _check_account_resources(self, job: Job) -> str:
        """Return an error message if the job asks for more resources than its Slurm account may use
        in total.  Otherwise return "".

        Slurm's database may have limits for several clusters, and we cannot tell which cluster is
        ours.  So the job is reported only if it exceeds the limit of every one.
        """
        factors = (row[2] for row in self._applicable_qos_rows(job, "LimitFactor"))
        if any(re.fullmatch(r"\d+(\.\d+)?", factor) and float(factor) > 1 for factor in factors):
            return ""
        replaced = {
            key
            for row in self._applicable_qos_rows(job, "GrpTRES")
            for key in _parse_resource_amounts(row[2])
        }
        asked = {
            key: amount
            for key, amount in _parse_resource_amounts(job.asked).items()
            if key not in replaced
        }
        query = f"accounts={job.account}", "format=Cluster,User,Partition,GrpTRES"
        excesses: dict[str, tuple[str, str] | None] = {}
        for cluster, user, partition, allowed in self._sacctmgr_rows("associations", *query):
            if user in {"", job.user} and partition in {"", job.partitions}:
                excesses[cluster] = excesses.get(cluster) or _first_exceeded_resource(
                    asked, allowed
                )
        if not all(excesses.values()):
            return ""
        excess = next(iter(excesses.values()), None)
        if not excess:
            return ""
        cause = f"it asks for {excess[0]}, and the account {job.account} allows you {excess[1]}"
        return f"{cause}; ask for less, or change `account`"

    def _partition_settings(self, job: Job) -> Mapping[str, str]:
        """Return the settings of the job's partition, or nothing if the job names several."""
        return partitions.parse_partition_settings(self._cached_output(*partitions.SHOW)).get(
            job.partitions, {}
        )

    def _sacctmgr_rows(self, *query: str) -> list[list[str]]:
        """Query Slurm's accounting database with `sacctmgr list`, and return the fields of each
        row.

        The last word of `query` must be its `format=`.  Rows with another number of fields are
        skipped.
        """
        lines = self._cached_output("sacctmgr", "-nP", "list", *query).splitlines()
        rows = (line.split("|") for line in lines)
        return [row for row in rows if len(row) == query[-1].count(",") + 1]

    def _cached_output(self, *words: str) -> str:
        """Run a Slurm command and return its output, using a cache.  A failure is cached as empty
        output, because a failing command may be slow.
        """
        at, answer = self._answers.get(words, (None, ""))
        if at is None or monotonic() > at + CACHE_S:
            answer = ""
            with suppress(ProviderError):
                answer = self._output(*words)
            self._answers[words] = monotonic(), answer
        return answer


def _format_time_limit(total: int) -> str:
    """Format a time limit in minutes as Slurm does.  0 means that there is no limit."""
    return f"{total // 60:02}:{total % 60:02}:00" if total else "UNLIMITED"


def _parse_resource_amounts(text: str) -> dict[str, str]:
    """Parse a list such as "cpu=2,mem=1.50G,gres/gpu=1" into amounts by resource."""
    return dict(re.findall(r"([^,=]+)=(\d+(?:\.\d+)?[KMGTP]?)(?=,|$)", text))


def _amount_as_number(amount: str) -> float:
    """Convert a Slurm resource amount such as "2" or "1.50G" into a number for comparison."""
    return float(amount.rstrip("KMGTP")) * _UNITS.get(amount[-1], 1)


def _first_exceeded_resource(asked: Mapping[str, str], allowed: str) -> tuple[str, str] | None:
    """Return (requested, allowed) for the first resource that exceeds its limit, such as `("cpu=8",
    "cpu=4")`.  Return None if all resources are within their limits.
    """
    for name, most in _parse_resource_amounts(allowed).items():
        if name in asked and _amount_as_number(asked[name]) > _amount_as_number(most):
            return f"{name}={asked[name]}", f"{name}={most}"
    return None
