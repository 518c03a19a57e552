"""Finds who uses a state directory: nodes, processes, runs and Slurm's jobs.

The keeper of every release has the builder's script in the node's folder from before the builder
looks for an environment until after it has written `environment` there.  So whoever reads the two
in this order misses no node, even on another host.  A folder counts until it is removed, because a
node that does not run now may be started again.
"""

from __future__ import annotations

import os
import re
import subprocess
from contextlib import suppress

from cluster_reconciler.executors.node.agent.caches import (
    CACHES,
    HELD,
    cache_name_from_tags,
    is_cache_kept_after_run,
)
from cluster_reconciler.executors.node.directories import ENDED, KEPT, RECORD_FILE
from cluster_reconciler.executors.node.disk.survey import (
    ENVIRONMENT,
    REMOVED,
    is_cache_of_other_host,
)
from cluster_reconciler.executors.node.disk.verdict import StateDirectoryUses
from cluster_reconciler.executors.node.expiring import EXPIRING
from cluster_reconciler.executors.node.keeper.presence import TASK_PREFIX
from cluster_reconciler.executors.node.keeper.python_environment import BUILDER_FILE
from cluster_reconciler.executors.node.machine import (
    ENVIRONMENT_FILE,
    is_locked,
    names_in,
    read_json_object,
    read_proc,
    read_text,
    refresh_nfs_cache,
)
from cluster_reconciler.executors.node.shared_directories import MACHINES

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Iterator

SQUEUE_TIMEOUT_S = 60
_SQUEUE = (
    "for name in $(env | grep -o '^SQUEUE_[A-Z_]*'); do unset $name; done; "
    "squeue --noheader --all --user=$(id -u) '--format=job %j %k'"
)
_OUR_JOB = r"cr-.*-\d+-[0-9a-f]{12}|\.reconciler\.[0-9a-f]{6}"


def find_state_directory_uses(root: str, known: StateDirectoryUses) -> StateDirectoryUses:
    """Return `known`, plus the nodes, processes and runs that use the state directory `root`."""
    environments, is_starting = _environments_of_processes(root)
    runs: set[str] = set()
    doubt = known.doubt
    try:
        for folder, run in _node_folders(root):
            runs.add(run)
            tasks = (name for name in _list_folder(folder) if name.startswith(TASK_PREFIX))
            for each in (folder, *(f"{folder}/{task}" for task in tasks)):
                is_starting |= BUILDER_FILE in _list_folder(each)
                environments.update(_environment_of(each))
        runs.update(_runs_with_files_or_locks(root))
        if os.path.exists(f"{root}/{MACHINES}"):
            runs.update(_runs_in_slurm())
    except OSError as error:
        doubt = str(error)
    return known._replace(
        environments=frozenset(environments),
        runs=known.runs | runs,
        other_runs=known.other_runs | (runs - known.runs),
        is_starting=is_starting,
        doubt=doubt,
    )


def _list_folder(folder: str) -> list[str]:
    """Return the names in a folder, if there is one.  Raises OSError if it cannot be read."""
    refresh_nfs_cache(folder)
    with suppress(FileNotFoundError, NotADirectoryError):
        return os.listdir(folder)
    return []


def _environment_of(folder: str) -> list[str]:
    """Return a list with the name of the Python environment that a node uses, or [] if none."""
    path = f"{folder}/{ENVIRONMENT_FILE}"
    with suppress(FileNotFoundError, NotADirectoryError), open(path, "rb") as file:
        return [os.path.basename(os.fsdecode(file.read()))]
    return []


def _process_provider_folders(root: str) -> list[str]:
    """Return the folders in the state directory `root` where `process` providers keep nodes."""
    return [root, *(f"{root}/providers/{name}" for name in _list_folder(f"{root}/providers"))]


def _node_folders(root: str) -> Iterator[tuple[str, str]]:
    """Yield the folder of each node, of any host, with the name of its run."""
    for base in _process_provider_folders(root):
        for run in (name for name in _list_folder(base) if re.fullmatch(r"run-\d+", name)):
            yield from ((f"{base}/{run}/{node}", run) for node in _list_folder(f"{base}/{run}"))
    for host in (
        name for name in _list_folder(root) if name == MACHINES or name.startswith("host-")
    ):
        for name in {*_list_folder(f"{root}/{host}")} - {CACHES, ENDED, KEPT, EXPIRING, "code"}:
            folder = f"{root}/{host}/{name}"
            if _list_folder(folder):
                tags = read_json_object(folder, RECORD_FILE).get("tags")
                yield folder, cache_name_from_tags(tags) if tags else f"{host}/{name}"


def _runs_with_files_or_locks(root: str) -> Iterator[str]:
    """Yield the active runs that can be detected by their files or locks, even without a node."""
    for name in _list_folder(f"{root}/runs"):
        files = _list_folder(f"{root}/runs/{name}")
        if not name.startswith(".") and ("run.json" in files or "store.json" in files):
            yield f"runs/{name}"
    # Read the kernel's list of locks, because briefly taking a run's lock to test it could make
    # that run's start fail.
    locked = re.findall(r":[0-9a-f]+:(\d+) ", read_text("/proc/locks"))
    for base in _process_provider_folders(root):
        for name in (name for name in _list_folder(base) if re.fullmatch(r"run-\d+\.lock", name)):
            with suppress(FileNotFoundError):
                if str(os.stat(f"{base}/{name}").st_ino) in locked:
                    yield name.partition(".")[0]
    for host in (name for name in _list_folder(root) if name.startswith("host-")):
        for run in _list_folder(f"{root}/{host}/{CACHES}"):
            cache = f"{root}/{host}/{CACHES}/{run}"
            if run.startswith(REMOVED):
                continue
            may_be_held_elsewhere = is_cache_of_other_host(cache) and not is_cache_kept_after_run(
                cache
            )
            if may_be_held_elsewhere or is_locked(f"{cache}/{HELD}", even_shared=True):
                yield run


def _runs_in_slurm() -> Iterator[str]:
    """Yield the runs that have jobs in Slurm.  Raises OSError.

    This finds runs whose jobs are still queued, and may have no folder yet.
    """
    done = _run_squeue("/bin/sh", "-c")
    if done.returncode == 127:
        # `squeue` was not found.  Slurm may be on the PATH of a login shell only.
        done = _run_squeue("bash", "-lc")
    if done.returncode:
        raise OSError("cannot tell which runs have queued jobs, because Slurm's `squeue` failed")
    for name, comment in re.findall(r"(?m)^job (\S+) (.*)", done.stdout.decode(errors="replace")):
        if "cluster-reconciler-run" in comment:
            yield cache_name_from_tags(dict(re.findall(r'"([\w-]+)": ?"([^"]*)"', comment)))
        elif re.search(_OUR_JOB, name):
            # This Slurm job is ours, but its comment names no run, so use the job's name.  Either
            # the user has set the comment, or the job runs a reconciler.
            yield name


def _run_squeue(*shell: str) -> subprocess.CompletedProcess[bytes]:
    try:
        return subprocess.run(
            [*shell, _SQUEUE], input=b"", capture_output=True, timeout=SQUEUE_TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired:
        raise OSError(
            "cannot tell which runs have queued jobs, because Slurm's `squeue` has not answered "
            f"within {SQUEUE_TIMEOUT_S} s"
        ) from None


def _environments_of_processes(root: str) -> tuple[set[str], bool]:
    """Return the Python environments in use by this host's processes, and whether a build runs.

    This finds users that have no node folder, such as a build on a login node or a user's shell.
    """
    home = os.path.realpath(f"{root}/environments")
    names: set[str] = set()
    is_starting = False
    for pid in (int(name) for name in names_in("/proc") if name.isdecimal()):
        line = os.fsdecode(read_proc(pid, "cmdline"))
        for given in re.findall(rf"/{re.escape(BUILDER_FILE)}\0([^\0]+)", line):
            is_starting |= os.path.realpath(given) == home
        variables = os.fsdecode(read_proc(pid, "environ"))
        for name in re.findall(r"/environments/([^/\0:\s]+)", line + variables):
            if ENVIRONMENT.fullmatch(name) and os.path.exists(f"{home}/{name}"):
                names.add(name)
    return names, is_starting
