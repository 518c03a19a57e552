"""Checks `inputs`, `env_file` and `requirements` against this machine's files and other keys."""

import os
import pathlib
import re
from collections.abc import Callable, Iterator
from contextlib import suppress

from msgspec.structs import replace

from cluster_reconciler.actors.runs.shape_files.checks.jobs import (
    key_path_of,
    look_up_folder_setting,
    output_entries,
)
from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.faults import LoggedNotice
from cluster_reconciler.actors.runs.shape_files.schema.group_spec import (
    lifecycle_of,
    requirements_path_of,
)
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.kinds.key import Path, items_with_paths
from cluster_reconciler.executors.kinds.paths import HOME, resolve_from_shape_file
from cluster_reconciler.executors.node.globs import glob_covers, may_match_in
from cluster_reconciler.executors.redaction.handed_over import THIS_MACHINE, is_controller
from cluster_reconciler.executors.redaction.secret_references import (
    ReferenceUnresolved,
    read_env_file,
)
from cluster_reconciler.executors.support.text import join_first_few, printable, quoted
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.lifecycle import Lifecycle, normalize_input_name, why_invalid_input
from cluster_reconciler.messages.matrix import substitute_variables
lazy from cluster_reconciler.actors.runs.shape_files.checks import conda_channels
lazy from cluster_reconciler.actors.runs.shape_files.checks import requirements as checks
lazy from cluster_reconciler.actors.runs.shape_files.checks.input_links import report_input_links
lazy from cluster_reconciler.actors.runs.shape_files.checks.install import (
    check_install,
    runs_installed_project,
    settings_to_install,
)
lazy from cluster_reconciler.actors.runs.shape_files.checks.matrix_files import (
    matrix_file_conflicts,
)
lazy from cluster_reconciler.actors.runs.shape_files.checks.other_software import (
    check_unintended_packages,
)
lazy from cluster_reconciler.actors.runs.shape_files.checks.results_file import check_results_files
lazy from cluster_reconciler.actors.runs.shape_files.checks.row_files import (
    check_row_files,
    suggest_row_files,
)
lazy from cluster_reconciler.executors.node.call import FILE
lazy from cluster_reconciler.executors.provider import ProviderError
lazy from cluster_reconciler.executors.providers.state_dir import default_state_dir
lazy from cluster_reconciler.executors.sources import copied_files, named_inputs, requirements

_Problem = tuple[Path, str, str, str]
"""An error in a group's `inputs` or `env_file` setting, as (position in the shape file, what was
expected, what was found, advice).
"""


def check_inputs(
    document: Document, checked: CheckedFile, *, takes_over: Callable[[], bool]
) -> None:
    """Check that the local files named by each group's `inputs` and `env_file` are usable.

    If `takes_over()` says that an existing run is being resumed, such problems are notices instead
    of errors, so that its running machines are not left without a reconciler.
    """
    for path, group in checked.groups.items():
        _check_task_inputs(document, checked, path)
        if group.matrix_files or group.lifecycle_setting("row_files"):
            _check_per_task_files(document, checked, path, takes_over)
        elif group.matrix_table and not (checked.file.controller or document.faults):
            suggest_row_files(document, path, group)
        problems = [*_env_file_problems(document, checked, path)]
        for key_path, name, source in _validate_and_list_inputs(document, checked, path):
            source_problems = [*_input_source_problems(document, key_path, source)]
            if any(substitute_variables(name, row) != name for row in group.matrix):
                document.add_notice(
                    key_path,
                    "all tasks share this input name, so matrix values are not substituted in it",
                )
            later = "it must exist by the time the jobs in `after` are done"
            if source_problems and any(
                substitute_variables(source, row) != source for row in group.matrix
            ):
                hint = "name the folder with the data of all tasks, and choose in the command"
                source_problems = [(key_path, "one path for all tasks", quoted(source), hint)]
                later = (
                    f"all tasks share this path, so matrix values are not substituted in it; {hint}"
                )
            if source_problems and group.after:
                document.add_notice(key_path, f"{quoted(source)} cannot be read now; {later}")
                source_problems.clear()
            full = os.path.normpath(resolve_from_shape_file(document.file, source))
            _reject_input_among_outputs(document, checked, path, name, is_file=os.path.isfile(full))
            problems += source_problems or _input_name_clashes(
                document, checked, key_path, path, name, full
            )
        for key_path, expected, found_text, hint in problems:
            if takes_over():
                document.add_notice(key_path, f"expected {expected}, found {found_text}; {hint}")
            else:
                document.add_fault(key_path, expected, found_text, hint=hint)
    _check_results_files(document, checked, takes_over)


def check_input_links(document: Document, checked: CheckedFile, shape: ClusterShape) -> None:
    """Report the links in the folders that `inputs` uploads."""
    jobs = (group.boot.lifecycle for group in shape.on_each_provider())
    if document.advises and any(job and job.inputs for job in jobs):
        report_input_links(document, checked, shape)


def _check_results_files(
    document: Document, checked: CheckedFile, takes_over: Callable[[], bool]
) -> None:
    """Check that each `results_file`, a table of earlier jobs' results, can be written."""
    if any(group.lifecycle_setting("results_file") for group in checked.groups.values()):
        check_results_files(document, checked, takes_over)


def check_requirements(
    document: Document, checked: CheckedFile, *, is_needed: bool, store: str = ""
) -> None:
    """Check that an environment can be built from each group's `requirements` and `install`.

    Unless `is_needed`, unusable files give a notice.  A takeover needs them: without their digest
    it would restart the running jobs.  `store` is a program's own state file, if that is known.
    """
    for path, group in checked.groups.items():
        key_path = key_path_of(document, path, "requirements")
        if key_path not in document.positions:
            key_path = ("providers", group.provider, "requirements")
        file = "" if document.has_fault(key_path) else requirements_path_of(document.file, group)
        if file and checked.kind_of(group).has_engine:
            remedy = "install the packages in the image or in `setup`, and remove requirements"
            document.report_conflict(key_path, "on Docker the image is the environment", remedy)
            continue
        if file:
            _check_environment_changes(document, checked, path, key_path)
            if refusal := _check_requirements_file(document, checked, path, key_path):
                if is_needed and not _may_be_used_by_stored_run(file, checked, store):
                    document.report_conflict(key_path, *refusal)
                else:
                    document.add_caution(key_path, "; ".join(refusal), LoggedNotice)
        elif any(group.lifecycle_setting("install") or ()):
            _check_environment_changes(
                document, checked, path, key_path_of(document, path, "install")
            )
        elif not _copy_folder_is_package(document, checked, path):
            continue
        check_install(document, checked, path, key_path, is_needed=is_needed)
        if (file or group.lifecycle_setting("install")) and not document.faults:
            check_unintended_packages(document, checked, path)


def _copy_folder_is_package(document: Document, checked: CheckedFile, path: Path) -> bool:
    """Return whether the group's `copy` folder has a Python packaging file, such as `setup.py`."""
    copy = look_up_folder_setting("copy", checked, path)[1]
    names = ("pyproject.toml", "setup.py", "setup.cfg") if copy else ()
    return any(
        os.path.exists(resolve_from_shape_file(document.file, f"{copy}/{name}")) for name in names
    )


def _check_environment_changes(
    document: Document, checked: CheckedFile, path: Path, key_path: Path
) -> None:
    """Report a `setup` or command that installs packages, or switches to another Python."""
    group = checked.groups[path]
    setup = group.lifecycle_setting("setup") or ""
    command = group.command_line
    if requirements.installs_packages(setup):
        text = "setup installs packages, so each node builds an environment of its own"
        remedy = "to share one, list them in `requirements`, and your own package in `install`"
        document.add_advice(key_path, f"{text}; {remedy}")
    elif requirements.installs_packages(command):
        text = "the command installs packages into the environment, which other jobs use too"
        remedy = "list them in `requirements` or `install`, or install them in `setup`"
        kind = checked.kind_of(group)
        nodes = sum(
            each.count for each in checked.groups.values() if each.provider == group.provider
        )
        is_alone = nodes < 2 or kind.rents or kind.is_ephemeral
        is_elsewhere = checks.makes_own_environment(f"{setup}\n{command}") or re.search(
            r"\bpip.* (?:-t|--target|--prefix|--dry-run)\b", command
        )
        is_shared = not (is_alone or is_elsewhere)
        document.add_hazard_if(is_shared, key_path, HazardName.SHARED_RESOURCE, f"{text}; {remedy}")
    if switch := checks.find_python_switch(command, setup):
        checks.add_findings(document, key_path, [switch])
    elif switch := checks.find_python_switch(setup, ""):
        # The command runs in another shell, so it keeps its Python.
        document.add_caution(key_path, printable(switch.text), LoggedNotice)


def _check_requirements_file(
    document: Document, checked: CheckedFile, path: Path, key_path: Path
) -> tuple[str, str] | None:
    """Check the group's `requirements` file.  Return (cause, remedy) if it is unusable.

    Otherwise add any notices to `document`, and return None.
    """
    group = checked.groups[path]
    file = requirements_path_of(document.file, group)
    variables = {*group.boot.env, *group.short.get("env", {})}
    install = settings_to_install(document, checked, path, os.path.dirname(file))
    try:
        lines = checks.read_validated_requirements(file, variables, install)
    except requirements.UnusableRequirements as unusable:
        return printable(unusable.cause), unusable.remedy
    folder = (
        look_up_folder_setting("copy", checked, path)[1]
        or look_up_folder_setting("workdir", checked, path)[1]
    )
    folder = folder and resolve_from_shape_file(document.file, folder)
    install = folder and settings_to_install(document, checked, path, folder)
    hides_edits = bool(folder) and runs_installed_project(document, group, folder)
    findings = [*checks.check_requirement_urls(lines, folder, install, hides_edits=hides_edits)]
    findings += map(checks.Finding, conda_channels.notices_on_anaconda_licence(file))
    for text in checks.notices_on_uncheckable_lock(file, variables):
        document.add_advice(key_path, text)
    checks.add_findings(document, key_path, findings)
    return None


def _may_be_used_by_stored_run(file: str, checked: CheckedFile, store: str) -> bool:
    """Return whether an existing run may already use this exact requirements file.

    Such a file must not be rejected.  An older release has accepted it, and an error now would
    prevent a takeover of the run.
    """
    digest = requirements.digest_of(file)
    if digest == requirements.UNREADABLE:
        return False
    if checked.file.controller and not is_controller():
        # The state file is on the controller, so we cannot tell whether a run uses `file`.  Assume
        # so for now.  The controller repeats this check later.
        return True
    stores = [pathlib.Path(store)]
    with suppress(OSError, ProviderError):
        # A Python program can load its shape before it chooses a `store`, so search for other state
        # files too.
        for folder in (".", os.path.dirname(file)):
            # Each state file has a lock beside it, such as `store.json.lock` for `store.json`.
            stores += (lock.with_suffix("") for lock in pathlib.Path(folder).glob("*.lock"))
        stores += default_state_dir().glob("runs/*/store.json")
    for path in stores:
        with suppress(OSError):
            if path.is_file() and digest.encode() in path.read_bytes():
                return True
    return False


def _check_task_inputs(document: Document, checked: CheckedFile, path: Path) -> None:
    """Check a group's `task_inputs`, a key that only `ClusterExecutor` may use, to send a call.

    Such files are not checked for changes, so an edit would leave an old result looking current.  A
    call's file is safe, because it is named after a hash of the call.
    """
    group, key_path = checked.groups[path], key_path_of(document, path, "task_inputs")
    own = [*map(normalize_input_name, group.lifecycle_setting("task_inputs"))]
    if not own:
        return
    if own != [FILE]:
        document.report_conflict(key_path, "this key is reserved for ClusterExecutor", "use inputs")
    elif look_up_folder_setting("workdir", checked, path)[1]:
        document.report_conflict(
            key_path, "all tasks share the workdir", "use copy instead of workdir"
        )
    elif checked.file.controller:
        document.report_conflict(key_path, "task_inputs are not sent to a controller", "use inputs")
    elif why := why_invalid_input(
        FILE, [*map(normalize_input_name, group.lifecycle_setting("inputs"))]
    ):
        document.add_fault(key_path, "a name in the node's working folder", quoted(FILE), hint=why)
    else:
        _reject_input_among_outputs(document, checked, path, FILE, is_file=True)


def _check_per_task_files(
    document: Document, checked: CheckedFile, path: Path, takes_over: Callable[[], bool]
) -> None:
    """Check a group whose matrix gives each task its own files (`files` or `row_files`).

    Reject settings that would mix up those files, such as a shared `workdir`.
    """
    key_path = (*path, "matrix")
    if document.faults:
        return
    if checked.file.controller:
        remedy = "remove controller, or keep the project on that host and use `up -d` there"
        document.report_conflict(
            key_path, "the files of a matrix are not sent to a controller", remedy
        )
    name, groups = checked.groups[path].group_id, {}
    for at, group in checked.groups.items():
        boot = replace(group.boot, lifecycle=lifecycle_of(document.file, group))
        groups[at] = replace(group, boot=boot)
        written_at, workdir = look_up_folder_setting("workdir", checked, at)
        if workdir and at == path:
            cause = "with files in its matrix, each task needs a folder of its own"
            document.report_conflict(written_at, cause, "write copy in place of workdir")
        elif workdir and name in group.after:
            cause = (
                f"in a workdir, this group would also find results of {name} for files that have "
                "left its matrix"
            )
            document.report_conflict(written_at, cause, "write copy in place of workdir")
    for cause, remedy in matrix_file_conflicts(groups[path], [*groups.values()]):
        document.report_conflict(key_path, cause, remedy)
    if groups[path].boot.row_files:
        check_row_files(document, path, groups, takes_over)


def _env_file_problems(document: Document, checked: CheckedFile, path: Path) -> Iterator[_Problem]:
    """Yield a problem for the first file in the group's `env_file` that cannot be used."""
    group, known = checked.groups[path], dict[str, str]()
    files = group.short.get("env_file") or group.boot.env_file
    for key_path, file in items_with_paths(
        document, key_path_of(document, path, "env_file"), files
    ):
        try:
            full = os.path.normpath(resolve_from_shape_file(document.file, file))
            known |= read_env_file(full, known, shown=full)
        except ReferenceUnresolved as unresolved:
            if not document.has_fault(key_path):
                yield key_path, "a usable .env file", quoted(file), printable(unresolved.reason)
            # Stop at the first error, since later files may depend on this file's variables.
            return


def _relative_path_hint(document: Document) -> str:
    """Return a hint, for an error message, that names the folder where relative paths begin."""
    return f"a relative path begins at {document.folder_name}"


def _validate_and_list_inputs(
    document: Document, checked: CheckedFile, path: Path
) -> Iterator[tuple[Path, str, str]]:
    """Validate the `inputs` table of the group at `path`, adding errors to `document`.

    For each valid entry, yield its key path in the shape file, the name that it gets on the node,
    and where its data comes from.
    """
    group, names = checked.groups[path], list[str]()
    for written, source in group.lifecycle_setting("inputs").items():
        key_path, name = (
            (*key_path_of(document, path, "inputs"), written),
            normalize_input_name(written),
        )
        if why := why_invalid_input(HOME.sub("~/", name), names):
            hint = f'{why}; write the name on the node first, as in data = "~/sets/cifar"'
            hint = why if document.is_from_options else hint
            document.add_fault(
                key_path, "a name in the node's working folder", quoted(written), hint=hint
            )
        elif group.after and name.partition("/")[0] == "outputs":
            cause = "the folder `outputs` is reserved for the results of the jobs in `after`"
            document.report_conflict(key_path, cause, "choose another name")
        elif not document.has_fault(key_path):
            names.append(name)
            yield key_path, name, source


def _input_source_problems(document: Document, key_path: Path, source: str) -> Iterator[_Problem]:
    """Yield a problem if the source of an input is not a readable local file or folder."""
    full, wanted = (
        resolve_from_shape_file(document.file, source),
        f"a file or folder on {THIS_MACHINE}",
    )
    if "://" in source:
        yield key_path, wanted, "a URL", "download it in setup"
    elif not source or not (os.path.isdir(full) or os.path.isfile(full)):
        yield key_path, f"{wanted} that exists", quoted(source), _relative_path_hint(document)
    elif not os.access(full, os.R_OK | os.X_OK * os.path.isdir(full)):
        yield key_path, f"{wanted} that can be read", quoted(source), "check its permissions"


def _reject_input_among_outputs(
    document: Document, checked: CheckedFile, path: Path, name: str, *, is_file: bool
) -> None:
    """Report an error for each `outputs` pattern that also matches the input called `name`.

    Every node would otherwise send the input data back as a result.
    """
    group, overlaps = checked.groups[path], glob_covers if is_file else may_match_in
    for key_path, glob in output_entries(document, path, group):
        patterns = Lifecycle(outputs=(glob,)).outputs_of_all(group.matrix)
        if not document.has_fault(key_path) and any(overlaps(text, name) for text in patterns):
            cause = f"{quoted(glob)} would also fetch from the input {quoted(name)}"
            remedy = (
                'write the results to a separate folder, such as "runs", and list that in outputs'
            )
            document.report_conflict(key_path, cause, remedy)


def _input_name_clashes(
    document: Document, checked: CheckedFile, key_path: Path, path: Path, name: str, source: str
) -> Iterator[_Problem]:
    """Check that an input can be placed in a node's working directory under `name`.

    Yield a problem if the group's `workdir` or `copy` folder already has something else of that
    name.  `source` is where the input comes from.  `key_path` locates the input in the shape file,
    and `path` locates the group.
    """
    wanted = "an input name that is not already in use"
    copy, workdir = (look_up_folder_setting(key, checked, path)[1] for key in ("copy", "workdir"))
    if workdir:
        taken = named_inputs.describe_blocking_path(
            resolve_from_shape_file(document.file, workdir), name, source
        )
        if taken:
            yield key_path, wanted, printable(taken), "remove that path, or choose another name"
    # Ignore unreadable files here; they are reported when the folder is copied.
    with suppress(OSError, ProviderError):
        excluded = checked.groups[path].copy_exclude
        files = (
            _shadowed_files(resolve_from_shape_file(document.file, copy), name, source, excluded)
            if copy
            else []
        )
        if files:
            found = f"{join_first_few([*map(quoted, files)], 3)} in the folder of copy"
            yield key_path, wanted, found, "choose another name, or move those files"


def _shadowed_files(copy: str, name: str, source: str, excluded: tuple[str, ...]) -> list[str]:
    """Return the files in the code folder `copy` that would be replaced on the node when the input
    `source` is placed at the path `name`.
    """
    holders = named_inputs.parent_folders(name)
    is_source = os.path.realpath(os.path.join(copy, name)) == os.path.realpath(source)
    is_taken = os.path.lexists(os.path.join(copy, name)) and not is_source
    parents = (os.path.join(copy, folder) for folder in holders)
    if not (
        is_taken or any(os.path.islink(parent) or os.path.isfile(parent) for parent in parents)
    ):
        return []
    return [
        path
        for path in copied_files.files_to_copy(
            copy, [source, *copied_files.mark_copy_exclude(excluded)]
        )
        if path in holders or (is_taken and f"{path}/".startswith(f"{name}/"))
        if os.path.basename(path) not in {".gitkeep", ".keep", ".gitignore"}
    ]
