"""Checks that the keys for jobs, gangs, outputs and `copy` are consistent, and checks the folders
that they name.
"""

import os
import re
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec.structs import replace

from cluster_reconciler.actors.shapes.checks.left_out import notice_on_left_out
from cluster_reconciler.actors.shapes.checks.matrix import differs_by_task, why_unfilled
from cluster_reconciler.actors.shapes.checks.overlap import judge_overlap
from cluster_reconciler.actors.shapes.checks.values import Checked
from cluster_reconciler.actors.shapes.faults import LoggedNotice
from cluster_reconciler.actors.shapes.schema.group_keys import (
    GROUP_KEYS,
    LIFECYCLE_KEYS,
    OUTPUTS_TO,
)
from cluster_reconciler.actors.shapes.schema.group_spec import OWN_MACHINES, lifecycle_of
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path, as_text, entries
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.kinds.paths import HOME, base_folder, full_path
from cluster_reconciler.executors.node.globs import may_match_in
from cluster_reconciler.executors.text import nearest, printable, quoted, some
from cluster_reconciler.messages import Lifecycle, NodeGroupId
from cluster_reconciler.messages.conflicts import Conflict, conflicts_in
from cluster_reconciler.messages.lifecycle import (
    CHECKPOINTS,
    has_wildcard,
    may_name_events,
    why_no_output,
    why_no_scalar,
)
from cluster_reconciler.messages.matrix import Rows, filled
from cluster_reconciler.messages.row_files import RowFiles, values_on_node

if TYPE_CHECKING:
    from cluster_reconciler.executors.copied_files import GitDifferences

DECISIVE = (
    "restart",
    "together",
    "command",
    "start_swactor_command",
    "outputs",
    "checkpoints",
    "summary",
    "group_id",
    "matrix",
    "open_matrix",
    "row_files",
)
"""The shape file keys that must be valid before job settings are checked against each other.

For example, a mistyped `restart` value is read as unset, which would cause misleading errors about
other keys.
"""

SHARED_FOLDER = "all nodes run in one folder, so outputs with the same name overwrite each other"
OWN_FOLDERS = "use copy instead of workdir"


SEARCH_S = 0.5
"""The time limit, in seconds, for scanning a folder during validation."""
_NAMED_MAX = 3
_NO_FILE = re.compile(r"^[./*]*$")
_Globs = tuple[str, ...]
_LeftOut = dict[_Globs, tuple[list[str], list[str]]]


def judge_jobs(document: Document, checked: Checked, *, is_whole: bool) -> None:
    """Report job settings that are invalid or contradict each other, such as `retries`, `together`,
    `after` and `outputs`.

    Pass `is_whole=False` when checking one group on its own.  `after` may then name groups that are
    not in the document.
    """
    if not any(map(_has_job_keys, checked.groups.values())):
        return
    is_clear, had_faults = not document.has_fault_in(DECISIVE), bool(document.faults)
    for path, group in checked.groups.items():
        _judge_group(document, checked, path)
        if group.of_lifecycle("reuse"):
            _judge_reuse(document, checked, path)
        for key, cause, remedy in _ineffective_keys(document, path, group) if is_clear else ():
            document.conflict(key_path_of(document, path, key), cause, remedy)
        _judge_step_in_workdir(document, checked, path)
        _judge_summary_of_step(document, checked, path)
    _judge_shared_outputs(document, checked)
    paths = {group.group_id: path for path, group in checked.groups.items()}
    groups = [as_it_runs(document.file, group) for group in checked.groups.values()]
    for conflict in conflicts_in(groups) if is_clear else ():
        path = paths[conflict.group]
        group, key_path = checked.groups[path], key_path_of(document, path, conflict.key)
        if conflict.key in {"parallel", "idle_timeout"} and path in checked.lists:
            continue  # `judge_lists` reports the cause, with a remedy that suits a list.
        if conflict.key == "prune" and document.has_fault(key_path):
            continue  # A faulty key of its table looks like a missing one here.
        if conflict.key == "after":
            is_own = is_whole or group.group_id in group.after
            # A circle of addresses has its fault already, as has an entry that is no text.
            if not is_own or (had_faults and (not group.after or "" in group.after)):
                continue
        document.conflict(
            key_path, conflict.cause, conflict.remedy, _meant(conflict, group, checked)
        )
    for path in checked.groups:
        judge_overlap(document, checked, path)
        _judge_service_with_outputs(document, path, checked.groups[path])


def _judge_service_with_outputs(document: Document, path: Path, group: GroupTable) -> None:
    """Add a notice for a group that saves files like a job, and is a service only by default."""
    is_chosen = key_path_of(document, path, "restart") in document.positions
    serves = any((*path, key) in document.positions for key in ("ready", "ports"))
    if document.faults or is_chosen or serves or group.of_lifecycle("restart") != "always":
        return
    if key := next(filter(group.short.get, ("outputs", "checkpoints")), None):
        cause = f"this group has {key} but no restart, so its command starts again whenever it ends"
        remedy = 'for a job, write restart = "on-failure", and for a service restart = "always"'
        document.caution((*path, key), f"{cause}; {remedy}", LoggedNotice)


def judge_output_folders(
    document: Document, checked: Checked, *, refuses: bool, is_stored: Callable[[], bool]
) -> None:
    """Check that each group's outputs can be downloaded into its `outputs_to` folder, without
    disturbing any `workdir`.

    It is an error if `outputs_to` is a file.  A folder that cannot be written gets a notice, or an
    error if `refuses` is true.

    An existing run (`is_stored()`) gets only notices, so that the user can still resume or end it.
    """
    for path, group in checked.groups.items():
        _judge_moved_workdir(document, checked, path, is_stored)
        key_path = key_path_of(document, path, "outputs_to")
        if not group.all_outputs or document.has_fault(key_path):
            continue
        given = group.of_lifecycle("outputs_to") or OUTPUTS_TO
        folder = existing = os.path.normpath(full_path(document.file, given))
        while not os.path.lexists(existing):
            existing = os.path.dirname(existing)
        if os.path.isdir(existing):
            if os.access(existing, os.W_OK | os.X_OK):
                continue
            obstacle, remedy = "the read-only folder", "make that folder writable"
        elif os.path.exists(existing):
            obstacle, remedy = "the file", "move that file away"
        else:
            obstacle, remedy = "the broken link", "create the target of that link"
        relative = os.path.join(given, os.path.relpath(existing, folder))
        shown = existing if os.path.isabs(given) else relative
        found = f"{obstacle} {quoted(os.path.normpath(shown))}"
        if existing != folder:
            found += " in its path"
        where = "with --outputs-to" if document.is_from_options else "in outputs_to"
        hint = f"{remedy}, or name another folder {where}"
        if ((refuses and group.is_used) or os.path.isfile(folder)) and not is_stored():
            document.fault(key_path, "a folder for the outputs", found, hint=hint)
        else:
            document.notice(key_path, f"the outputs cannot be fetched because of {found}; {hint}")


def _judge_moved_workdir(
    document: Document, checked: Checked, path: Path, is_stored: Callable[[], bool]
) -> None:
    """Report a group whose `workdir` could be moved or deleted when a job's files are downloaded.

    A `workdir` inside a checkpoint folder is an error, because it may be deleted.  Inside an
    outputs folder it may be moved, which is an error only if other nodes write outputs there.

    A group may work in the folder of a job that it waits for.  An existing run (`is_stored()`) gets
    notices instead of errors.
    """
    group = checked.groups[path]
    key_path, workdir = folder_of("workdir", checked, path)
    if not workdir:
        return
    full = full_path(document.file, workdir)
    if not os.path.isdir(full):
        return
    real = os.path.realpath(full)
    waits = {job.group_id: job.after for job in checked.groups.values()}
    before = _reached(group.group_id, waits) - {group.group_id}
    for job in checked.groups.values():
        if not job.all_outputs or job.group_id in before or f"/{job.group_id}-" not in real:
            continue
        from cluster_reconciler.executors.checkpoints import COPY_NAME  # noqa: PLC0415  # rarely needed

        target = job.of_lifecycle("outputs_to") or OUTPUTS_TO
        relative = os.path.relpath(real, os.path.realpath(full_path(document.file, target)))
        node = rf"(?P<node>{re.escape(job.group_id)}-(?P<index>0|[1-9][0-9]*))"
        moved = re.match(rf"(?P<parent>incomplete/|){node}/", f"{relative}/")
        deleted = re.match(rf"{CHECKPOINTS}/{node}/{COPY_NAME}/", f"{relative}/")
        key = "--outputs-to" if document.is_from_options else "outputs_to"
        remedy = f"run in another folder, or fetch them to another with {key}"
        if moved and int(moved["index"]) < job.count:
            earlier = os.path.normpath(f"{target}/{moved['parent']}earlier")
            cause = (
                f"a fetch of the outputs of {moved['node']} may move {quoted(workdir)} "
                f"with your files into {quoted(earlier)}"
            )
            other_nodes = group.count - 1 if group is job else group.count
            is_harmful = bool(group.all_outputs) and other_nodes > 0
            if is_harmful:
                cause += ", and other nodes that run there would get wrong outputs"
        elif deleted and int(deleted["index"]) < job.count:
            cause = (
                f"{quoted(workdir)} is in a copy of the checkpoints of {deleted['node']}, "
                "which the run may delete"
            )
            is_harmful = True
        else:
            continue
        if is_harmful and not is_stored():
            document.conflict(key_path, cause, remedy)
        else:
            document.notice(key_path, f"{cause}; {remedy}")


def folder_of(key: str, checked: Checked, path: Path) -> tuple[Path, str]:
    """Look up a folder setting for the group at `path`.  `key` is "copy" or "workdir".

    The setting may be in the group's table or in its provider's.  Return `(key path where it was
    found, folder)`, or `(path, "")` if it is not set.
    """
    group = checked.groups[path]
    forms: dict[Path, str | None] = {
        (*path, key): group.short.get(key),
        (*path, "shape", "options", key): group.shape.options.get(key),
        ("providers", group.provider, key): checked.providers[group.provider].settings.get(key),
    }
    return next(((at, folder) for at, folder in forms.items() if folder is not None), (path, ""))


def _judge_shared_outputs(document: Document, checked: Checked) -> None:
    """Add a notice if two groups write the same output file in the same `workdir`.

    Groups that run one after the other are allowed to share a file.
    """
    waits = {group.group_id: group.after for group in checked.groups.values()}
    writers: dict[tuple[str, str, str], str] = {}
    for path, group in checked.groups.items():
        folder = folder_of("workdir", checked, path)[1]
        outputs = group.all_outputs if folder and group.is_used else ()
        for output in outputs:
            full_folder = os.path.normpath(full_path(document.file, folder))
            key = group.provider, full_folder, os.path.normpath(output)
            name, other = group.group_id, writers.setdefault(key, group.group_id)
            if other not in _reached(name, waits) and name not in _reached(other, waits):
                cause = f"the group {other} runs in the same folder and has {quoted(output)} too"
                remedy = f"{OWN_FOLDERS}, or give each a file of its own"
                text = f"{cause}, so they overwrite each other; {remedy}"
                document.notice(key_path_of(document, path, "outputs"), text)
                break


def _judge_step_in_workdir(document: Document, checked: Checked, path: Path) -> None:
    """Warn if the group at `path` will lack the output files of the jobs that it waits for.

    That happens in a remote `workdir`, because nothing is copied into such a folder.
    """
    group, workdir = checked.groups[path], folder_of("workdir", checked, path)[1]
    provider = checked.providers[group.provider]
    if not (workdir and group.after) or provider.kind not in {"ssh", "slurm"}:
        return
    outputs_in_workdir = os.path.normpath(full_path(document.file, f"{workdir}/{OUTPUTS_TO}"))
    for at, job in checked.groups.items():
        target = full_path(document.file, job.of_lifecycle("outputs_to") or OUTPUTS_TO)
        is_fetched_there = os.path.normpath(
            target
        ) == outputs_in_workdir and not provider.settings.get("login")
        _, job_workdir = folder_of("workdir", checked, at)
        is_beside = job.provider == group.provider and job_workdir == workdir
        if job.group_id in group.after and job.all_outputs and not (is_fetched_there or is_beside):
            cause = f"nothing is copied into its workdir, so it lacks the outputs of {job.group_id}"
            document.notice((*path, "after"), f"{cause}; if it needs them, {OWN_FOLDERS}")


def _judge_summary_of_step(document: Document, checked: Checked, path: Path) -> None:
    """Refuse a `summary` that would take an earlier step's numbers for the group's own."""
    group, key_path = checked.groups[path], key_path_of(document, path, "summary")
    summary = group.of_lifecycle("summary") or ""
    is_wide = has_wildcard(summary) or os.path.normpath(summary) == OUTPUTS_TO
    if not (group.after and is_wide) or document.has_fault(key_path):
        return
    for job in checked.groups.values():
        folder = f"{OUTPUTS_TO}/{job.group_id}-0"
        if job.group_id in group.after and job.all_outputs and may_match_in(summary, folder):
            cause = f"{quoted(summary)} would also read the earlier step's files in {folder}/"
            remedy = 'begin with the job\'s own folder, such as "runs/" or "outputs/20*/"'
            document.conflict(key_path, cause, remedy)
            return


def _reached(name: str, waits: Mapping[NodeGroupId, Sequence[NodeGroupId]]) -> set[NodeGroupId]:
    """Return the named group and all groups that it waits for, directly or indirectly."""
    reached, frontier = set[NodeGroupId](), {NodeGroupId(name)}
    while frontier:
        reached |= frontier
        frontier = {job for group in frontier for job in waits.get(group, ())} - reached
    return reached


def _has_job_keys(group: GroupTable) -> bool:
    is_short = not LIFECYCLE_KEYS.keys().isdisjoint(group.short)
    stays = group.kind_restarts_on == "same-machine"
    has_own = group.after or group.parallel or group.gather_timeout or group.has_matrix
    return bool(is_short or stays or group.boot.lifecycle or has_own or group.idle_timeout)


def as_it_runs(file: str, group: GroupTable) -> GroupTable:
    """Return the group with its shorthand settings expanded.  For example, `env` is copied to
    `boot.env`.

    Checks then need to look only at `boot`, whichever form the user wrote.
    """
    boot = replace(
        group.boot,
        start_swactor_command=group.short.get("command") or group.boot.start_swactor_command,
        env=group.short.get("env") or group.boot.env,
        lifecycle=lifecycle_of(file, group),
    )
    return replace(group, boot=boot, count=len(group.matrix) if group.is_sampled else group.count)


def key_path_of(document: Document, path: Path, key: str) -> Path:
    """Return the path in the shape file at which the group at `path` sets `key`.

    A key can be written directly in the group, such as `env`, or nested, such as `boot.env`.
    """
    long = (*path, *GROUP_KEYS[key].destination)
    return long if long in document.positions else (*path, key)


def _meant(conflict: Conflict, group: GroupTable, checked: Checked) -> str | None:
    """Return the group name that a misspelt entry of `after` probably means, or None."""
    if conflict.key != "after":
        return None
    names = {other.group_id for other in checked.groups.values()}
    unknown = (n for n in group.after if n not in names and f" {n}," in conflict.cause)
    return next((nearest(name, names - {group.group_id}) for name in unknown), None)


def output_entries(document: Document, path: Path, group: GroupTable) -> Iterator[tuple[Path, str]]:
    """Yield the key path and text of each entry of `outputs`, `checkpoints` and `summary`."""
    for key in ("outputs", "checkpoints"):
        yield from entries(document, key_path_of(document, path, key), group.of_lifecycle(key))
    if summary := group.of_lifecycle("summary"):
        yield key_path_of(document, path, "summary"), summary


def url_warning(outputs_to: str) -> str:
    """Return a warning if the folder for outputs looks like a URL, or else ""."""
    if url := re.match(r"([A-Za-z][\w+.-]*:)//", outputs_to):
        cause = f"outputs cannot go to a URL, so this makes a local folder `{url[1]}`"
        return f"{cause}; name a folder, and upload from there or in your command"
    return ""


def _judge_outputs_to(document: Document, path: Path, group: GroupTable) -> None:
    outputs_to = group.of_lifecycle("outputs_to") or ""
    if warning := url_warning(outputs_to):
        document.caution(key_path_of(document, path, "outputs_to"), warning, LoggedNotice)
    if "$" in outputs_to and any(filled(outputs_to, row) != outputs_to for row in group.matrix):
        text = "all tasks share outputs_to, so it gets no values; each task has a subfolder there"
        document.notice(key_path_of(document, path, "outputs_to"), text)


def _judge_group(document: Document, checked: Checked, path: Path) -> None:
    group, of_outputs = checked.groups[path], key_path_of(document, path, "outputs")
    outputs, is_gang = group.all_outputs, group.of_lifecycle("together")
    for key_path, text in output_entries(document, path, group):
        if why := why_no_output(HOME.sub("~/", text)):
            hint = f'{why}; give a relative path such as "model.pt" or "runs/*.json"'
            document.fault(key_path, "a path in the node's working folder", quoted(text), hint=hint)
        elif not (group.open_matrix or document.has_fault((*path, "matrix"))) and (
            why := why_unfilled(text, _rows_on_nodes(group))
        ):
            document.notice(key_path, why)
    _judge_outputs_to(document, path, group)
    summary, of_summary = group.of_lifecycle("summary"), key_path_of(document, path, "summary")
    if summary and _NO_FILE.search(summary) and not document.has_fault(of_summary):
        hint = 'name one file or a narrower glob, such as "logs/*/metrics.csv"'
        document.fault(of_summary, "the files with the job's numbers", quoted(summary), hint=hint)
    elif summary and may_name_events(summary):
        _judge_events(document, of_summary, summary)
    for name, pattern in group.of_lifecycle("scalars").items():
        if why := why_no_scalar(name, pattern):
            key_path = (*key_path_of(document, path, "scalars"), name)
            document.fault(key_path, 'a pattern such as "loss {}"', quoted(pattern), hint=why)
    if is_gang and (*path, "repair_share") in document.positions:
        text = "this has no effect on a gang, which restarts as one; remove it"
        document.caution((*path, "repair_share"), text)
    # In a gang, usually only one member writes the results.
    has_many = group.count > 1 or group.open_matrix
    if outputs and has_many and not is_gang and folder_of("workdir", checked, path)[1]:
        own_folders = "add `--copy .`" if document.is_from_options else OWN_FOLDERS
        if summary and not differs_by_task(summary, group.matrix):
            cause = "all nodes run in one folder, so one would show the numbers of another"
            document.conflict(of_summary, cause, own_folders)
        elif not all(differs_by_task(text, group.matrix) for text in outputs):
            remedy = f"{own_folders}, unless each node writes files of its own"
            document.notice(of_outputs, f"{SHARED_FOLDER}; {remedy}")


def _judge_events(document: Document, key_path: Path, summary: str) -> None:
    """Warn if the library that reads TensorBoard's event files is missing."""
    from cluster_reconciler.executors.provider import ProviderError  # noqa: PLC0415  # slow
    from cluster_reconciler.executors.providers.extras import require  # noqa: PLC0415

    try:
        require("tensorboard", "tensorboard")
    except ProviderError as error:
        if "tfevents" in summary:
            document.caution(key_path, f"event files cannot be read: {error}")
        else:
            document.notice(key_path, f"if this names event files, they cannot be read: {error}")


def _judge_reuse(document: Document, checked: Checked, path: Path) -> None:
    """Check a group that sets `reuse`, which makes its tasks take turns on the same machines.

    It is an error for `setup` to use a `matrix` variable, because one setup serves many tasks.

    Add a notice if `reuse` would do nothing.  That is so if the provider's kind ignores it, or if
    each task would get its own machine because `parallel` is not set.  SSH hosts are limited in
    number, and need no `parallel`.
    """
    group = checked.groups[path]
    kind = checked.providers[group.provider].kind
    if name := value_in_setup(group):
        cause = f"with reuse, one setup serves many tasks, so it gets no ${name} from matrix"
        remedy = "move that step into the command, or remove reuse"
        document.conflict(key_path_of(document, path, "setup"), cause, remedy)
    if path in checked.lists:
        return  # `judge_lists` sees all of its providers.
    if kind in OWN_MACHINES:
        text = f"reuse has no effect on kind {kind}: each task gets its own folder and setup"
        document.notice(key_path_of(document, path, "reuse"), text)
    is_limited = group.parallel or document.was_tried("parallel", path)
    if kind not in {*OWN_MACHINES, "ssh"} and group.count > 1 and not is_limited:
        cause = f"without parallel, each of the {group.count} tasks gets its own machine and setup"
        remedy = "set parallel to the number of machines that they are to share"
        document.notice(key_path_of(document, path, "reuse"), f"{cause}; {remedy}")


def value_in_setup(group: GroupTable) -> str | None:
    """Return the first variable of the group's `matrix` that its `setup` uses, if any."""
    uses = re.findall(r"\$(?:\(\(.*?\)\)|(?:\{[#!]?)?\w+)", group.of_lifecycle("setup") or "")
    used = re.findall(r"\w+", " ".join(uses))
    names = {name for row in group.matrix for name in row}
    return next((name for name in used if name in names), None)


def _ineffective_keys(
    document: Document, path: Path, group: GroupTable
) -> Iterator[tuple[str, str, str]]:
    """Find the settings of a group that do nothing, such as `setup_time` without `setup`.

    Yield `(key, why it has no effect, how to fix it)` for each.  Only keys that the user wrote in
    `document` are reported, not defaults.
    """

    def is_written(key: str) -> bool:
        key_path = key_path_of(document, path, key)
        return key_path in document.positions and not document.has_fault(key_path)

    restart = group.of_lifecycle("restart")
    if restart != "on-failure" and is_written("retries"):
        how = "is never tried again" if restart == "never" else "restarts without a limit"
        cause = f'with restart = "{restart}" the command {how}'
        yield "retries", cause, 'write restart = "on-failure", or remove retries'
    has_setup = any(map(group.of_lifecycle, ("setup", "requirements", "install")))
    is_idle = group.of_lifecycle("setup_time") and not has_setup
    if is_idle and is_written("setup_time") and not document.was_tried("setup", path):
        yield "setup_time", "this group has no setup", "add one, or remove setup_time"
    is_idle = group.of_lifecycle("checkpoint_every") and not group.of_lifecycle("checkpoints")
    if is_idle and is_written("checkpoint_every") and not document.was_tried("checkpoints", path):
        remedy = 'name them, such as checkpoints = ["ckpt"], or remove checkpoint_every'
        yield "checkpoint_every", "this group has no checkpoints", remedy
    for key in ("summary", "scalars", "task_inputs", "final_exit_codes"):
        if restart == "always" and group.of_lifecycle(key) and is_written(key):
            cause = "this group is no job, so it has no result"
            yield key, cause, f'write restart = "on-failure" or "never", or remove {key}'
    for key in ("outputs_to", "fetch_timeout"):
        if not group.all_outputs and group.of_lifecycle(key) and is_written(key):
            remedy = f'name them, such as outputs = ["model.pt"], or remove {key}'
            yield key, "this group has no outputs to fetch", remedy


def judge_missing_outputs(document: Document, checked: Checked) -> None:
    """Warn, as a run starts, about jobs whose work would be lost when their machine goes away.

    A job on a spot machine should set `checkpoints`.  A job that runs in a copy of the source
    folder should set `outputs`.
    """
    how = "with --outputs" if document.is_from_options else "in outputs, or write outputs = []"
    for path, group in checked.groups.items():
        is_job = group.is_used and group.of_lifecycle("restart") != "always"
        is_declared = key_path_of(document, path, "outputs") in document.positions
        is_spot = as_text(group.option("spot", checked.providers[group.provider].settings) or "")
        has_key = key_path_of(document, path, "checkpoints") in document.positions
        if is_job and is_spot == "true" and not has_key:
            cause = "a spot machine can be taken away at any time, with all that the job has saved"
            remedy = 'name its checkpoints, as in checkpoints = ["ckpt"], or write checkpoints = []'
            document.notice(path, f"{cause}; {remedy}")
        is_declared = is_declared or group.of_lifecycle("checkpoints")
        if is_job and not is_declared and folder_of("copy", checked, path)[1]:
            fetched = "only its summary" if group.all_outputs else "no file that it makes"
            cause = f"the job works in a copy on its machine, and {fetched} is fetched"
            document.notice(path, f"{cause}; name its results {how}")


def judge_copies(document: Document, checked: Checked, *, starts: bool, is_whole: bool) -> None:
    """Add notices about files that are unexpectedly left out or included when a group's code folder
    (`copy`) is sent to its nodes.

    These are link targets outside the folder, files that match `outputs`, files that git would
    treat differently, and the results of other runs.
    """
    copy_keys: dict[str, Path] = {}
    outputs: dict[str, dict[_Globs, Path]] = {}
    scripts: dict[Path, str] = {}
    fetched_to: set[str] = set()
    inputs: dict[str, set[str]] = {}
    for path, group in checked.groups.items():
        lifecycle = lifecycle_of(document.file, group) or Lifecycle()
        if lifecycle.outputs and "\0" not in lifecycle.outputs_to:
            fetched_to.add(lifecycle.outputs_to)
        key_path, given = folder_of("copy", checked, path)
        if given and not document.has_fault(key_path):
            folder = os.path.normpath(full_path(document.file, given))
            copy_keys.setdefault(folder, key_path)
            inputs[folder] = inputs.get(folder, {*lifecycle.inputs}) & {*lifecycle.inputs}
            keys = filter(group.of_lifecycle, ("outputs", "checkpoints", "summary"))
            written = [key_path_of(document, path, key) for key in keys]
            if lifecycle.outputs and not any(map(document.has_fault, written)):
                globs = lifecycle.outputs_of_all(group.matrix)
                outputs.setdefault(folder, {}).setdefault(globs, written[0])
                command = group.short.get("command") or group.boot.start_swactor_command
                scripts[written[0]] = f"{lifecycle.setup}\n{command}"
    for folder, key_path in copy_keys.items():
        output_keys = outputs.get(folder, {})
        limit = None if starts else SEARCH_S
        matched = [*_matched_in(folder, document, checked)]
        found = _search(folder, [*output_keys], [*fetched_to], limit, matched)
        links, left_out, of_git, homes = found
        for text in of_git:
            document.caution(key_path, text, LoggedNotice)
        if homes and is_whole:  # A single group does not know the folders of the others.
            document.caution(key_path, _notice_on_other_results(homes), LoggedNotice)
        if links := [link for link in links if link not in inputs[folder]]:
            cause = "links that lead out of this folder are copied without their targets"
            remedy = "put the targets into the folder, unless the nodes have them at the same paths"
            named = some([*map(quoted, links)], _NAMED_MAX)
            document.notice(key_path, f"{cause}: {named}; {remedy}")
        for globs, (files, folders) in left_out.items():
            if text := notice_on_left_out(files, folders, scripts[output_keys[globs]]):
                document.notice(output_keys[globs], printable(text))


def _rows_on_nodes(group: GroupTable) -> Rows:
    variables = group.of_lifecycle("row_files")
    return tuple(values_on_node(row, variables) for row in group.matrix)


def _matched_in(folder: str, document: Document, checked: Checked) -> Iterator[str]:
    """Yield patterns for the files in `folder` that a `matrix` gives to single tasks instead."""
    for files in document.matrix_files.values():
        from cluster_reconciler.executors.matrix_files import left_out_for  # noqa: PLC0415  # slow

        yield from left_out_for(folder, files)
    for group in checked.groups.values():
        if variables := group.of_lifecycle("row_files"):
            from cluster_reconciler.executors import row_files  # noqa: PLC0415  # slow

            named = RowFiles(variables, base_folder(document.file))
            yield from row_files.left_out_for(folder, named, group.matrix)


def _search(
    folder: str,
    outputs: Sequence[_Globs],
    fetched_to: Sequence[str],
    limit: float | None,
    matched: Sequence[str],
) -> tuple[list[str], _LeftOut, list[str], list[str]]:
    """Look for surprises in what would be copied from a source folder to the nodes.

    Return four things, or as much of them as was found within `limit` seconds:

    - the symlinks that point outside the folder;
    - for each set of patterns in `outputs`, the files and the folders that it leaves out;
    - warnings about files that the copy includes or skips differently from git;
    - the copied folders to which another run has fetched its results.

    `fetched_to` names the folders of fetched outputs, and `matched` the files of single tasks.
    Neither are part of the copy.
    """
    from cluster_reconciler.executors import copied_files  # noqa: PLC0415  # slow
    from cluster_reconciler.executors.origins import RESULTS  # noqa: PLC0415
    from cluster_reconciler.executors.provider import ProviderError  # noqa: PLC0415

    links: list[str] = []
    left_out: _LeftOut = {}
    of_git: list[str] = []
    homes: list[str] = []

    def search() -> None:
        with suppress(ProviderError):  # The copy itself reports what cannot be read.
            skipped = [*fetched_to, *matched]
            links.extend(copied_files.links_outside(folder, skipped))
            paths = copied_files.paths_in(folder, skipped) if outputs else []
            for globs in outputs:
                matches = copied_files.matching(paths, globs)
                folders = {path for path in matches if os.path.isdir(f"{folder}/{path}")}
                left_out[globs] = [path for path in matches if path not in folders], [*folders]
            homes.extend(os.path.dirname(path) for path in paths if path.endswith(f"/{RESULTS}"))
            of_git.extend(_notices_of(copied_files.differences_from_git(folder, skipped)))

    searching = threading.Thread(target=search, name="search of copy", daemon=True)
    searching.start()
    searching.join(limit)
    return sorted(links), left_out.copy(), of_git.copy(), homes.copy()


def _notice_on_other_results(homes: Sequence[str]) -> str:
    cause = f"another run's results in {some([*map(quoted, homes)], _NAMED_MAX)} are copied as code"
    remedy = "list them in .gitignore, and bring any that the command needs with inputs"
    return f"{cause}, so that run can make these jobs stale; {remedy}"


def _notices_of(differences: "GitDifferences") -> Iterator[str]:
    if differences.ignored:
        named = some([*map(quoted, differences.ignored)], _NAMED_MAX)
        remedy = "to leave them out, list them in this folder's .gitignore"
        yield f"files that git ignores are copied: {named}; {remedy}"
    if differences.missing:
        named = some([*map(quoted, differences.missing)], _NAMED_MAX)
        remedy = "if the command needs them, `git add` them"
        yield f"files that git does not ignore are left out of the copy: {named}; {remedy}"
    for refusal in differences.refusals[:1]:
        cause = "files that match a .gitignore are left out of the copy even if they are committed"
        yield f"{cause}, because git cannot list them: {refusal}; check `git status` there"
