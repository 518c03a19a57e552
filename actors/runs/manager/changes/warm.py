"""Reruns jobs on the machines that `idle_timeout` has kept, repeating `setup` only if needed.

`setup` is repeated after a change of `setup`, `env` or an `env_file`.  After an edit in `copy`, it
is skipped only if the edited files are scripts or configuration that no package manager reads, and
each command of `setup` only installs or downloads without naming an edited file or its folder.
"""

import os
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from hashlib import sha256
from itertools import chain, filterfalse
from pathlib import Path

from cluster_reconciler.actors.runs.control.api.protocol import Again
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.manager.changes.desired_shape import ShapeFileApplier
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.system.text import short_name_list
from cluster_reconciler.decider.state import is_live, lifecycle_of
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.providers.process.sessions import INHERITED, NEVER_INHERITED
from cluster_reconciler.executors.redaction import handed_over
from cluster_reconciler.executors.sources import code, fingerprints
from cluster_reconciler.executors.sources.listings import is_editor_or_desktop_file
from cluster_reconciler.executors.support.patterns import lazy_pattern
from cluster_reconciler.messages import ClusterShape, LogicalNodeId
from cluster_reconciler.messages.ids import ENTRY_POOL
from cluster_reconciler.messages.pools import group_of_pool, is_pool_machine_holder
from cluster_reconciler.messages.spec_changes import COPY

_PLAIN = lazy_pattern(
    r"(?!(setup|pyproject|environment|package|Cargo)\b).*\.(py|sh|ya?ml|json|toml|md)"
)
"""Matches the names of files that can usually be edited without repeating `setup`, such as
`train.py`.  Files that package managers read, such as `pyproject.toml`, do not match.
"""
_ONLY_FETCHES = lazy_pattern(
    r"(\w+=\S* |sudo |uv |\S*python[\d.]* -m |\S*/)*(pip3? install|(conda|mamba) install|apt(-get)?"
    r"|venv|curl|wget|hf|huggingface-cli|mkdir|echo|sleep|true|(\.|source) \S*/activate)( |$)"
)
"""Matches setup commands that read only the project files named in their arguments, such as `pip
install`.  They need not be repeated when another file is edited.
"""


def why_repeat_setup(setup: str, folder: str, edited: Sequence[str]) -> str | None:
    """Return why `setup` must run again after these files were edited, or None if it need not."""
    if others := [path for path in edited if not _PLAIN.fullmatch(os.path.basename(path))]:
        return f"it may depend on {short_name_list(others)}"
    for step in filter(None, map(str.strip, re.split(r"(?<!>)&|[;|\n]", setup))):
        words = re.findall(r"[\w./~-]+", step)
        for file in [word for word in words if word.endswith(".txt")]:
            # Also collect the paths inside a requirements file, such as `-e ./lib`, because the
            # step depends on those paths too.
            with suppress(OSError, UnicodeError):
                words += re.findall(r"(?m)^(?:-e +)?([\w./-]+)", Path(folder, file).read_text())
        named = {os.path.normpath(word) for word in words}
        reads = any(named & {path, *map(str, Path(path).parents)} for path in edited)
        is_clear = _ONLY_FETCHES.match(step) and not re.search(r"\$\(|`|\$\{?PWD|\*", step)
        if edited and (reads or not is_clear):
            return f"`{step}` may use {short_name_list(edited)}"
    return None


def env_variables_digest(loaded: LoadedShape) -> str:
    """Return a hash of the environment variables that this process would pass to the nodes.

    These are the variables that the shape file or an `env_file` refers to, and those that local
    nodes inherit.
    """
    texts = re.findall(r"env:(\w+)", repr(loaded.shape.groups))
    for file in {file for group in loaded.shape.on_each_provider() for file in group.boot.env_file}:
        with suppress(OSError):
            texts += re.findall(r"\w+", Path(file).read_text(errors="replace"))
    values = handed_over.environment()
    for group in loaded.shape.on_each_provider():
        if kind_of(loaded.providers[group.provider].kind).is_local:
            texts += INHERITED
        if loaded.inherits_env or group.shape.options.get("inherit_env") == "true":
            texts += filterfalse(NEVER_INHERITED.fullmatch, values)
    return sha256(ascii([(n, values.get(n)) for n in sorted({*texts})]).encode()).hexdigest()


def rerun_on_idle_machines(
    desired: ShapeFileApplier, new: LoadedShape, request: Again
) -> tuple[str, ...]:
    """Rerun a finished run's jobs on its idle machines, with the shape file `new` and the current
    code.

    Return messages that tell the user whether each group's `setup` command runs again.  The caller
    must hold `desired.lock`.  Raises RequestRefused if the change needs a new run.
    """
    cluster = desired.cluster
    lines = dict[str, None]()
    pools = {
        n: node
        for n, node in cluster.internals.state().nodes.items()
        if is_pool_machine_holder(node.record.desired)
    }
    _refuse_if_nodes_stopped(cluster.shape, request)
    if request.variables != env_variables_digest(new):
        raise RequestRefused(
            "a new run is needed, because an environment variable that is passed to the nodes "
            "has changed since their machines started"
        )
    for node in filter(is_live, pools.values()):
        if path := next(
            _paths_changed_since(lifecycle_of(node).inputs.values(), node.started_at), None
        ):
            raise RequestRefused(
                f"a new run is needed, because the input {path} has changed since the machines "
                "started"
            )

    def nodes_needing_setup(shape: ClusterShape) -> Iterator[LogicalNodeId]:
        """Yield the pool machines that must run `setup` again before the jobs are repeated.

        This also collects the messages that tell the user why `setup` is or is not repeated.
        """
        groups = {pool.group_id: pool for group in shape.groups for pool in group.pools}
        for name, node in pools.items():
            old, group = node.record.desired.boot, groups.get(node.record.group_id)
            if not (group and is_live(node) and node.life and (job := group.boot.lifecycle)):
                continue
            now = group.boot
            files = node.life.code, shape.code.get(group_of_pool(group.group_id), "")
            before, after = map(code.fingerprint_in, files)
            differing = fingerprints.paths_changed_between(before, after)
            edited = [
                path for path in differing if not is_editor_or_desktop_file(path, is_code=True)
            ]
            why = why_repeat_setup(job.setup, group.shape.options.get(COPY, ""), edited)
            if before != after and not differing:
                why = "it is not known which files were edited"
            had = node.life.set_up, old.env, old.env_file
            has = job.setup_key, now.env, now.env_file
            if had != has or any(_paths_changed_since(now.env_file, node.started_at)):
                why = "its text or its variables have changed"
                if lifecycle_of(node).requirements_digest != job.requirements_digest:
                    why = "the requirements have changed"
                elif lifecycle_of(node).install != job.install:
                    why = "`install` has changed"
            if why:
                yield name
            if job.setup != "true":
                kept = (
                    f"it does not use {short_name_list(edited)}" if edited else "no file was edited"
                )
                decision = f"is repeated: {why}" if why else f"is not repeated: {kept}"
                lines[f"the setup of {_pool_job_label(group.group_id)} {decision}"] = None

    cluster.internals.recorder.edited = frozenset(request.edited)
    update = partial(
        cluster.internals.run_again,
        stale=nodes_needing_setup,
        only_failed=request.only_failed,
        afresh=request.afresh,
    )
    desired.apply_file(new, keeps_scales=False, update=update)
    if not all(group.boot.lifecycle for group in new.shape.groups):
        cluster.update_code()
    return (*lines,)


def _refuse_if_nodes_stopped(shape: ClusterShape, request: Again) -> None:
    """Raise RequestRefused if repeating this run's jobs would skip nodes that were stopped,
    cancelled or pruned.  Only a new run would start those nodes.
    """
    if paused := shape.paused():
        raise RequestRefused(
            "a new run is needed, "
            f"because the previous run has stopped nodes: {short_name_list(paused)}"
        )
    if shape.cancelled and not request.only_failed:
        raise RequestRefused(
            "a new run is needed, because the previous run has cancelled jobs: "
            f"{short_name_list(shape.cancelled)}"
        )
    if pruned := [name for name in request.afresh if name in shape.pruned]:
        raise RequestRefused(
            "a new run is needed to repeat trials that were pruned (stopped early): "
            f"{short_name_list(pruned)}"
        )


def _pool_job_label(pool: str) -> str:
    """Return the name of the pool's job, with the provider if the job lists several."""
    job, _, provider = pool.partition(ENTRY_POOL)
    return f"{job} on {provider}" if provider else group_of_pool(pool)


def _paths_changed_since(paths: Iterable[str], since: datetime | None) -> Iterator[str]:
    """Yield the files and folders at or under these paths that have changed after `since`."""
    for top in paths:
        inner = (os.path.join(at, n) for at, dirs, files in os.walk(top) for n in (*dirs, *files))
        for path in chain([top], inner):
            with suppress(OSError):
                if since is None or os.stat(path).st_ctime > since.timestamp():
                    yield path
