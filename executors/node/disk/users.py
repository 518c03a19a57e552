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

from cluster_reconciler.executors.node.agent.uploads import CACHES, HELD, run_of
from cluster_reconciler.executors.node.directories import ENDED, KEPT, RECORD_FILE
from cluster_reconciler.executors.node.disk.survey import (
    ENVIRONMENT,
    REMOVED,
    is_cache_of_other_host,
)
from cluster_reconciler.executors.node.disk.verdict import Uses
from cluster_reconciler.executors.node.keeper.presence import TASK_PREFIX
from cluster_reconciler.executors.node.keeper.python_environment import BUILDER_FILE
from cluster_reconciler.executors.node.machine import (
    ENVIRONMENT_FILE,
    is_locked,
    names_in,
    read,
    read_record,
    read_text,
    reopen,
)
from cluster_reconciler.executors.node.shared_directories import MACHINES

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Iterator

SQUEUE_S = 60
_SQUEUE = (
    "for name in $(env | grep -o '^SQUEUE_[A-Z_]*'); do unset $name; done; "
    "squeue --noheader --all --user=$(id -u) '--format=job %j %k'"
)
_OUR_JOB = r"cr-.*-\d+-[0-9a-f]{12}|\.reconciler\.[0-9a-f]{6}"


def observe(root: str, known: Uses) -> Uses:
    """Add the users of the state directory `root` to what the caller knows of its own runs."""
    environments, is_starting = _used_by_processes(root)
    runs: set[str] = set()
    doubt = known.doubt
    try:
        for folder, run in _node_folders(root):
            runs.add(run)
            tasks = (name for name in _names(folder) if name.startswith(TASK_PREFIX))
            for each in (folder, *(f"{folder}/{task}" for task in tasks)):
                is_starting |= BUILDER_FILE in _names(each)
                environments.update(_environment_of(each))
        runs.update(_runs_without_nodes(root))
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


def _names(folder: str) -> list[str]:
    """Return the names in a folder, if there is one.  Raises OSError if it cannot be read."""
    reopen(folder)
    with suppress(FileNotFoundError, NotADirectoryError):
        return os.listdir(folder)
    return []


def _environment_of(folder: str) -> list[str]:
    path = f"{folder}/{ENVIRONMENT_FILE}"
    with suppress(FileNotFoundError, NotADirectoryError), open(path, "rb") as file:
        return [os.path.basename(os.fsdecode(file.read()))]
    return []


def _local_folders(root: str) -> list[str]:
    """Return the folders of the `process` providers that share the environments of `root`."""
    return [root, *(f"{root}/providers/{name}" for name in _names(f"{root}/providers"))]


def _node_folders(root: str) -> Iterator[tuple[str, str]]:
    """Yield the folder of each node, of any host, with the name of its run."""
    for base in _local_folders(root):
        for run in (name for name in _names(base) if re.fullmatch(r"run-\d+", name)):
            yield from ((f"{base}/{run}/{node}", run) for node in _names(f"{base}/{run}"))
    for host in (name for name in _names(root) if name == MACHINES or name.startswith("host-")):
        for name in {*_names(f"{root}/{host}")} - {CACHES, ENDED, KEPT, "code"}:
            folder = f"{root}/{host}/{name}"
            if _names(folder):
                tags = read_record(folder, RECORD_FILE).get("tags")
                yield folder, run_of(tags) if tags else f"{host}/{name}"


def _runs_without_nodes(root: str) -> Iterator[str]:
    """Yield the runs that show here even while they are between two nodes."""
    for name in _names(f"{root}/runs"):
        files = _names(f"{root}/runs/{name}")
        if not name.startswith(".") and ("run.json" in files or "store.json" in files):
            yield f"runs/{name}"
    # To try a run's lock might make its start fail.  The kernel's list does no harm.
    locked = re.findall(r":[0-9a-f]+:(\d+) ", read_text("/proc/locks"))
    for base in _local_folders(root):
        for name in (name for name in _names(base) if re.fullmatch(r"run-\d+\.lock", name)):
            with suppress(FileNotFoundError):
                if str(os.stat(f"{base}/{name}").st_ino) in locked:
                    yield name.partition(".")[0]
    for host in (name for name in _names(root) if name.startswith("host-")):
        for run in _names(f"{root}/{host}/{CACHES}"):
            cache = f"{root}/{host}/{CACHES}/{run}"
            if run.startswith(REMOVED):
                continue
            if is_cache_of_other_host(cache) or is_locked(f"{cache}/{HELD}", even_shared=True):
                yield run


def _runs_in_slurm() -> Iterator[str]:
    """Yield the run of each of our jobs, which may have no folder yet.  Raises OSError."""
    done = _squeue_in("/bin/sh", "-c")
    if done.returncode == 127:  # Only a login may have Slurm on its PATH.
        done = _squeue_in("bash", "-lc")
    if done.returncode:
        raise OSError("squeue has not listed the queued jobs")
    for name, comment in re.findall(r"(?m)^job (\S+) (.*)", done.stdout.decode(errors="replace")):
        if "cluster-reconciler-run" in comment:
            yield run_of(dict(re.findall(r'"([\w-]+)": ?"([^"]*)"', comment)))
        elif re.search(_OUR_JOB, name):  # A reconciler's job, or one with the user's own comment.
            yield name


def _squeue_in(*shell: str) -> subprocess.CompletedProcess[bytes]:
    try:
        return subprocess.run(
            [*shell, _SQUEUE], input=b"", capture_output=True, timeout=SQUEUE_S, check=False
        )
    except subprocess.TimeoutExpired:
        raise OSError(f"squeue has not answered within {SQUEUE_S} s") from None


def _used_by_processes(root: str) -> tuple[set[str], bool]:
    """Return the environments that this host's processes name, and whether one is a builder.

    This finds what has no folder here, such as a build on a login node, or a user's shell.
    """
    home = os.path.realpath(f"{root}/environments")
    names: set[str] = set()
    is_starting = False
    for pid in (int(name) for name in names_in("/proc") if name.isdecimal()):
        line = os.fsdecode(read(pid, "cmdline"))
        for given in re.findall(rf"/{re.escape(BUILDER_FILE)}\0([^\0]+)", line):
            is_starting |= os.path.realpath(given) == home
        variables = os.fsdecode(read(pid, "environ"))
        for name in re.findall(r"/environments/([^/\0:\s]+)", line + variables):
            if ENVIRONMENT.fullmatch(name) and os.path.exists(f"{home}/{name}"):
                names.add(name)
    return names, is_starting
