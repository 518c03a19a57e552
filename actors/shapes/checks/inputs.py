"""Checks `inputs`, `env_file` and `requirements` against this machine's files and other keys."""

import os
import pathlib
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress

from msgspec.structs import replace

from cluster_reconciler.actors.shapes.checks.jobs import (
    SEARCH_S,
    folder_of,
    key_path_of,
    output_entries,
)
from cluster_reconciler.actors.shapes.checks.values import Checked
from cluster_reconciler.actors.shapes.faults import LoggedNotice
from cluster_reconciler.actors.shapes.schema.group_spec import lifecycle_of, requirements_of
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path, entries
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.kinds.paths import HOME, full_path
from cluster_reconciler.executors.node.globs import covers, may_match_in
from cluster_reconciler.executors.redaction.handed_over import THIS_MACHINE, is_controller
from cluster_reconciler.executors.redaction.secret_references import (
    ReferenceUnresolved,
    read_env_file,
)
from cluster_reconciler.executors.text import printable, quoted, some
from cluster_reconciler.messages.lifecycle import Lifecycle, tidy_name, why_no_input
from cluster_reconciler.messages.matrix import filled

# ruff: noqa: PLC0415  # most files have neither key, and `validate` must be quick

_Problem = tuple[Path, str, str, str]
"""An error in a group's `inputs` or `env_file` setting, as (position in the shape file, what was
expected, what was found, advice).
"""


def judge_inputs(document: Document, checked: Checked, *, takes_over: Callable[[], bool]) -> None:
    """Check that the local files named by each group's `inputs` and `env_file` are usable.

    If `takes_over()` says that an existing run is being resumed, such problems are notices instead
    of errors, so that its running machines are not left without a reconciler.
    """
    sent: dict[str, Path] = {}
    for path, group in checked.groups.items():
        _judge_task_inputs(document, checked, path)
        if group.matrix_files or group.of_lifecycle("row_files"):
            _judge_own_files(document, checked, path, takes_over)
        elif group.matrix_table and not (checked.file.controller or document.faults):
            from cluster_reconciler.actors.shapes.checks.row_files import suggest_row_files

            suggest_row_files(document, path, group)
        problems = [*_env_file_problems(document, checked, path)]
        for key_path, name, source in _usable(document, checked, path):
            source_problems = [*_source_problems(document, key_path, source)]
            if any(filled(name, row) != name for row in group.matrix):
                document.notice(key_path, "all tasks share this name, so it gets no values")
            later = "it must be there when the jobs of after are done"
            if source_problems and any(filled(source, row) != source for row in group.matrix):
                hint = "name the folder with the data of all tasks, and choose in the command"
                source_problems = [(key_path, "one path for all tasks", quoted(source), hint)]
                later = f"all tasks share this path, so it gets no values; {hint}"
            if source_problems and group.after:
                document.notice(key_path, f"{quoted(source)} cannot be read now; {later}")
                source_problems.clear()
            full = os.path.normpath(full_path(document.file, source))
            _judge_outputs(document, checked, path, name, is_file=os.path.isfile(full))
            problems += source_problems or _name_clashes(
                document, checked, key_path, path, name, full
            )
            if checked.providers[group.provider].kind != "process":
                sent.setdefault(full, key_path)
        for key_path, expected, found_text, hint in problems:
            if takes_over():
                document.notice(key_path, f"expected {expected}, found {found_text}; {hint}")
            else:
                document.fault(key_path, expected, found_text, hint=hint)
    _judge_results_files(document, checked, takes_over)
    if sent:
        _judge_links(document, sent)


def _judge_results_files(
    document: Document, checked: Checked, takes_over: Callable[[], bool]
) -> None:
    if any(group.of_lifecycle("results_file") for group in checked.groups.values()):
        from cluster_reconciler.actors.shapes.checks.results_file import judge_results_files

        judge_results_files(document, checked, takes_over)


def judge_requirements(
    document: Document, checked: Checked, *, is_needed: bool, store: str = ""
) -> None:
    """Check that an environment can be built from each group's `requirements` and `install`.

    Unless `is_needed`, unusable files give a notice.  A takeover needs them: without their digest
    it would restart the running jobs.  `store` is a program's own state file, if that is known.
    """
    for path, group in checked.groups.items():
        key_path = key_path_of(document, path, "requirements")
        if key_path not in document.positions:
            key_path = ("providers", group.provider, "requirements")
        file = "" if document.has_fault(key_path) else requirements_of(document.file, group)
        if file and checked.providers[group.provider].kind == "docker":
            remedy = "install the packages in the image or in `setup`, and remove requirements"
            document.conflict(key_path, "on Docker the image is the environment", remedy)
            continue
        if file:
            _judge_commands(document, group, key_path)
            if refusal := _judge_file(document, checked, path, key_path):
                if is_needed and not _may_be_in_use(file, checked, store):
                    document.conflict(key_path, *refusal)
                else:
                    document.caution(key_path, "; ".join(refusal), LoggedNotice)
        elif any(group.of_lifecycle("install") or ()):
            _judge_commands(document, group, key_path_of(document, path, "install"))
        elif not _copies_a_package(document, checked, path):
            continue
        from cluster_reconciler.actors.shapes.checks.install import judge_install

        judge_install(document, checked, path, key_path, is_needed=is_needed)


def _copies_a_package(document: Document, checked: Checked, path: Path) -> bool:
    copy = folder_of("copy", checked, path)[1]
    names = ("pyproject.toml", "setup.py", "setup.cfg") if copy else ()
    return any(os.path.exists(full_path(document.file, f"{copy}/{name}")) for name in names)


def _judge_commands(document: Document, group: GroupTable, key_path: Path) -> None:
    """Add a notice if the group's setup or command changes its environment, or leaves it."""
    from cluster_reconciler.actors.shapes.checks import requirements as checks
    from cluster_reconciler.executors import requirements

    setup = group.of_lifecycle("setup") or ""
    command = group.short.get("command") or group.boot.start_swactor_command
    if requirements.installs_packages(setup):
        text = "setup installs packages, so each node builds an environment of its own"
        remedy = "to share one, list them in `requirements`, and your own package in `install`"
        document.caution(key_path, f"{text}; {remedy}", LoggedNotice)
    elif requirements.installs_packages(command):
        text = "the command installs packages into the environment, which other jobs use too"
        remedy = "list them in `requirements` or `install`, or install them in `setup`"
        document.caution(key_path, f"{text}; {remedy}", LoggedNotice)
    for text in checks.notices_on_command(f"{setup}\n{command}"):
        document.caution(key_path, printable(text), LoggedNotice)


def _judge_file(
    document: Document, checked: Checked, path: Path, key_path: Path
) -> tuple[str, str] | None:
    """Add the notices on the group's `requirements`, or return a refusal's cause and remedy."""
    from cluster_reconciler.actors.shapes.checks import conda_channels
    from cluster_reconciler.actors.shapes.checks import requirements as checks
    from cluster_reconciler.executors import requirements

    group = checked.groups[path]
    file = requirements_of(document.file, group)
    variables = {*group.boot.env, *group.short.get("env", {})}
    try:
        lines = checks.checked_lines(file, variables)
    except requirements.UnusableRequirements as unusable:
        return printable(unusable.cause), unusable.remedy
    folder = folder_of("copy", checked, path)[1] or folder_of("workdir", checked, path)[1]
    notices = [*checks.notices_on_lines(lines, folder and full_path(document.file, folder))]
    notices += conda_channels.notices_on_channels(file)
    notices += checks.notices_on_lock(file, variables)
    for text in notices:
        document.caution(key_path, printable(text), LoggedNotice)
    return None


def _may_be_in_use(file: str, checked: Checked, store: str) -> bool:
    """Return whether a stored run may have these requirements, exactly as they are now.

    An older release has accepted them then, and a refusal would leave the run without a reconciler.
    """
    from cluster_reconciler.executors import requirements
    from cluster_reconciler.executors.provider import ProviderError
    from cluster_reconciler.executors.providers.state_dir import default_state_dir

    digest = requirements.digest_of(file)
    if digest == requirements.UNREADABLE:
        return False
    if checked.file.controller and not is_controller():
        return True  # The controller has the store, and checks the file again.
    stores = [pathlib.Path(store)]
    with suppress(OSError, ProviderError):
        # `Group` and `load_shape` run before a program names its state file.  Such a file is
        # recognised by the NAME.lock beside it.
        for folder in (".", os.path.dirname(file)):
            stores += (lock.with_suffix("") for lock in pathlib.Path(folder).glob("*.lock"))
        stores += default_state_dir().glob("runs/*/store.json")
    for path in stores:
        with suppress(OSError):
            if path.is_file() and digest.encode() in path.read_bytes():
                return True
    return False


def _judge_task_inputs(document: Document, checked: Checked, path: Path) -> None:
    """Check a group's `task_inputs`, which may only send the file of a function call.

    These files have no fingerprint, so an edit would leave an old result looking current.  A call's
    file is safe, because it is named after a hash of the call.
    """
    group, key_path = checked.groups[path], key_path_of(document, path, "task_inputs")
    own = [*map(tidy_name, group.of_lifecycle("task_inputs"))]
    if not own:
        return
    from cluster_reconciler.executors.node.call import FILE

    if own != [FILE]:
        document.conflict(key_path, "this key is reserved for ClusterExecutor", "use inputs")
    elif folder_of("workdir", checked, path)[1]:
        document.conflict(key_path, "all tasks share the workdir", "use copy in its place")
    elif checked.file.controller:
        document.conflict(key_path, "these files are not sent to a controller", "use inputs")
    elif why := why_no_input(FILE, [*map(tidy_name, group.of_lifecycle("inputs"))]):
        document.fault(key_path, "a name in the node's working folder", quoted(FILE), hint=why)
    else:
        _judge_outputs(document, checked, path, FILE, is_file=True)


def _judge_own_files(
    document: Document, checked: Checked, path: Path, takes_over: Callable[[], bool]
) -> None:
    """Refuse the settings with which a task would not get just its own files, or a later step
    would get the result of a removed file.
    """
    from cluster_reconciler.actors.shapes.checks.matrix_files import clashes_of
    from cluster_reconciler.actors.shapes.checks.row_files import judge_row_files

    key_path = (*path, "matrix")
    if document.faults:
        return
    if checked.file.controller:
        remedy = "remove controller, or keep the project on that host and use `up -d` there"
        document.conflict(key_path, "the files of a matrix are not sent to a controller", remedy)
    name, groups = checked.groups[path].group_id, {}
    for at, group in checked.groups.items():
        boot = replace(group.boot, lifecycle=lifecycle_of(document.file, group))
        groups[at] = replace(group, boot=boot)
        written_at, workdir = folder_of("workdir", checked, at)
        if workdir and at == path:
            cause = "with files in its matrix, each task needs a folder of its own"
            document.conflict(written_at, cause, "write copy in place of workdir")
        elif workdir and name in group.after:
            cause = f"in a workdir, this step after {name} would find the results of removed files"
            document.conflict(written_at, cause, "write copy in place of workdir")
    for cause, remedy in clashes_of(groups[path], [*groups.values()]):
        document.conflict(key_path, cause, remedy)
    if groups[path].boot.row_files:
        judge_row_files(document, path, groups, takes_over)


def _env_file_problems(document: Document, checked: Checked, path: Path) -> Iterator[_Problem]:
    group, known = checked.groups[path], dict[str, str]()
    files = group.short.get("env_file") or group.boot.env_file
    for key_path, file in entries(document, key_path_of(document, path, "env_file"), files):
        try:
            full = os.path.normpath(full_path(document.file, file))
            known |= read_env_file(full, known, shown=full)
        except ReferenceUnresolved as unresolved:
            if not document.has_fault(key_path):
                yield key_path, "a usable .env file", quoted(file), printable(unresolved.reason)
            return  # Later files may depend on this file's variables.


def _begins_at(document: Document) -> str:
    return f"a relative path begins at {document.folder_name}"


def _usable(document: Document, checked: Checked, path: Path) -> Iterator[tuple[Path, str, str]]:
    """Validate the `inputs` table of the group at `path`, adding errors to `document`.

    For each valid entry, yield its key path in the shape file, the name that it gets on the node,
    and where its data comes from.
    """
    group, names = checked.groups[path], list[str]()
    for written, source in group.of_lifecycle("inputs").items():
        key_path, name = (*key_path_of(document, path, "inputs"), written), tidy_name(written)
        if why := why_no_input(HOME.sub("~/", name), names):
            hint = f'{why}; write the name on the node first, as in data = "~/sets/cifar"'
            hint = why if document.is_from_options else hint
            document.fault(
                key_path, "a name in the node's working folder", quoted(written), hint=hint
            )
        elif group.after and name.partition("/")[0] == "outputs":
            cause = "the folder outputs gets the results of the jobs in after"
            document.conflict(key_path, cause, "choose another name")
        elif not document.has_fault(key_path):
            names.append(name)
            yield key_path, name, source


def _source_problems(document: Document, key_path: Path, source: str) -> Iterator[_Problem]:
    full, wanted = full_path(document.file, source), f"a file or folder on {THIS_MACHINE}"
    if "://" in source:
        yield key_path, wanted, "a URL", "download it in setup"
    elif not source or not (os.path.isdir(full) or os.path.isfile(full)):
        yield key_path, f"{wanted} that exists", quoted(source), _begins_at(document)
    elif not os.access(full, os.R_OK | os.X_OK * os.path.isdir(full)):
        yield key_path, f"{wanted} that can be read", quoted(source), "check its permissions"


def _judge_outputs(
    document: Document, checked: Checked, path: Path, name: str, *, is_file: bool
) -> None:
    """Report an error for each `outputs` pattern that also matches the input called `name`.

    Every node would otherwise send the input data back as a result.
    """
    group, overlaps = checked.groups[path], covers if is_file else may_match_in
    for key_path, glob in output_entries(document, path, group):
        patterns = Lifecycle(outputs=(glob,)).outputs_of_all(group.matrix)
        if not document.has_fault(key_path) and any(overlaps(text, name) for text in patterns):
            cause = f"{quoted(glob)} would also fetch from the input {quoted(name)}"
            remedy = 'write the results to a folder of their own, and name that, such as "runs"'
            document.conflict(key_path, cause, remedy)


def _name_clashes(
    document: Document, checked: Checked, key_path: Path, path: Path, name: str, source: str
) -> Iterator[_Problem]:
    """Check that an input can be placed in a node's working directory under `name`.

    Yield a problem if the group's `workdir` or `copy` folder already has something else of that
    name.  `source` is where the input comes from.  `key_path` locates the input in the shape file,
    and `path` locates the group.
    """
    from cluster_reconciler.executors import named_inputs
    from cluster_reconciler.executors.provider import ProviderError

    wanted = "a name that is free"
    copy, workdir = (folder_of(key, checked, path)[1] for key in ("copy", "workdir"))
    if workdir:
        taken = named_inputs.in_the_way(full_path(document.file, workdir), name, source)
        if taken:
            yield key_path, wanted, printable(taken), "remove that, or choose another name"
    with suppress(OSError, ProviderError):  # The copy itself reports what cannot be read.
        files = _hidden(full_path(document.file, copy), name, source) if copy else []
        if files:
            found = f"{some([*map(quoted, files)], 3)} in the folder of copy"
            yield key_path, wanted, found, "choose another name, or move that away"


def _judge_links(document: Document, sources: dict[str, Path]) -> None:
    """Warn about symlinks in an input folder whose targets are outside that folder, because the
    targets are not uploaded.

    `sources` maps each folder to its key in the shape file.  The search gives up after `SEARCH_S`
    seconds.
    """
    from cluster_reconciler.executors.named_inputs import links_outside

    links, stop = {source: list[str]() for source in sources}, threading.Event()

    def search() -> None:
        for source, outside in links.items():
            with suppress(OSError):  # The upload itself reports what cannot be read.
                outside.extend(links_outside(source, stop))

    searching = threading.Thread(target=search, name="search of inputs", daemon=True)
    searching.start()
    searching.join(SEARCH_S)
    stop.set()
    for source, key_path in sources.items():
        if outside := links[source].copy():
            cause = "links that lead out of this folder are copied without their targets"
            named = some([*map(quoted, outside)], 3)
            document.notice(key_path, f"{cause}: {named}; name a folder that has the targets too")


def _hidden(copy: str, name: str, source: str) -> list[str]:
    """Return the files in the code folder `copy` that would be replaced on the node when the input
    `source` is placed at the path `name`.
    """
    from cluster_reconciler.executors import copied_files, named_inputs

    holders = named_inputs.above(name)
    is_source = os.path.realpath(os.path.join(copy, name)) == os.path.realpath(source)
    is_taken = os.path.lexists(os.path.join(copy, name)) and not is_source
    parents = (os.path.join(copy, folder) for folder in holders)
    if not (
        is_taken or any(os.path.islink(parent) or os.path.isfile(parent) for parent in parents)
    ):
        return []
    return [
        path
        for path in copied_files.files_in(copy, [source])
        if path in holders or (is_taken and f"{path}/".startswith(f"{name}/"))
        if os.path.basename(path) not in {".gitkeep", ".keep", ".gitignore"}
    ]
