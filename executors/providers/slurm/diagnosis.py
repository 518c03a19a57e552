"""Checks a Slurm cluster for `doctor`, and for later steps at a start, without running a job."""

import os
import re
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from cluster_reconciler.executors.machines import NoQuota, Throttled
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.installer_check import InstallerCheck
from cluster_reconciler.executors.providers.common.keeper_program import (
    python_stdin_command,
    with_python_fallback,
)
from cluster_reconciler.executors.providers.remote.transport.channel import masked_last_line
from cluster_reconciler.executors.providers.slurm import partitions, quotas, request
from cluster_reconciler.executors.providers.slurm.clients import SlurmCommands
from cluster_reconciler.executors.providers.slurm.limits import QueueLimits
from cluster_reconciler.executors.providers.slurm.request import SlurmOptions
from cluster_reconciler.executors.renting import Finding, failed_check
from cluster_reconciler.messages import RunNodeGroupSpec
from cluster_reconciler.messages.uncoded import split_at_first_semicolon

OLDEST = (20, 11)
"""The oldest supported Slurm release, which is the first with `srun --overlap`."""

_EMPTY = "#!/bin/sh\n"
_WRITE_TEST = """
import os, sys, tempfile
base = os.environ.get("XDG_STATE_HOME") or "~/.local/state"
folder = wanted = os.path.abspath(os.path.expanduser(sys.argv[1] or base + "/cluster-reconciler"))
while not os.path.lexists(folder):
    folder = os.path.dirname(folder)
try:
    os.rmdir(tempfile.mkdtemp(dir=folder))
except OSError as error:
    sys.stderr.write("%s cannot be written: %s\\n" % (wanted, error.strerror))
    sys.exit(73)
"""
"""A Python script that exits with 73 (EX_CANTCREAT) unless `state_dir` can be created and written.
It leaves nothing behind.
"""
_KEYS = {"account": ("Accounts", "account"), "qos": ("Qos", "QoS")}
"""The settings that a Slurm partition can restrict, each with its spelling in Slurm and in our
messages.  For example, `qos` is "Qos" in Slurm's AllowQos, and "QoS" in messages.
"""


def run_doctor_checks(
    clients: SlurmCommands,
    groups: Sequence[RunNodeGroupSpec],
    words_of: Callable[[SlurmOptions], Sequence[str]],
    all_hosts: Callable[[], Sequence[partitions.PartitionHosts]],
    *,
    python: str,
    state_dir: str,
) -> Iterator[Finding]:
    """Run the `doctor` checks for Slurm and yield their results.  Stop early if Slurm cannot be
    reached at all.
    """
    topic = "login" if clients.login else "commands"
    try:
        if clients.login:
            clients.run("true")
            yield Finding(topic, "ok", f"the login to {clients.host_name} works")
        topic = "commands"
        yield _check_slurm_version(clients)
        topic = "controller"
        clients.output("squeue", "--me", "--noheader", "--format=%i")
        hosts = all_hosts()
        clients.user_settings()
    except ProviderError as error:
        yield _failure_finding(topic, error)
        return
    yield Finding(topic, "ok", "Slurm lists your jobs")
    yield from (Finding("settings", "warning", *item) for item in clients.warnings.items())
    try:
        yield _check_python_and_state_dir(clients, python, state_dir)
    except ProviderError as error:
        yield _failure_finding("state_dir", error)
    yield from _check_installers(clients, InstallerCheck(groups), python, state_dir)
    yield _check_secret_storage(clients)
    for group in groups:
        topic = f"group {group.group_id}"
        try:
            options = SlurmOptions.of(group.shape.options)
            words = words_of(options)
            _check_partition_time_limit(options, hosts)
            hosts_at_once = (
                group.count if request.can_share_slurm_job(group.shape, group.boot) else 1
            )
            trial = partial(_check_slurm_accepts_job, clients, topic, options)
            yield (
                _check_gang_submission(trial, words, hosts_at_once)
                if hosts_at_once > 1
                else trial(words)
            )
        except ProviderError as error:
            yield _failure_finding(topic, error)


def why_job_never_starts(
    clients: SlurmCommands, limits: QueueLimits, options: SlurmOptions, words: Sequence[str]
) -> str:
    """Return why a job with the `sbatch` options `words` could never start, or "".

    Raises ProviderError if Slurm refuses the job, or cannot be asked.
    """
    try:
        names, _ = _dry_run_sbatch(clients, options, words)
        if not _why_partitions_refuse(names, clients, limits, options, words):
            return ""
    except ProviderError as error:
        if not error.error.needs_user:
            raise
    # Confirm the refusal by submitting a real job, because `sbatch --test-only` is unreliable.  It
    # names only one of several partitions, and hides how the cluster rewrites the job's options.
    # It also fails while the suitable hosts are down.
    names, options = _submit_test_job(clients, options, words)
    return _why_partitions_refuse(names, clients, limits, options, words)


def _submit_test_job(
    clients: SlurmCommands, options: SlurmOptions, words: Sequence[str]
) -> tuple[list[str], SlurmOptions]:
    """Submit and cancel a test job, to see which settings Slurm really gives it.

    Return the job's partitions, and `options` with its account, QoS and time.
    """
    # Use `--begin` to keep the test job from starting.  With `--hold`, Slurm would not check
    # whether any host can run the job.
    trial = "--begin=now+600", "--job-name=cluster-reconciler.trial"
    job = clients.submit([*words, *trial], _EMPTY)
    try:
        listed = clients.output("squeue", "--noheader", f"--jobs={job}", "--format=in|%P|%a|%q|%l")
    finally:
        clients.output("scancel", "--quiet", job)
    row = re.search(r"in\|(\S*)\|(.*)\|(.*)\|(\S*)", listed.replace("(null)", ""))
    if row is None:
        return [], options
    names, account, qos, limit = row.groups()
    seconds = request.parse_slurm_time(limit)
    return names.split(","), replace(
        options,
        account=account or options.account,
        qos=qos or options.qos,
        time=f"{seconds}s" if seconds and options.time else options.time,
    )


def _why_partitions_refuse(
    names: Sequence[str],
    clients: SlurmCommands,
    limits: QueueLimits,
    options: SlurmOptions,
    words: Sequence[str],
) -> str:
    """Return why none of the partitions `names` would start the job, or ""."""
    # Check a partition's allowed accounts and QoS only if the cluster enforces accounting
    # (AccountingStorageEnforce).  Otherwise Slurm may ignore those lists.
    keys = _KEYS if limits.enforces_associations() else ()
    obstacle = _check_partition_access(clients, "", names, options, keys)
    if obstacle and obstacle.level == "error":
        return f"{obstacle.text}; {obstacle.advice}"
    return limits.predict_exceeded_limit(options, words, ",".join(names)) if any(names) else ""


def _check_slurm_version(clients: SlurmCommands) -> Finding:
    versions = [clients.output(name, "--version") for name in ("sbatch", "srun", "scancel")]
    version = re.search(r"(?m)^slurm\S* ((\d+)\.(\d+)\S*)", versions[0])
    text = f"Slurm {version[1] if version else 'is'} on {clients.host_name}"
    if version and (int(version[2]), int(version[3])) < OLDEST:
        advice = "use a cluster with 20.11 or later"
        return Finding("commands", "error", f"{text} is too old", advice)
    return Finding("commands", "ok", text)


def _check_partition_time_limit(
    options: SlurmOptions, hosts: Sequence[partitions.PartitionHosts]
) -> None:
    """Raise ProviderError if `time` exceeds the partition's limit.  Slurm would accept such a job,
    and never start it.
    """
    given, chosen = options.time, options.partition
    # Skip the check if a QoS is set, since a QoS may lift the partition's time limit.
    if not given or options.qos is not None:
        return
    if text := partitions.time_limit_error(
        hosts, chosen, given, request.parse_time_as_minutes(given) * 60
    ):
        raise ProviderError(text)


def _check_python_and_state_dir(clients: SlurmCommands, python: str, state_dir: str) -> Finding:
    """Check Python and `state_dir` on the login node.  Only a Python that is too old is an
    error, because the compute nodes may have other programs and disks.
    """
    script = f'{python} -I -S -c "$@" || exit $(($? == 73 ? 73 : 1))'
    done = clients.run("/bin/sh", "-c", script, "sh", with_python_fallback(_WRITE_TEST), state_dir)
    if not done.code:
        return Finding("state_dir", "ok", f"the folder can be written on {clients.host_name}")
    cause = masked_last_line(done.stderr.encode())
    if done.code != os.EX_CANTCREAT:
        advice = "set `python` to a Python 3.8 or later of the login node and the compute nodes"
        text = f"it fails on {clients.host_name}: {cause}"
        return Finding("python", "error" if "needs Python" in cause else "warning", text, advice)
    return Finding(
        "state_dir",
        "warning",
        f"on {clients.host_name}, {cause}",
        "set `state_dir` to a folder that you can write; if the compute nodes cannot write this "
        "one either, every node fails",
    )


def _check_installers(
    clients: SlurmCommands, check: InstallerCheck, python: str, state_dir: str
) -> Iterator[Finding]:
    """Check that the login node has the package installers that `requirements` needs.  A missing
    one is only a warning, since compute nodes may have it.
    """
    if not check:
        return
    output = ""
    with suppress(ProviderError):
        program = check.probe_script(state_dir)
        output = clients.run("/bin/sh", "-c", python_stdin_command(python), script=program).stdout
    for finding in check.parse_findings(output, clients.host_name):
        yield finding if finding.level == "ok" else replace(finding, level="warning")


def _check_secret_storage(clients: SlurmCommands) -> Finding:
    """Report for `doctor` who can read the secrets in a job's environment variables, which Slurm
    stores unencrypted.

    Slurm's setting `PrivateData` makes no difference.  Neither does
    `AccountingStoreFlags=job_script` alone, because no batch script has an unencrypted secret.
    """
    try:
        config = clients.output("scontrol", "show", "config")
    except ProviderError as error:
        text = (
            f"it is unknown who can read the secrets of your jobs: {error.cause_and_advice().cause}"
        )
        advice = "ask the site whether AccountingStoreFlags has job_env"
        return Finding("secrets", "warning", text, advice)
    if not re.search(r"(?mi)^AccountingStoreFlags\s*=.*\bjob_env\b", config):
        text = "besides you, only the cluster's administrators can read the secrets of your jobs"
        return Finding("secrets", "ok", text)
    return Finding(
        "secrets",
        "warning",
        "Slurm's database keeps each job's environment (AccountingStoreFlags=job_env), so your "
        "account's coordinators, Slurm's operators and the administrators can read the secrets in "
        "it, also after the job has ended",
        "keep a secret that they must not see in a file that only you can read, and let the "
        "command read it there",
    )


def _dry_run_sbatch(
    clients: SlurmCommands, options: SlurmOptions, words: Sequence[str]
) -> tuple[list[str], re.Match[str] | None]:
    """Return the partitions that a job would get, and Slurm's estimate of its start, if any."""
    done = clients.run("sbatch", "--test-only", *words, script=_EMPTY)
    if done.code:
        raise clients.sbatch_failure(done, words)
    estimate = re.search(r"to start at (\d+) .* in partition (\S+)", done.stderr)
    names = options.partition.split(",")
    # If Slurm names a partition that we did not ask for, return that one.  It is the default
    # partition, or one that the cluster's rules have chosen.
    if estimate and estimate[2] not in names:
        names = estimate[2].split(",")
    return names, estimate


def _check_slurm_accepts_job(
    clients: SlurmCommands, topic: str, options: SlurmOptions, words: Sequence[str]
) -> Finding:
    """Do a dry run of `sbatch`, check partitions and quotas, and return the result for `doctor`."""
    try:
        names, estimate = _dry_run_sbatch(clients, options, words)
    except Throttled as error:
        raise quotas.classify_submit_limit_error(clients, error, words) from None
    if obstacle := _check_partition_access(clients, topic, names, options, _KEYS):
        return obstacle
    account = options.account or _default_from_env(clients, "account")
    qos = options.qos or _default_from_env(clients, "qos")
    has_gpus = bool(options.resources.gpus)
    if spent := quotas.describe_exhausted_time_quota(clients, account, qos, has_gpus=has_gpus):
        # The quota of compute time is used up.  Only warn, because the cluster might not enforce
        # the quota, or a QoS might override it.
        return Finding(topic, "warning", *split_at_first_semicolon(spent))
    if estimate is None:
        return Finding(topic, "ok", "Slurm would accept the group's jobs")
    start = time.strftime("%b %d %H:%M", time.localtime(int(estimate[1])))
    when = "now" if int(estimate[1]) < time.time() + 60 else f"by {start}"
    text = f"Slurm would accept the group's jobs, and start one in partition {estimate[2]} {when}"
    return Finding(topic, "ok", text)


def _check_gang_submission(
    trial: Callable[[Sequence[str]], Finding], words: Sequence[str], count: int
) -> Finding:
    """Test whether Slurm would accept one job that spans `count` hosts, and return the result for
    the `doctor` command.

    `trial` does a dry run of `sbatch`, and `words` are the job's options.  If Slurm accepts the job
    only on a single host, the result is a warning.
    """
    try:
        return trial([*words, f"--nodes={count}"])
    except ProviderError as error:
        if not error.error.needs_user:
            raise
        cause = f"for one job on {count} hosts at once, {error.cause_and_advice().cause}"
    alone = trial(words)
    if alone.level != "ok":
        return alone
    text = f"{cause}, so each member would get a job of its own, and hold it while others wait"
    return Finding(alone.topic, "warning", text, "if you can, lower `count` or change `partition`")


def _failure_finding(topic: str, error: ProviderError) -> Finding:
    """Turn the error of a Slurm command into a `doctor` result with advice."""
    if isinstance(error, Throttled) and not isinstance(error, NoQuota):
        return failed_check(topic, error, "try again later; nodes would wait", is_passing=True)
    return failed_check(topic, error, "see whether `sinfo` works there")


def _check_partition_access(
    clients: SlurmCommands,
    topic: str,
    names: Sequence[str],
    options: SlurmOptions,
    keys: Collection[str],
) -> Finding | None:
    """Return an error or warning if the user may use none of these partitions, or else None.

    By default Slurm accepts a forbidden job, even with `--test-only`, and never starts it.  `keys`
    selects the access lists to check: "account", "qos" or both.
    """
    worst = []
    with suppress(ProviderError):
        all_settings = partitions.parse_partition_settings(clients.output(*partitions.SHOW))
        for settings in (all_settings[name] for name in all_settings if name in names):
            if not (
                obstacles := [*_partition_access_findings(clients, topic, settings, options, keys)]
            ):
                return None
            worst.append(max(obstacles, key=lambda finding: finding.level == "error"))
        return min(worst, key=lambda finding: finding.level == "error", default=None)
    return None


def _partition_access_findings(
    clients: SlurmCommands,
    topic: str,
    settings: Mapping[str, str],
    options: SlurmOptions,
    keys: Collection[str],
) -> Iterator[Finding]:
    """Yield an error or warning for each access rule of a partition that may exclude the job."""
    partition = f"partition {settings['PartitionName']}"
    # Check the Unix groups here: since 23.02, Slurm accepts a job that AllowGroups forbids.
    groups = settings.get("AllowGroups", "ALL")
    if groups != "ALL" and {*groups.split(",")}.isdisjoint(clients.output("id", "-Gn").split()):
        cause = f"{partition} allows none of your Unix groups (AllowGroups={groups})"
        yield Finding(topic, "error", cause, "change `partition`")
    for key in keys:
        ending, noun = _KEYS[key]
        allowed = settings.get(f"Allow{ending}", "ALL")
        denied = settings.get(f"Deny{ending}", "")
        if allowed == "ALL" and not denied:
            continue
        given = getattr(options, key) or _default_from_env(clients, key)
        change = f"change `{key}` or `partition`"
        if allowed == "ALL":
            if given and _is_in_access_list(clients, key, given, denied):
                cause = f"{partition} denies the {noun} {given} (Deny{ending}={denied})"
                yield Finding(topic, "error", cause, change)
        elif not given:
            cause = f"{partition} does not allow every {noun} (Allow{ending}={allowed})"
            advice = f"set `{key}` to one of these, unless your default {noun} is allowed"
            yield Finding(topic, "warning", cause, advice)
        elif not _is_in_access_list(clients, key, given, allowed):
            cause = f"{partition} does not allow the {noun} {given} (Allow{ending}={allowed})"
            yield Finding(topic, "error", cause, change)


def _default_from_env(clients: SlurmCommands, key: str) -> str:
    """Return the default for an option from its `SBATCH_` environment variable."""
    return clients.user_settings().variables.get(f"SBATCH_{key.upper()}", "")


def _is_in_access_list(clients: SlurmCommands, key: str, given: str, listed: str) -> bool:
    """Return whether the name `given` is in `listed`, a comma-separated list from a Slurm
    partition's access rules.

    `key` says whether the names are accounts or QoS levels.  A sub-account of a listed account also
    matches, as it does in newer Slurm releases.
    """
    names = listed.lower().split(",")
    if key == "account" and given.lower() not in names:
        # Add the sub-accounts.  Ignore an error, because `sacctmgr` fails on a cluster without
        # accounting.
        with suppress(ProviderError):
            query = "list", "associations", f"accounts={listed}", "WithSubAccounts"
            names = clients.output("sacctmgr", "-nP", *query, "format=account").split()
    return given.lower() in names
