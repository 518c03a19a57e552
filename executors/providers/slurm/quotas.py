"""Tells an account that is closed or has spent its allocation from a cluster that is full.

A site may reopen or refill an account at any time, so jobs wait in both cases.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress

from cluster_reconciler.executors.machines import NoQuota, Throttled
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.slurm import jobs
from cluster_reconciler.executors.providers.slurm.clients import FULL_S, SlurmCommands

_SUBMIT_LIMITS = {
    "AssocMaxSubmitJobLimit": "set `account` to one that may submit jobs",
    "QOSMaxSubmitJobPerUserLimit": "change `qos`, `partition` or `account`",
    "AssocGrpSubmitJobsLimit": "change `account`, unless other users' jobs fill it",
    "QOSGrpSubmitJobsLimit": "change `qos` or `partition`, unless other users' jobs fill it",
    "MaxSubmitJobsPerAccount": "change `account` or `qos`, unless other users' jobs fill it",
}
_COMMON_RESOURCES = "cpu", "mem", "node", "billing"

Record = dict[str, str]
"""The fields of an association or a QoS, as Slurm's controller has them."""


def classify_submit_limit_error(
    clients: SlurmCommands, error: ProviderError, words: Sequence[str]
) -> ProviderError:
    """Check whether an `sbatch` error about too many submitted jobs is caused by the user's own
    jobs.

    If none of them counts against the limit, return a NoQuota error, so that the user is notified.
    Otherwise return `error` unchanged.
    """
    limit = next((code for code in _SUBMIT_LIMITS if code in str(error)), None)
    if limit is None or not isinstance(error, Throttled):
        return error
    accounts = [word for word in words if word.startswith("--account=")]
    # List only this account's jobs if the limit is per account (AssocMaxSubmitJobLimit).  The other
    # limits may count the user's jobs in several accounts.
    scope = accounts[-1:] if limit == "AssocMaxSubmitJobLimit" else []
    with suppress(ProviderError):
        listed = clients.output("squeue", "--me", "--all", "--noheader", "--format=job|%i", *scope)
        if "job|" not in listed:
            cause = f"Slurm takes no job, although none of yours counts against its limit ({limit})"
            return NoQuota(f"{cause}; {_SUBMIT_LIMITS[limit]}", retry_after=FULL_S)
    return error


def describe_exhausted_time_quota(
    clients: SlurmCommands, account: str, qos: str, *, has_gpus: bool
) -> str:
    """Return a message if the job's account or QoS has used up its compute time, or else "".

    `sbatch --test-only` does not check that.  `account` and `qos` may be "".
    """
    resources = [*_COMMON_RESOURCES, "gres/gpu"] if has_gpus else _COMMON_RESOURCES
    # Ignore errors, because these queries fail if the cluster has no accounting or hides it.
    with suppress(ProviderError):
        records = [*_user_and_account_records(clients, account)]
        if records:
            account = records[0]["Account"]
        if qos:
            records = [*_query_accounting_records(clients, "flags=qos", f"qos={qos}"), *records]
        for record in records:
            if usage := _describe_used_up_time_limit(record, resources):
                key = "QOS" if "QOS" in record else "Account"
                cause = (
                    f"the allocation of {key.lower()} {_name_without_id(record[key])} "
                    f"is spent ({usage})"
                )
                return f"{cause}; ask the site for more, or change `{key.lower()}`"
    return _similar_job_quota_message(clients, account, qos)


def _similar_job_quota_message(clients: SlurmCommands, account: str, qos: str) -> str:
    """Return a message if one of the user's jobs with this account and QoS is already waiting
    because too little compute time is left.  Otherwise return "".
    """
    listed = clients.output("squeue", "--me", "--all", "--noheader", f"--Format={jobs.FORMAT}")
    for job in filter(None, map(jobs.Job.from_squeue_line, listed.splitlines())):
        is_similar = account.lower() in {"", job.account} and qos.lower() in {"", job.qos}
        if is_similar and job.is_out_of_compute_time:
            return f"your job {job.id} {job.wait_reason}"
    return ""


def _user_and_account_records(clients: SlurmCommands, account: str) -> Iterator[Record]:
    """Yield Slurm's accounting records for the user in `account` (or in the default account), for
    that account, and for its parent accounts.
    """
    user = "".join(clients.output("id", "-un").split()[-1:])
    own = [
        r
        for r in _query_accounting_records(clients, "flags=assoc", f"users={user}")
        if r.get("UserName")
    ]
    defaults = (record["Account"] for record in own if record.get("DefAssoc") == "Yes")
    account = account.lower() or next(defaults, "")
    yield from (r for r in own if r["Account"] == account and not r.get("Partition"))
    while account:
        records = _query_accounting_records(clients, "flags=assoc", f"accounts={account}")
        whole = [r for r in records if r.get("Account") == account and not r.get("UserName")]
        if not whole:
            return
        yield whole[0]
        account = _name_without_id(whole[0].get("ParentAccount", ""))


def _query_accounting_records(clients: SlurmCommands, *query: str) -> list[Record]:
    """Return Slurm's limits and usage for the accounts, users or QoS levels that `query` selects,
    as one dict of fields each.
    """
    lines = clients.output("scontrol", "--oneliner", "show", "assoc_mgr", *query).splitlines()
    return [dict(re.findall(r"(\w+)=(\S*)", line)) for line in lines if "GrpTRESMins=" in line]


def _describe_used_up_time_limit(record: Record, resources: Sequence[str]) -> str:
    """Describe a limit on compute time that is used up, such as "600 of 600 cpu minutes", or return
    "".

    `record` holds Slurm's accounting fields, in which each limit has the form LIMIT(USED).
    """
    limits = f"{record['GrpTRESMins']},wall={record.get('GrpWall')}"
    for name, limit, used in re.findall(r"([^,=]+)=(\d+)\((\d+)", limits):
        if name in {*resources, "wall"} and int(used) >= int(limit):
            return f"{used} of {limit} {name} minutes"
    return ""


def _name_without_id(field: str) -> str:
    """Return the name in a field such as "physics(4)"."""
    return field.partition("(")[0]
