"""Tells an account that is closed or has spent its allocation from a cluster that is full.

A site may reopen or refill an account at any time, so jobs wait in both cases.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress

from cluster_reconciler.executors.machines import NoQuota, Throttled
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.slurm import jobs
from cluster_reconciler.executors.providers.slurm.clients import FULL_S, Clients

_SUBMIT_LIMITS = {
    "AssocMaxSubmitJobLimit": "set `account` to one that may submit jobs",
    "QOSMaxSubmitJobPerUserLimit": "change `qos`, `partition` or `account`",
    "AssocGrpSubmitJobsLimit": "change `account`, unless other users' jobs fill it",
    "QOSGrpSubmitJobsLimit": "change `qos` or `partition`, unless other users' jobs fill it",
    "MaxSubmitJobsPerAccount": "change `account` or `qos`, unless other users' jobs fill it",
}
_OF_EVERY_JOB = "cpu", "mem", "node", "billing"

Record = dict[str, str]
"""The fields of an association or a QoS, as Slurm's controller has them."""


def explained(clients: Clients, error: ProviderError, words: Sequence[str]) -> ProviderError:
    """Return the `error` of `sbatch WORDS`, as NoQuota if no job of the user is its cause."""
    limit = next((code for code in _SUBMIT_LIMITS if code in str(error)), None)
    if limit is None or not isinstance(error, Throttled):
        return error
    accounts = [word for word in words if word.startswith("--account=")]
    # The other limits may count the jobs of several accounts.
    scope = accounts[-1:] if limit == "AssocMaxSubmitJobLimit" else []
    with suppress(ProviderError):
        listed = clients.output("squeue", "--me", "--all", "--noheader", "--format=job|%i", *scope)
        if "job|" not in listed:
            cause = f"Slurm takes no job, although none of yours counts against its limit ({limit})"
            return NoQuota(f"{cause}; {_SUBMIT_LIMITS[limit]}", retry_after=FULL_S)
    return error


def spent_allocation(clients: Clients, account: str, qos: str, *, has_gpus: bool) -> str:
    """Return which allocation of a job is spent and what to do, or "" if none is known to be.

    `sbatch --test-only` does not look at what has been used.  `account` and `qos` may be "".
    """
    resources = [*_OF_EVERY_JOB, "gres/gpu"] if has_gpus else _OF_EVERY_JOB
    with suppress(ProviderError):  # The cluster keeps no accounts, or hides them.
        records = [*_associations(clients, account)]
        if records:
            account = records[0]["Account"]
        if qos:
            records = [*_records(clients, "flags=qos", f"qos={qos}"), *records]
        for record in records:
            if usage := _spent(record, resources):
                key = "QOS" if "QOS" in record else "Account"
                cause = f"the allocation of {key.lower()} {_name(record[key])} is spent ({usage})"
                return f"{cause}; ask the site for more, or change `{key.lower()}`"
    return _of_queued_job(clients, account, qos)


def _of_queued_job(clients: Clients, account: str, qos: str) -> str:
    """Return why a similar job of the user waits for an allocation, or ""."""
    listed = clients.output("squeue", "--me", "--all", "--noheader", f"--Format={jobs.FORMAT}")
    for job in filter(None, map(jobs.Job.read, listed.splitlines())):
        is_similar = account.lower() in {"", job.account} and qos.lower() in {"", job.qos}
        if is_similar and job.lacks_allocation:
            return f"your job {job.id} {job.waiting}"
    return ""


def _associations(clients: Clients, account: str) -> Iterator[Record]:
    """Yield the user's association with `account` or the default one, and all above it."""
    user = "".join(clients.output("id", "-un").split()[-1:])
    own = [r for r in _records(clients, "flags=assoc", f"users={user}") if r.get("UserName")]
    defaults = (record["Account"] for record in own if record.get("DefAssoc") == "Yes")
    account = account.lower() or next(defaults, "")
    yield from (r for r in own if r["Account"] == account and not r.get("Partition"))
    while account:
        records = _records(clients, "flags=assoc", f"accounts={account}")
        whole = [r for r in records if r.get("Account") == account and not r.get("UserName")]
        if not whole:
            return
        yield whole[0]
        account = _name(whole[0].get("ParentAccount", ""))


def _records(clients: Clients, *query: str) -> list[Record]:
    lines = clients.output("scontrol", "--oneliner", "show", "assoc_mgr", *query).splitlines()
    return [dict(re.findall(r"(\w+)=(\S*)", line)) for line in lines if "GrpTRESMins=" in line]


def _spent(record: Record, resources: Sequence[str]) -> str:
    """Describe a limit that is used up, or return "".  Slurm prints each as LIMIT(USED)."""
    limits = f"{record['GrpTRESMins']},wall={record.get('GrpWall')}"
    for name, limit, used in re.findall(r"([^,=]+)=(\d+)\((\d+)", limits):
        if name in {*resources, "wall"} and int(used) >= int(limit):
            return f"{used} of {limit} {name} minutes"
    return ""


def _name(field: str) -> str:
    """Return the name in a field such as "physics(4)"."""
    return field.partition("(")[0]
