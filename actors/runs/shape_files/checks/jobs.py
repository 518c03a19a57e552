"""Checks that the keys for jobs, gangs, outputs and `copy` are consistent, and checks the folders
that they name.
"""

import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress

from msgspec.structs import replace

from cluster_reconciler.actors.runs.shape_files.checks.left_out import (
    FileUse,
    find_uses_of_tracked_files,
    notice_on_uncopied_outputs,
)
from cluster_reconciler.actors.runs.shape_files.checks.matrix import (
    why_output_not_expandable,
)
from cluster_reconciler.actors.runs.shape_files.checks.overlap import (
    check_local_cpu_load,
    check_shared_workdir,
)
from cluster_reconciler.actors.runs.shape_files.checks.searching import (
    HAZARD_SEARCH_S,
    search_on_thread,
)
from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.faults import LoggedNotice
from cluster_reconciler.actors.runs.shape_files.schema.group_keys import (
    GROUP_KEYS,
    LIFECYCLE_KEYS,
)
from cluster_reconciler.actors.runs.shape_files.schema.group_spec import lifecycle_of
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.kinds.key import Path, items_with_paths, to_option_text
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.kinds.paths import (
    HOME,
    resolve_from_shape_file,
    shape_file_base_folder,
)
from cluster_reconciler.executors.node.globs import may_match_in
from cluster_reconciler.executors.origins import OUTPUTS_TO
from cluster_reconciler.executors.support.text import (
    closest_match,
    join_first_few,
    printable,
    quoted,
)
from cluster_reconciler.messages import ClusterShape, Lifecycle, NodeGroupId
from cluster_reconciler.messages.boot import why_invalid_exclusion
from cluster_reconciler.messages.conflicts import Conflict, find_conflicts
from cluster_reconciler.messages.lifecycle import (
    ALL_MADE,
    CHECKPOINTS,
    has_wildcard,
    is_literal_path,
    may_be_tensorboard_path,
    why_invalid_metric_pattern,
    why_invalid_output,
)
from cluster_reconciler.messages.matrix import Rows, substitute_variables
from cluster_reconciler.messages.row_files import RowFiles, row_with_node_paths
from cluster_reconciler.messages.turns import OWN_FOLDERS
lazy from cluster_reconciler.actors.runs.shape_files.checks import omitted_paths
lazy from cluster_reconciler.executors.checkpoints import COPY_NAME
lazy from cluster_reconciler.executors.origins import RESULTS
lazy from cluster_reconciler.executors.provider import ProviderError
lazy from cluster_reconciler.executors.providers.extras import require_extra
lazy from cluster_reconciler.executors.sources import copied_files, row_files
lazy from cluster_reconciler.executors.sources.copied_files import mark_copy_exclude
lazy from cluster_reconciler.executors.sources.gitignore import pattern_matcher
lazy from cluster_reconciler.executors.sources.matrix_files import copy_exclusions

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

_NAMED_MAX = 3
_SHARED_ON_PURPOSE = "", ".db", ".sqlite", ".sqlite3", ".log"
"""The suffixes of outputs to which several programs can add: folders, databases and logs."""
_NO_FILE = re.compile(r"^[./*]*$")
_URL_SCHEME = r"^[A-Za-z][\w+.-]+:(?=//)|(?<![^/])(?:s3a?|gc?s|az|abfss?|r2|hf|https?|s?ftp):(?=/)"
"""Matches the scheme of a URL, also in a path such as `/project/s3:/bucket`, as `run` makes."""
_Globs = tuple[str, ...]
_Exclusions = tuple[Path, set[str]]
"""The `copy` key that applies to a group, and the group's `copy_exclude` patterns."""
_ROWS_MAX = 200
"""How many rows of a matrix are searched for the names of files."""
_LeftOut = dict[_Globs, tuple[list[str], list[str]]]


def check_jobs(document: Document, checked: CheckedFile, *, is_whole: bool) -> None:
    """Report job settings that are invalid or contradict each other, such as `retries`, `together`,
    `after` and `outputs`.

    Pass `is_whole=False` when checking one group on its own.  `after` may then name groups that are
    not in the document.
    """
    if not any(map(_has_job_keys, checked.groups.values())):
        return
    is_clear, had_faults = not document.has_fault_in_keys(DECISIVE), bool(document.faults)
    for path, group in checked.groups.items():
        _check_outputs_and_metrics(document, checked, path)
        if group.lifecycle_setting("reuse"):
            _check_reuse(document, checked, path)
        for key, cause, remedy in _ineffective_keys(document, path, group) if is_clear else ():
            document.report_conflict(key_path_of(document, path, key), cause, remedy)
        _warn_of_undelivered_outputs(document, checked, path)
        _refuse_earlier_step_summary(document, checked, path)
    _check_shared_outputs(document, checked)
    paths = {group.group_id: path for path, group in checked.groups.items()}
    groups = [expand_shorthand(document.file, group) for group in checked.groups.values()]
    for conflict in find_conflicts(groups) if is_clear else ():
        path = paths[conflict.group]
        key, *inner = conflict.key.split(".")
        group, key_path = checked.groups[path], key_path_of(document, path, key)
        if conflict.key in {"parallel", "idle_timeout"} and path in checked.lists:
            # Skip this conflict for a group with several providers.  `check_provider_lists` reports
            # it with more suitable advice.
            continue
        if key == "prune" and document.has_fault(key_path):
            # Avoid a second error for one mistake.  An invalid key in the `prune` table is treated
            # as unset, so this conflict might report the same key as missing.
            continue
        if conflict.key == "after":
            # When validating a single group, skip conflicts that involve other groups.
            is_own = is_whole or group.group_id in group.after
            # Also avoid repeating an earlier error.  An empty `after` means that the conflict is a
            # cycle of `address:` references, and "" stands for an invalid item in `after`.
            if not is_own or (had_faults and (not group.after or "" in group.after)):
                continue
        document.report_conflict(
            (*key_path, *inner),
            conflict.cause,
            conflict.remedy,
            _intended_group(conflict, group, checked),
        )
    for path in checked.groups:
        check_local_cpu_load(document, checked, path)


def check_output_folders(
    document: Document,
    checked: CheckedFile,
    *,
    refuses: bool,
    is_stored: Callable[[], bool],
) -> None:
    """Check that each group's outputs can be downloaded into its `outputs_to` folder, without
    disturbing any `workdir`.

    It is an error if `outputs_to` is a file.  A folder that cannot be written gets a notice, or an
    error if `refuses` is true.

    An existing run (`is_stored()`) gets only notices, so that the user can still resume or end it.
    """
    for path, group in checked.groups.items():
        _check_workdir_inside_outputs(document, checked, path, is_stored)
        check_shared_workdir(document, checked, path)
        key_path = key_path_of(document, path, "outputs_to")
        if not group.all_outputs or document.has_fault(key_path):
            continue
        given = group.lifecycle_setting("outputs_to") or OUTPUTS_TO
        folder = existing = os.path.normpath(resolve_from_shape_file(document.file, given))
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
        if group.all_outputs == (ALL_MADE,) and not document.is_from_options:
            hint += "; outputs = [] fetches nothing"
        if ((refuses and group.is_used) or os.path.isfile(folder)) and not is_stored():
            document.add_fault(key_path, "a folder for the outputs", found, hint=hint)
        else:
            document.add_notice(
                key_path, f"the outputs cannot be fetched because of {found}; {hint}"
            )


def _check_workdir_inside_outputs(
    document: Document, checked: CheckedFile, path: Path, is_stored: Callable[[], bool]
) -> None:
    """Report a group whose `workdir` could be moved or deleted when a job's files are downloaded.

    A `workdir` inside a checkpoint folder is an error, because it may be deleted.  Inside an
    outputs folder it may be moved, which is an error only if other nodes write outputs there.

    A group may work in the folder of a job that it waits for.  An existing run (`is_stored()`) gets
    notices instead of errors.
    """
    group = checked.groups[path]
    key_path, workdir = look_up_folder_setting("workdir", checked, path)
    if not workdir:
        return
    full = resolve_from_shape_file(document.file, workdir)
    if not os.path.isdir(full):
        return
    real = os.path.realpath(full)
    waits = {job.group_id: job.after for job in checked.groups.values()}
    before = _group_and_dependencies(group.group_id, waits) - {group.group_id}
    for job in checked.groups.values():
        if not job.all_outputs or job.group_id in before or f"/{job.group_id}-" not in real:
            continue
        target = job.lifecycle_setting("outputs_to") or OUTPUTS_TO
        relative = os.path.relpath(
            real, os.path.realpath(resolve_from_shape_file(document.file, target))
        )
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
            document.report_conflict(key_path, cause, remedy)
        else:
            document.add_notice(key_path, f"{cause}; {remedy}")


def local_folder_of(document: Document, checked: CheckedFile, path: Path) -> str:
    """Return the absolute path of the group's `workdir` or `copy`, or "" if it has neither."""
    written = (look_up_folder_setting(key, checked, path)[1] for key in ("workdir", "copy"))
    return next((resolve_from_shape_file(document.file, each) for each in written if each), "")


def look_up_folder_setting(key: str, checked: CheckedFile, path: Path) -> tuple[Path, str]:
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


def _check_shared_outputs(document: Document, checked: CheckedFile) -> None:
    """Report two groups that have the same output in the same `workdir`.

    That is a hazard for a plain file.  In a folder or glob, each group may write files of its own.
    Groups that run one after the other are allowed to share a file.
    """
    waits = {group.group_id: group.after for group in checked.groups.values()}
    writers: dict[tuple[str, str, str], list[GroupTable]] = {}
    for path, group in checked.groups.items():
        folder = look_up_folder_setting("workdir", checked, path)[1]
        if not (folder and group.is_used):
            continue
        folder = os.path.normpath(resolve_from_shape_file(document.file, folder))
        name = group.group_id
        rows: Rows = group.matrix[:_ROWS_MAX] or ({},)
        outputs = (substitute_variables(text, row) for text in group.all_outputs for row in rows)
        shared: list[tuple[str, GroupTable]] = []
        for output in dict.fromkeys(map(os.path.normpath, outputs)):
            others = writers.setdefault((group.provider, folder, output), [])
            shared += (
                (output, other)
                for other in others
                if other.group_id not in _group_and_dependencies(name, waits)
                if name not in _group_and_dependencies(other.group_id, waits)
            )
            others.append(group)
        overwritten = [each for each in shared if _is_overwritten(folder, group, *each)]
        for output, other in (overwritten or shared)[:1]:
            key_path = key_path_of(document, path, "outputs")
            cause = (
                f"the group {other.group_id} runs in the same folder and has {quoted(output)} too"
            )
            remedy = f"{OWN_FOLDERS}, or give each a file of its own"
            if overwritten:
                text = f"{cause}, so they overwrite each other; {remedy}"
                document.add_hazard(key_path, HazardName.SHARED_RESOURCE, text)
            else:
                document.add_notice(key_path, f"{cause}, so their results may mix; {remedy}")


def _is_overwritten(folder: str, group: GroupTable, output: str, other: GroupTable) -> bool:
    """Return whether an output that two groups share in `folder` is a file that each replaces."""
    suffix = os.path.splitext(output)[1]
    # A suffix with only digits is more likely part of a folder's name, as in `runs/lr-0.1`.
    is_file = suffix not in _SHARED_ON_PURPOSE and suffix[1:2].isalpha() and "$" not in output
    commands = f"{group.command_line}\n{other.command_line}"
    is_appended = re.search(rf"(>>|\btee -a)\s*[\"']?(\./)?{re.escape(output)}", commands)
    is_folder = os.path.isdir(os.path.join(folder, output))
    return is_file and is_literal_path(output) and not (is_appended or is_folder)


def _warn_of_undelivered_outputs(document: Document, checked: CheckedFile, path: Path) -> None:
    """Warn if the group at `path` will lack the output files of the jobs that it waits for.

    That happens in a remote `workdir`, because nothing is copied into such a folder.
    """
    group, workdir = checked.groups[path], look_up_folder_setting("workdir", checked, path)[1]
    provider, kind = checked.providers[group.provider], checked.kind_of(group)
    has_remote_workdir = workdir and "workdir" in kind.group_keys and not kind.is_local
    if not (has_remote_workdir and group.after):
        return
    outputs_in_workdir = os.path.normpath(
        resolve_from_shape_file(document.file, f"{workdir}/{OUTPUTS_TO}")
    )
    for at, job in checked.groups.items():
        target = resolve_from_shape_file(
            document.file, job.lifecycle_setting("outputs_to") or OUTPUTS_TO
        )
        is_fetched_there = os.path.normpath(
            target
        ) == outputs_in_workdir and not provider.settings.get("login")
        _, job_workdir = look_up_folder_setting("workdir", checked, at)
        is_beside = job.provider == group.provider and job_workdir == workdir
        if job.group_id in group.after and job.all_outputs and not (is_fetched_there or is_beside):
            cause = (
                "nothing is copied into this group's workdir, so it lacks the outputs of "
                f"{job.group_id}"
            )
            document.add_notice((*path, "after"), f"{cause}; if it needs them, {OWN_FOLDERS}")


def _refuse_earlier_step_summary(document: Document, checked: CheckedFile, path: Path) -> None:
    """Refuse a `summary` that would read an earlier pipeline step's metrics as the group's own."""
    group, key_path = checked.groups[path], key_path_of(document, path, "summary")
    summary = group.lifecycle_setting("summary") or ""
    is_wide = has_wildcard(summary) or os.path.normpath(summary) == OUTPUTS_TO
    if not (group.after and is_wide) or document.has_fault(key_path):
        return
    for job in checked.groups.values():
        folder = f"{OUTPUTS_TO}/{job.group_id}-0"
        if job.group_id in group.after and job.all_outputs and may_match_in(summary, folder):
            cause = f"{quoted(summary)} would also read the earlier step's files in {folder}/"
            remedy = 'begin with the job\'s own folder, such as "runs/" or "outputs/20*/"'
            document.report_conflict(key_path, cause, remedy)
            return


def _group_and_dependencies(
    name: str, waits: Mapping[NodeGroupId, Sequence[NodeGroupId]]
) -> set[NodeGroupId]:
    """Return the named group and all groups that it waits for, directly or indirectly."""
    reached, frontier = set[NodeGroupId](), {NodeGroupId(name)}
    while frontier:
        reached |= frontier
        frontier = {job for group in frontier for job in waits.get(group, ())} - reached
    return reached


def _has_job_keys(group: GroupTable) -> bool:
    """Return whether the group has any setting that `check_jobs` validates, such as `after`."""
    is_short = not LIFECYCLE_KEYS.keys().isdisjoint(group.short)
    stays = group.kind_restarts_on == "same-machine"
    has_own = group.after or group.parallel or group.gather_timeout or group.has_matrix
    return bool(is_short or stays or group.boot.lifecycle or has_own or group.idle_timeout)


def expand_shorthand(file: str, group: GroupTable) -> GroupTable:
    """Return the group with its shorthand settings expanded.  For example, `env` is copied to
    `boot.env`.

    Checks then need to look only at `boot`, whichever form the user wrote.
    """
    boot = replace(
        group.boot,
        start_swactor_command=group.command_line,
        env=group.short.get("env") or group.boot.env,
        lifecycle=lifecycle_of(file, group),
    )
    return replace(group, boot=boot, count=len(group.matrix) if group.is_sampled else group.count)


def key_path_of(document: Document, path: Path, key: str) -> Path:
    """Return the path in the shape file at which the group at `path` sets `key`.

    A key can be written directly in the group, such as `env`, or nested, such as `boot.env`.
    """
    long = (*path, *GROUP_KEYS[key].path_in_spec)
    return long if long in document.positions else (*path, key)


def _intended_group(conflict: Conflict, group: GroupTable, checked: CheckedFile) -> str | None:
    """Return the group name that a misspelt entry of `after` probably means, or None."""
    if conflict.key != "after":
        return None
    names = {other.group_id for other in checked.groups.values()}
    unknown = (n for n in group.after if n not in names and f" {n}," in conflict.cause)
    return next((closest_match(name, names - {group.group_id}) for name in unknown), None)


def output_entries(document: Document, path: Path, group: GroupTable) -> Iterator[tuple[Path, str]]:
    """Yield the key path and text of each entry of `outputs`, `checkpoints` and `summary`."""
    for key in ("outputs", "checkpoints"):
        yield from items_with_paths(
            document, key_path_of(document, path, key), group.lifecycle_setting(key)
        )
    if summary := group.lifecycle_setting("summary"):
        yield key_path_of(document, path, "summary"), summary


def _check_outputs_to(document: Document, path: Path, group: GroupTable) -> None:
    """Report an `outputs_to`, the folder for downloads, that is a URL or uses a matrix variable."""
    outputs_to = group.lifecycle_setting("outputs_to") or ""
    if url := re.search(_URL_SCHEME, outputs_to):
        cause = f"outputs cannot go to a URL, so this makes a local folder `{url[0]}`"
        text = f"{cause}; name a folder, and upload from there or in your command"
        key_path = key_path_of(document, path, "outputs_to")
        document.add_hazard(key_path, HazardName.IGNORED_SETTING, text)
    if "$" in outputs_to and any(
        substitute_variables(outputs_to, row) != outputs_to for row in group.matrix
    ):
        text = (
            "all tasks share outputs_to, so matrix values are not substituted in it; each task "
            "has a subfolder there"
        )
        document.add_advice(key_path_of(document, path, "outputs_to"), text)


def _check_outputs_and_metrics(document: Document, checked: CheckedFile, path: Path) -> None:
    """Validate the group's output paths and metric settings, and a gang's `repair_share`."""
    group = checked.groups[path]
    is_gang = group.lifecycle_setting("together")
    for key_path, text in output_entries(document, path, group):
        if why := why_invalid_output(HOME.sub("~/", text)):
            hint = f'{why}; give a relative path such as "model.pt" or "runs/*.json"'
            document.add_fault(
                key_path, "a path in the node's working folder", quoted(text), hint=hint
            )
        elif not (group.open_matrix or document.has_fault((*path, "matrix"))) and (
            why := why_output_not_expandable(text, _rows_with_node_paths(group))
        ):
            document.add_hazard(key_path, HazardName.WRONG_VALUE, why)
    _check_outputs_to(document, path, group)
    summary, of_summary = group.lifecycle_setting("summary"), key_path_of(document, path, "summary")
    if summary and _NO_FILE.search(summary) and not document.has_fault(of_summary):
        hint = 'name one file or a narrower glob, such as "logs/*/metrics.csv"'
        document.add_fault(
            of_summary, "the files with the job's metrics", quoted(summary), hint=hint
        )
    elif summary and may_be_tensorboard_path(summary):
        _check_tensorboard_extra(document, of_summary, summary)
    for name, pattern in group.lifecycle_setting("scalars").items():
        if why := why_invalid_metric_pattern(name, pattern):
            key_path = (*key_path_of(document, path, "scalars"), name)
            document.add_fault(key_path, 'a pattern such as "loss {}"', quoted(pattern), hint=why)
    if is_gang and (*path, "repair_share") in document.positions:
        text = "this key has no effect on a gang, which restarts as one; remove it"
        document.add_caution((*path, "repair_share"), text)


def _check_tensorboard_extra(document: Document, key_path: Path, summary: str) -> None:
    """Warn if the library that reads TensorBoard's event files is missing."""
    try:
        require_extra("tensorboard", "tensorboard")
    except ProviderError as error:
        if "tfevents" in summary:
            document.add_caution(key_path, f"TensorBoard event files cannot be read: {error}")
        else:
            document.add_advice(
                key_path,
                f"if `summary` names TensorBoard event files, they cannot be read: {error}",
            )


def _check_reuse(document: Document, checked: CheckedFile, path: Path) -> None:
    """Check a group that sets `reuse`, which makes its tasks take turns on the same machines.

    It is an error for `setup` to use a `matrix` variable, because one setup serves many tasks.

    Add a notice if `reuse` would do nothing.  That is so if the provider's kind ignores it, or if
    each task would get its own machine because `parallel` is not set.  SSH hosts are limited in
    number, and need no `parallel`.
    """
    group = checked.groups[path]
    kind, kind_name = checked.kind_of(group), checked.providers[group.provider].kind
    if name := matrix_variable_in_setup(group):
        cause = f"with reuse, one setup serves many tasks, so it gets no ${name} from matrix"
        remedy = "move that step into the command, or remove reuse"
        document.report_conflict(key_path_of(document, path, "setup"), cause, remedy)
    if path in checked.lists:
        # Leave a group with several providers to `check_provider_lists`, which considers them
        # together.
        return
    if kind.is_one_computer:
        text = f"reuse has no effect on kind {kind_name}: each task gets its own folder and setup"
        document.add_advice(key_path_of(document, path, "reuse"), text)
    is_limited = group.parallel or document.has_fault_about_key("parallel", path)
    if not (kind.is_one_computer or kind.has_hosts) and group.count > 1 and not is_limited:
        cause = f"without parallel, each of the {group.count} tasks gets its own machine and setup"
        remedy = "set parallel to the number of machines that they are to share"
        document.add_notice(key_path_of(document, path, "reuse"), f"{cause}; {remedy}")


def matrix_variable_in_setup(group: GroupTable) -> str | None:
    """Return the first variable of the group's `matrix` that its `setup` uses, if any."""
    uses = re.findall(r"\$(?:\(\(.*?\)\)|(?:\{[#!]?)?\w+)", group.lifecycle_setting("setup") or "")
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

    def is_key_validly_set(key: str) -> bool:
        """Return whether the shape file sets this key of the group, and without error."""
        key_path = key_path_of(document, path, key)
        return key_path in document.positions and not document.has_fault(key_path)

    restart = group.lifecycle_setting("restart")
    if restart != "on-failure" and is_key_validly_set("retries"):
        how = "is never tried again" if restart == "never" else "restarts without a limit"
        cause = f'with restart = "{restart}" the command {how}'
        yield "retries", cause, 'write restart = "on-failure", or remove retries'
    has_setup = any(map(group.lifecycle_setting, ("setup", "requirements", "install")))
    is_idle = group.lifecycle_setting("setup_time") and not has_setup
    if (
        is_idle
        and is_key_validly_set("setup_time")
        and not document.has_fault_about_key("setup", path)
    ):
        yield "setup_time", "this group has no setup", "add one, or remove setup_time"
    is_idle = group.lifecycle_setting("checkpoint_every") and not group.lifecycle_setting(
        "checkpoints"
    )
    if (
        is_idle
        and is_key_validly_set("checkpoint_every")
        and not document.has_fault_about_key("checkpoints", path)
    ):
        remedy = 'name them, such as checkpoints = ["ckpt"], or remove checkpoint_every'
        yield "checkpoint_every", "this group has no checkpoints", remedy
    for key in ("summary", "scalars", "task_inputs", "final_exit_codes"):
        if restart == "always" and group.lifecycle_setting(key) and is_key_validly_set(key):
            cause = "this group is not a job, so it has no result"
            yield key, cause, f'write restart = "on-failure" or "never", or remove {key}'
    for key in ("outputs_to", "fetch_timeout"):
        if not group.all_outputs and group.lifecycle_setting(key) and is_key_validly_set(key):
            remedy = f'name them, such as outputs = ["model.pt"], or remove {key}'
            yield key, "this group has no outputs to fetch", remedy


def warn_of_unsaved_work(document: Document, checked: CheckedFile) -> None:
    """Warn, as a run starts, about jobs whose work would be lost when their machine goes away.

    A job on a spot machine should set `checkpoints`.
    """
    for path, group in checked.groups.items():
        is_job = group.is_used and group.lifecycle_setting("restart") != "always"
        is_spot = to_option_text(
            group.option("spot", checked.providers[group.provider].settings) or ""
        )
        has_key = key_path_of(document, path, "checkpoints") in document.positions
        if is_job and is_spot == "true" and not has_key:
            cause = (
                "a spot machine can be preempted at any time, which loses all that the job has "
                "saved"
            )
            remedy = 'name its checkpoints, as in checkpoints = ["ckpt"], or write checkpoints = []'
            document.add_notice(path, f"{cause}; {remedy}")


def check_copy_exclude(document: Document, checked: CheckedFile, path: Path) -> None:
    """Refuse unusable patterns in the group's `copy_exclude`, and that key without `copy`."""
    patterns = checked.groups[path].copy_exclude
    key_path = key_path_of(document, path, "copy_exclude")
    if not patterns or document.has_fault(key_path):
        return
    for entry_path, pattern in items_with_paths(document, key_path, patterns):
        if why := why_invalid_exclusion(pattern):
            document.add_fault(
                entry_path, "a pattern of files to exclude", quoted(pattern), hint=why
            )
    if not (
        look_up_folder_setting("copy", checked, path)[1] or document.has_fault_in_keys(["copy"])
    ):
        remedy = 'write copy = "." in place of any workdir, or remove copy_exclude'
        document.report_conflict(key_path, "this group has no copy to exclude files from", remedy)


def check_copied_files(
    document: Document, checked: CheckedFile, *, starts: bool, is_whole: bool
) -> None:
    """Report the files that are unexpectedly left out or included when a group's code folder
    (`copy`) is sent to its nodes.

    These are files that match `outputs`, committed files that git cannot list, and the results
    of other runs.
    """
    if not document.advises:
        return
    copy_keys: dict[str, Path] = {}
    outputs: dict[str, dict[_Globs, Path]] = {}
    scripts: dict[Path, str] = {}
    commands: dict[tuple[str, _Globs], set[str]] = {}
    fetched_to: set[str] = set()
    inputs: dict[str, set[str]] = {}
    excluded: dict[str, list[_Exclusions]] = {}
    for path, group in checked.groups.items():
        lifecycle = lifecycle_of(document.file, group) or Lifecycle()
        if lifecycle.outputs and "\0" not in lifecycle.outputs_to:
            fetched_to.add(lifecycle.outputs_to)
        key_path, given = look_up_folder_setting("copy", checked, path)
        if given and not document.has_fault(key_path):
            folder = os.path.normpath(resolve_from_shape_file(document.file, given))
            copy_keys.setdefault(folder, key_path)
            sources = {*lifecycle.inputs.values()}
            inputs[folder] = inputs.get(folder, sources) & sources
            excluded.setdefault(folder, []).append((key_path, {*group.copy_exclude}))
            keys = filter(group.lifecycle_setting, ("outputs", "checkpoints", "summary"))
            written = [key_path_of(document, path, key) for key in keys]
            written = [at for at in written if at in document.positions]
            if lifecycle.listed_outputs and not any(map(document.has_fault, written)):
                globs = lifecycle.outputs_of_all(group.matrix)
                outputs.setdefault(folder, {}).setdefault(globs, written[0])
                command = group.command_line
                scripts[written[0]] = f"{lifecycle.setup}\n{command}"
                line = " ".join([command, *group.boot.args])
                commands.setdefault((folder, globs), set()).update(
                    substitute_variables(line, row) for row in group.matrix[:_ROWS_MAX] or [{}]
                )
    for folder, key_path in copy_keys.items():
        output_keys = outputs.get(folder, {})
        limit = None if starts else HAZARD_SEARCH_S
        matched = [
            *(source for source in inputs[folder] if "\0" not in source),
            *_per_task_file_exclusions(folder, document, checked),
            *mark_copy_exclude(set.intersection(*(patterns for _, patterns in excluded[folder]))),
        ]
        found = _find_copy_folder_surprises(folder, [*output_keys], [*fetched_to], limit, matched)
        left_out, unlisted, homes = found
        if unlisted:
            document.add_hazard(key_path, HazardName.MISSING_FILES, _describe_unlisted(unlisted))
        # Warn if the `copy` folder contains another run's results (`homes`).  Skip this warning
        # when validating a single group, because the results could belong to a sibling group.
        if homes and is_whole:
            _warn_of_copied_results(document, folder, homes, excluded[folder])
        for globs, (files, folders) in left_out.items():
            at = output_keys[globs]
            if text := notice_on_uncopied_outputs(files, folders, scripts[at]):
                uses = find_uses_of_tracked_files("\n".join(commands[folder, globs]), folder, files)
                if read := [quoted(file) for file, use in uses.items() if use is FileUse.READ]:
                    document.add_hazard(at, HazardName.MISSING_FILES, _describe_read(read))
                    continue
                # A file whose exact name is in `outputs` is probably left over from a manual run.
                # Omitting such files is expected, so use `add_advice`, whose tips `up` does not
                # print.  A tracked file that the command names may be a table to append to, though.
                is_expected = not (folders or uses) and {*files} <= {*globs}
                add = document.add_advice if is_expected else document.add_notice
                add(at, printable(text))


def _describe_read(files: Sequence[str]) -> str:
    """Return the hazard of a command that reads tracked files which its `outputs` match."""
    named = join_first_few(files, _NAMED_MAX)
    cause = f"the command reads or extends {named}, but outputs are left out of the copy"
    remedy = "name the outputs more narrowly, or rename the file and have the command copy it back"
    return f"{cause}; {remedy}"


def _describe_unlisted(refusals: Mapping[str, str]) -> str:
    """Return the hazard of ignored paths that may be committed, given git's refusal for each."""
    named = join_first_few([*map(quoted, refusals)], _NAMED_MAX)
    cause = (
        f"git cannot list the committed files ({next(iter(refusals.values()))}), so the copy lacks "
        f"any that match a .gitignore, as in {named}"
    )
    remedy = "make `git status` work there, or add the paths that no node needs to copy_exclude"
    return printable(f"{cause}; {remedy}")


def check_uncopied_paths(
    document: Document, checked: CheckedFile, shape: ClusterShape, *, starts: bool
) -> None:
    """Report the local files that nodes will lack of their `copy`."""
    paths = {group.group_id: path for path, group in checked.groups.items()}
    limit = None if starts else HAZARD_SEARCH_S
    for group in shape.groups if document.advises else ():
        if group.is_used and group.shape.options.get("copy"):
            path = paths[group.group_id]
            copy = look_up_folder_setting("copy", checked, path)
            omitted_paths.check_omitted_paths(
                document, checked, path, group, shape, copy=copy, limit=limit
            )


def _rows_with_node_paths(group: GroupTable) -> Rows:
    """Return the matrix rows, with each `row_files` value replaced by its path on the node."""
    variables = group.lifecycle_setting("row_files")
    return tuple(row_with_node_paths(row, variables) for row in group.matrix)


def _per_task_file_exclusions(
    folder: str, document: Document, checked: CheckedFile
) -> Iterator[str]:
    """Yield patterns that exclude per-task matrix files from the shared copy of `folder`."""
    for files in document.matrix_files.values():
        yield from copy_exclusions(folder, files)
    for group in checked.groups.values():
        if variables := group.lifecycle_setting("row_files"):
            named = RowFiles(variables, shape_file_base_folder(document.file))
            yield from row_files.copy_exclusions(folder, named, group.matrix)


def _find_copy_folder_surprises(
    folder: str,
    outputs: Sequence[_Globs],
    fetched_to: Sequence[str],
    limit: float | None,
    matched: Sequence[str],
) -> tuple[_LeftOut, dict[str, str], list[str]]:
    """Look for surprises in what would be copied from a source folder to the nodes.

    Return three things, or as much of them as was found within `limit` seconds:

    - for each set of patterns in `outputs`, the files and the folders that it leaves out;
    - the ignored paths of which git cannot tell whether they are committed, with its reason;
    - the copied folders to which another run has fetched its results.

    `fetched_to` names the folders of fetched outputs, and `matched` the files of single tasks and
    those that all groups exclude or send as inputs.  Neither are part of the copy.
    """
    left_out: _LeftOut = {}
    unlisted: dict[str, str] = {}
    homes: list[str] = []

    def walk_copy_folder() -> None:
        """Walk the `copy` folder, and collect the results of `_find_copy_folder_surprises`."""
        # Ignore unreadable files here; they are reported when the folder is copied.
        with suppress(ProviderError):
            skipped = [*fetched_to, *matched]
            entries = copied_files.entries_to_copy(folder, skipped, on_unlisted=unlisted.setdefault)
            paths = [path for path, _ in entries]
            for globs in outputs:
                matches = copied_files.paths_matching_outputs(paths, globs)
                folders = {path for path in matches if os.path.isdir(f"{folder}/{path}")}
                left_out[globs] = [path for path in matches if path not in folders], [*folders]
            homes.extend(os.path.dirname(path) for path in paths if path.endswith(f"/{RESULTS}"))

    search_on_thread("search of copy", walk_copy_folder, limit)
    return left_out.copy(), unlisted.copy(), homes.copy() if outputs else []


def _warn_of_copied_results(
    document: Document, folder: str, homes: Sequence[str], excluded: Sequence[_Exclusions]
) -> None:
    """Add a notice to the first group that copies `homes`, the folders of another run's results."""
    for key_path, patterns in excluded:
        is_excluded = pattern_matcher(folder, patterns)
        if copied := [home for home in homes if not is_excluded(f"{home}/{RESULTS}")]:
            document.add_caution(key_path, _copied_results_warning(copied), LoggedNotice)
            return


def _copied_results_warning(homes: Sequence[str]) -> str:
    """Return a warning that the folders `homes`, which hold results, are copied as code."""
    cause = f"the results in {join_first_few([*map(quoted, homes)], _NAMED_MAX)} are copied as code"
    # Suggest `copy_exclude` rather than `.gitignore`.  `.gitignore` is copied along with the code,
    # so editing it would make the other run's results stale.
    patterns = join_first_few([quoted(f"/{home}/") for home in homes], _NAMED_MAX)
    remedy = f"add {patterns} to copy_exclude, and send any that the command needs with inputs"
    return f"{cause}, so a change there can make these jobs stale; {remedy}"
