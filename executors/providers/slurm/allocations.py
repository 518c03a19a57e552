"""A job that holds a whole gang: its tags, its batch script, and the machines that it stands for.

Member 1 of job 48 is the machine "48-1", on the job's second host.  The job has the tags of the
member that has submitted it, and one more that gives the attempts of all.  So a listing alone tells
whose machines they are.
"""

import json
import posixpath
import re
import shlex
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from cluster_reconciler.executors.machines import Machine, Starter
from cluster_reconciler.executors.node.batch.first_process import ALONE
from cluster_reconciler.executors.node.keeper.gang import FOLDERS, HAS_FAILED, HOSTS
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.ownership import ATTEMPT, DIGEST, NODE, STARTER
from cluster_reconciler.executors.providers.slurm.jobs import (
    EXIT_IF_REQUEUED,
    NO_SCONTROL,
    NOTE,
    Job,
)
from cluster_reconciler.executors.providers.slurm.partitions import (
    PartitionHosts,
    hosts_in_partitions,
)
from cluster_reconciler.messages import AttemptIdentity
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.shape import node_name

GANG = "cluster-reconciler-gang"
"""The tag that records which attempts share one Slurm job, so that each can be listed as a machine.

The numbers are relative to the attempt that submitted the job.  If attempt 7 submitted it,
"-2,-1,0" means attempts 5, 6 and 7.
"""
COMMENT_MAX = 700
"""The most characters in the comment of a submitted job.  Slurm allows 1024, and the rest is left
for the exit details that the batch script appends.
"""

_SCRIPT = r"""#!/bin/sh
{exit_if_requeued}
cd 2>/dev/null
trap : TERM
{hide}unset SLURM_EXPORT_ENV
hosts=$(scontrol show hostnames "$SLURM_JOB_NODELIST") || exit {no_scontrol}
index=0 folders=
{alone}
for host in $hosts; do
  {{
    said=$(SLURM_EXTERNAL_LAUNCHER=1 srun --nodelist="$host" {step} 2>&1 >/dev/null)
    echo $index $? $host "$(printf '%s\n' "$said" | grep -v ': task 0: ' | tail -n 1 | cut -c -200)"
  }} &
  index=$((index + 1))
done | {{
  worst=0 ended= why=
  while read -r index code host said; do
    case $worst in 0 | 143) [ $code = 0 ] || worst=$code ;; esac
    case $code:$said in
      [12]:*"{given_back}"* | 12[67]:*"{given_back}"*) ;;
      [12]:?* | 12[67]:?*) why=${{why:-@$host $said}} ;;
    esac
    [ $code = 0 ] || for name in $folders; do true >"$root/$name/{has_failed}"; done
    ended="$ended $index"
    scontrol update JobId="$SLURM_JOB_ID" Comment={comment}"{note}$ended;$why"
  done
  {restore}
  [ -n "$ended" ] && exit $worst
}}
"""
"""The batch script of a Slurm job that several nodes share.  It starts our init process on each
host.

Each init process runs as a job step, so that it gets Slurm's SIGTERM.  The job's state does not
show that a single step has ended.  So the script lists the ended steps, and the first error with
its host, in the job's comment.

The user's settings are renamed while our `srun` runs, which would obey or overwrite them.  So is
SLURM_JWT, because `srun` refuses to start with a token in its environment.
"""
_RENAME = '[ -z "${{{old}+set}}" ] || export {new}="${old}"; unset {old}\n'
_RESTORE = '[ "$why" ] || scontrol update JobId="$SLURM_JOB_ID" Comment='
"""The start of the script line that restores the user's comment, for the site's accounting."""
_UNATTENDED_SETUP = """root={root} folders="{names}" addresses=
getent hosts $hosts >/dev/null
[ $? != 2 ] || for host in $hosts; do
  address=$(sinfo --all --Node --noheader --nodes="$host" --format=%o | head -n 1)
  addresses="$addresses ${{address:-$host}}"
done
export {folders}="$folders" {hosts}="${{addresses:-$hosts}}"
"""
"""The batch script lines that export the folders and addresses of all nodes in a shared Slurm job,
so that they can start together without a reconciler.  See `node/keeper/gang.py`.  Addresses are
resolved as in `Peers`.
"""
_STEP = (
    "--nodes=1",
    "--ntasks=1",
    "--overlap",
    "--whole",
    "--cpu-bind=none",
    "--mpi=none",
    "--export=ALL",
    "--input=none",
    "--quiet",
    "--job-name=cluster-reconciler-member",
)
_SINGLE_HOST_WRAPPER = r"""unset SRUN_DEBUG SLURMD_DEBUG $(env | sed -nE \
  's/^(SLURM_(STEP|SRUN|..._BIND|DIST|LAUNCH|EXTERNAL|OVERLAP|NTASKS|NPROCS)[A-Z_]*)=.*/\1/p')
{reveal}export SLURM_NNODES=1 SLURM_NODELIST="$SLURMD_NODENAME" SLURM_JOB_NAME="$1"
export SLURM_JOB_NUM_NODES=1 SLURM_JOB_NODELIST="$SLURMD_NODENAME"
if file=$(mktemp || mktemp -p /tmp); then
  echo "$SLURMD_NODENAME" >"$file"
  exec 9<"$file"
  rm "$file"
  export SLURM_HOSTFILE=/proc/$$/fd/9
fi
shift
exec "$@"
"""
"""A wrapper script that makes a node in a multi-host Slurm job see the environment of a single-host
job.

Otherwise the node's `srun` would start tasks on the other nodes' hosts, and libraries would use
Slurm's ranks instead of the ones that we assign.  Its temporary SLURM_HOSTFILE is unlinked at once,
so that nothing is left behind.  Because of that hostfile, an `srun -n2` in a script that we did
not inspect fails with "Failure getting NodeNames from hostfile".  `sbatch = "--nodes=1"` avoids
the failure, by giving each node a Slurm job of its own.
"""
_HOSTS = 'scontrol show hostnames "$(squeue --noheader --jobs="$1" --format=%N)" | sed "s/^/host|/"'
_TOO_LARGE_REASONS = re.compile(
    r"Partition(NodeLimit|MaxNodes|Config)|(QOS|Assoc)(Max(?!Wall)\w+PerJob|\w+Node(Limit|Per))\w*"
)
"""Matches the pending reasons with which Slurm says that a multi-host job is too large.  Separate
single-host jobs might still start.
"""
_LACKS_HOSTS = re.compile("ReqNodeNotAvail|NodeDown|Nodes required|Resources")


class GangTooLarge(Exception):
    """Raised when nodes that start together do not fit into one Slurm job.  No job was created, and
    the message says why.
    """


def batch_script(
    first: Sequence[str],
    comment: str,
    starters: Sequence[Starter],
    begins: str,
    settings: Iterable[str],
) -> str:
    """Build the batch script for a Slurm job that spans several hosts.  The script runs the command
    `first` on each host.

    `comment` is the job's comment field, to which the script appends the reason for a failure.
    `settings` names the user's Slurm variables.

    To let the nodes start without a reconciler, pass one entry per host in `starters`.  Each host
    then runs the shell code `begins` beforehand, with `$folder` set to its node's directory.
    """
    hidden = {name: f"CLUSTER_RECONCILER_{name}" for name in ("SLURM_JWT", *settings)}
    reveal = "".join(_RENAME.format(old=alias, new=name) for name, alias in hidden.items())
    wrapper = _SINGLE_HOST_WRAPPER.format(reveal=reveal)
    task = f'{shlex.join(("/bin/sh", "-c", wrapper, "sh"))} "$SLURM_JOB_NAME"'
    alone = ""
    if starters:
        root = shlex.quote(posixpath.dirname(starters[0].folder))
        names = " ".join(
            posixpath.basename(starter.folder) + machine_id("$SLURM_JOB_ID", index)
            for index, starter in enumerate(starters)
        )
        alone = _UNATTENDED_SETUP.format(root=root, names=names, folders=FOLDERS, hosts=HOSTS)
        lines = shlex.quote(f'folder=$1; shift{begins}exec "$@"')
        task += (
            f""" /bin/sh -c {lines} sh "$root/$(echo $folders | cut -d ' ' -f $((index + 1)))\""""
        )
    return _SCRIPT.format(
        exit_if_requeued=EXIT_IF_REQUEUED,
        hide="".join(_RENAME.format(old=name, new=alias) for name, alias in hidden.items()),
        alone=alone,
        step=f"{' '.join(_STEP)} {task} {shlex.join(first)}",
        has_failed=HAS_FAILED,
        comment=shlex.quote(comment),
        note=NOTE,
        given_back=ALONE,
        no_scontrol=NO_SCONTROL,
        restore="" if GANG in comment else _RESTORE + shlex.quote(comment),
    )


def gang_size(tags: Mapping[str, str]) -> int:
    """Return how many nodes share the Slurm job with these tags, or 0 if it is not shared."""
    text = str(tags.get(GANG))
    return text.count(",") + 1 if re.fullmatch(r"-?\d+(,-?\d+)*", text) else 0


def machine_id(job: str, index: int) -> str:
    """Return the id of one machine in a multi-host Slurm job: "48-1" for host 1 of job 48."""
    return f"{job}-{index}"


def shared_job_id(machine: str | None) -> str:
    """Return the id of the Slurm job that this machine shares with others, such as "48" for machine
    "48-1".  Return "" if the machine is not part of a shared job.
    """
    return (machine or "").rpartition("-")[0]


class GangJobs:
    """Submits and lists Slurm jobs that are shared by a gang: a group of nodes that start together,
    one per host.  Thread-safe.  Methods raise ProviderError.
    """

    def __init__(
        self,
        output: Callable[..., str],
        plain: Callable[[Job], Machine],
        all_hosts: Callable[[], Sequence[PartitionHosts]],
    ) -> None:
        """Store the callbacks.  `output` runs a Slurm command, `plain` converts a single-host job
        into a `Machine`, and `all_hosts` lists the cluster's hosts.
        """
        self._output, self._plain, self._all_hosts = output, plain, all_hosts
        self._hosts: dict[tuple[str, str], Sequence[str]] = {}
        """The hosts of each gang's job, keyed by job id and submission time because ids are reused.
        """
        self._options: dict[str, tuple[str, ...]] = {}
        self._too_large: dict[tuple[str, ...], str] = {}
        """The jobs that Slurm found too large to start, and that must not be submitted again.  Each
        key is a job's `sbatch` options, and each value is Slurm's reason.
        """

    def submit(
        self,
        sbatch: Callable[[Mapping[str, str], Sequence[str], Sequence[Starter]], str],
        tags: Mapping[str, str],
        words: Sequence[str],
        members: Sequence[AttemptIdentity],
        starters: Sequence[Starter],
    ) -> str:
        """Submit one Slurm job with a host for each node in `members`, and return the job's id.

        One node submits on behalf of all: `tags` are its tags, and `words` are its `sbatch`
        options.  `starters` are optional scripts that start each node's command without a
        reconciler.  Raises GangTooLarge if there are too many nodes for one job.
        """
        offsets = ",".join(str(member.attempt - int(tags[ATTEMPT])) for member in members)
        tags = {**tags, GANG: offsets}
        options = (*words, f"--nodes={len(members)}")
        if starters:
            tags = {**tags, STARTER: starters[0].tag}
        if len(json.dumps(tags)) > COMMENT_MAX:
            raise GangTooLarge(
                "the gang is too large for one Slurm job: its member list exceeds the size limit "
                "of the job's comment field"
            )
        if reason := self._too_large.get(options):
            raise GangTooLarge(
                f"a single Slurm job for the gang on {len(members)} hosts could not start "
                f"({reason})"
            )
        most = self._largest_partition_size(words)
        if 0 < most < len(members):
            raise GangTooLarge(
                f"the gang has {len(members)} members, but its partition has only {most} hosts"
            )
        try:
            job = sbatch(tags, options, starters)
        except ProviderError as error:
            if error.error.needs_user and members[1:]:
                cause = error.cause_and_advice().cause
                raise GangTooLarge(
                    f"the gang cannot run as one Slurm job on {len(members)} hosts at once: {cause}"
                ) from error
            raise
        self._options[job] = options
        return job

    def _largest_partition_size(self, words: Sequence[str]) -> int:
        """Return the most hosts that a job with the `sbatch` options `words` could get: the size of
        the largest partition in `--partition`.  Return 0 without that option.

        Slurm may queue a larger job forever instead of rejecting it, so we have to check.
        """
        given = (word.partition("=")[2] for word in words if word.startswith("--partition="))
        counts = Counter[str]()
        names = next(given, "")
        if not names:
            return 0
        for hosts in hosts_in_partitions(self._all_hosts(), names):
            counts[hosts.partition] += hosts.number
        return max(counts.values(), default=0)

    def machines(self, job: Job) -> Iterator[Machine]:
        """Convert a Slurm job into `Machine` values, one for each node that runs in the job.

        An ordinary job has one node.  A job for nodes that must run together has one on each of its
        hosts.
        """
        if not gang_size(job.tags):
            yield self._plain(job)
            return
        hosts = self._hosts_of(job)
        ended, has_list, why = job.note.partition(";")
        if gang_size(job.tags) == 1 or not has_list:
            ended, why = "", job.note
        unfit = job.host if job.script_exit_code == NO_SCONTROL else ""
        # The batch script reports an error as "@HOST message", where HOST is the faulty host.
        if why.startswith("@"):
            unfit, _, why = why[1:].partition(" ")
        for index, offset in enumerate(job.tags[GANG].split(",")):
            host = hosts[index] if hosts else job.host
            has_failed = unfit and job.state != "RUNNING"
            machine = self._plain(job._replace(host=unfit if has_failed else host, note=why))
            cause = self._check_too_large(job) if machine.never_starts else ""
            if machine.alive and str(index) in ended.split():
                words = f": {why}; set `python` to a Python 3.8 or later of the compute nodes"
                cause = f"its part of the job has ended on {unfit or host}{why and words}"
            if (
                machine.is_queued
                and gang_size(job.tags) > 1
                and _LACKS_HOSTS.match(job.reason_code)
            ):
                way_out = 'with sbatch = "--nodes=1", the members may share the other hosts'
                machine = replace(machine, waiting=f"{machine.waiting}; {way_out}")
            if cause:
                machine = Machine(job.id, job.name, {}, alive=False, cause=cause)
            yield replace(
                machine,
                id=machine_id(job.id, index),
                tags=_member_tags(job.tags, index, int(offset)),
                unfit_host=unfit or (machine.unfit_host and job.host),
                address=machine.address if hosts else None,
                cause=machine.cause.replace("its host", "a host of its gang"),
            )

    def _check_too_large(self, job: Job) -> str:
        """Return a message if the multi-host Slurm job is too large ever to start, and otherwise
        "".  Such a job is remembered, so that it is not submitted again.
        """
        size = gang_size(job.tags)
        if size == 1 or not _TOO_LARGE_REASONS.fullmatch(job.reason_code):
            return ""
        self._too_large[self._options.get(job.id, ())] = job.reason_code
        return f"it cannot start on {size} hosts ({job.reason_code}), so each member gets a job"

    def _hosts_of(self, job: Job) -> Sequence[str]:
        """Return the hosts of a shared Slurm job, one for each node in order.  The result is empty
        until the job is running on all of them.
        """
        if (size := gang_size(job.tags)) == 1:
            return [job.host]
        key = (job.id, job.submitted)
        if key not in self._hosts and job.state == "RUNNING":
            output = self._output("/bin/sh", "-c", _HOSTS, "sh", job.id)
            hosts = re.findall(r"(?m)^host\|(\S+)", output)
            if len(hosts) == size:
                self._hosts[key] = hosts
        return self._hosts.get(key, ())


def _member_tags(tags: Mapping[str, str], index: int, offset: int) -> Mapping[str, str]:
    """Return the tags of node number `index` in a Slurm job that several nodes share.

    `tags` belong to the node that submitted the job.  Adding `offset` to that node's attempt number
    gives this node's.

    Only the submitter keeps the configuration hash, `DIGEST`.  That is enough, because replacing
    the submitter ends the job for all.
    """
    member_tags = {
        NODE: node_name(group_of(tags[NODE]), index),
        ATTEMPT: str(int(tags[ATTEMPT]) + offset),
    }
    return {key: text for key, text in tags.items() if key != DIGEST or not offset} | member_tags
