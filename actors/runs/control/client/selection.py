"""Selects the run that a subcommand applies to, and builds command lines that select a given run.

A directory with a `cluster.toml`, or the same in YAML or JSON, is a project.  Inside it, a run of
another project is chosen only by its name, unless it was started there.  In a directory that has
never had a run, the user's only run is selected.

A project's run is skipped if it was started outside the project from a file other than its
`cluster.toml`.  A run that was started here from a file elsewhere is skipped if it was already up
when this folder's own run ended, so that a second `down` does not end it.
"""

import os
import shlex
from collections.abc import Callable, Sequence
from pathlib import Path

from cluster_reconciler.actors.runs.control import PROJECT_FILE
from cluster_reconciler.actors.runs.control.api.jobs import (
    has_reportable_outcome,
    job_nodes,
    rerun_command,
)
from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunInfo
from cluster_reconciler.actors.runs.control.api.wording import (
    python_args_by_resume_mode,
    up_flags_for_mode,
)
from cluster_reconciler.actors.runs.control.errors import NotUp, RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.archive import (
    ended_at,
    ended_run_id,
    ended_runs,
    is_archived,
    is_superseded,
    run_id_from_folder,
)
from cluster_reconciler.actors.runs.control.run_dir.folder import (
    RunFolder,
    RunOwner,
    active_run_folders,
)
from cluster_reconciler.actors.runs.control.run_dir.projects import (
    PROJECT_FILES,
    canonical_path,
    declared_name,
    may_be_shape_file,
    nearest_project_file,
    project_root_of,
)
from cluster_reconciler.actors.runs.control.run_dir.stored import RunFiles, saved_status_source
from cluster_reconciler.executors.redaction.handed_over import THIS_MACHINE
from cluster_reconciler.messages.start_mode import Mode
lazy from cluster_reconciler.actors.runs.control.run_dir import recorded
lazy from cluster_reconciler.executors.kinds.paths import FROM_PYTHON
lazy from cluster_reconciler.executors.sources.code import has_nothing_to_restore


def current_directory() -> Path | None:
    """Return the current directory, or None if it was removed."""
    try:
        return Path.cwd()
    except OSError:
        return None


def current_project_file() -> Path | None:
    """Return the nearest project file, such as `cluster.toml`, in or above the current
    directory.
    """
    return nearest_project_file(current_directory())


def matches_run_name_or_id(files: RunFiles, name: str) -> bool:
    """Return whether `name` refers to the run with these `files`.

    The accepted forms are NAME, NUMBER, NUMBER-HASH (the run's id), and NAME@HASH from `ps --all`.
    """
    key = run_id_from_folder(files)
    names = files.origin().name, key, key.rpartition("-")[0]
    if "@" in name and not is_archived(files) and name == _recorded_run_label(files):
        return True
    return bool(name) and (name in names or matches_ended_run_id(files, name))


def is_shape_file_argument(word: str) -> bool:
    """Return whether `word` is the path of a shape file, and not also the name of a run."""
    if not may_be_shape_file(word):
        return False
    return not any(
        matches_run_name_or_id(run, word) for run in (*active_run_folders(), *past_runs())
    )


def matches_ended_run_id(files: RunFiles, name: str | None) -> bool:
    """Return whether the run has ended and `name` is its id from `ps --all` or `results --all`."""
    if name is None or "@" not in name or not is_archived(files):
        return False
    return name == ended_run_id(files) or name == _recorded_run_label(files)


def ended_run_display_id(files: RunFiles) -> str:
    """Return an ended run's NAME@HASH id, preferring the id that `results --all` shows."""
    label = _recorded_run_label(files)
    return label if label and label.isprintable() else ended_run_id(files)


def _recorded_run_label(files: RunFiles) -> str | None:
    """Return the run's NAME@HASH id as `results --all` shows it, or None without a record."""
    start = recorded.start_record_of(files)
    return recorded.recorded_run_label(start) if start else None


def past_runs() -> list[RunFiles]:
    """Return the ended runs in the archive and in this project's records, latest first."""
    return recorded.past_runs(current_directory())


def locate_run_files(run: RunInfo) -> RunFiles:
    """Return the run's folder, or its job records if the archived folder is gone."""
    folder = RunFolder(Path(run.folder))
    if folder.path.exists() or not is_archived(folder):
        return folder
    return next((past for past in past_runs() if past.path == folder.path), folder)


def current_run_files(files: RunFiles) -> RunFiles:
    """Return where a run's files are now, since its folder moves to the archive when it ends."""
    if files.path.exists():
        return files
    return next(
        (past for past in ended_runs() if run_id_from_folder(past) == run_id_from_folder(files)),
        files,
    )


def runs_of_cwd_or_project[F: RunFiles](folders: Sequence[F]) -> list[F]:
    """Return the runs in `folders` that belong to the current directory.

    If there are none, return those of the enclosing project.  If several shape files in one
    directory have runs, the run of `cluster.toml` is preferred.
    """
    origins = [(folder, run) for folder in folders if not (run := folder.origin()).is_command]
    here = current_directory()
    project = current_project_file()
    if here is None:
        return []
    if project is not None:
        origins = [
            (folder, run)
            for folder, run in origins
            if not _was_started_elsewhere(run, project.parent)
        ]

    def has_project_file(directory: Path) -> Callable[[RunOwner], bool]:
        """Return a test of whether a run uses this directory's `cluster.toml` or equivalent."""
        return lambda run: any(directory / name in run.files for name in PROJECT_FILES)

    rules: list[Callable[[RunOwner], bool]] = [
        lambda run: here / PROJECT_FILE in run.files,
        has_project_file(here),
        lambda run: here in ({file.parent for file in run.files} or run.directories),
    ]
    if project is not None:
        rules += [
            lambda run: project in run.files,
            has_project_file(project.parent),
            lambda run: not run.directories.isdisjoint({here, project.parent}),
        ]
    matches = ([folder for folder, origin in origins if rule(origin)] for rule in rules)
    return next(filter(None, matches), [])


def _was_started_elsewhere(run: RunOwner, project: Path) -> bool:
    """Return whether the run was started from outside the project whose root directory is
    `project`.

    A run of the project's main shape file, such as `cluster.toml`, gives False wherever it was
    started.
    """
    is_own = any(project / name in run.files for name in PROJECT_FILES)
    return not is_own and bool(run.directory) and project_root_of(Path(run.directory)) != project


def matching_runs[F: RunFiles](folders: Sequence[F], name: str | None) -> list[F]:
    """Return the runs in `folders` that have `name` as their name or shape file.

    If `name` is None, return the runs that the current directory selects.
    """
    if name is not None and is_shape_file_argument(name):
        return [folder for folder in folders if Path(canonical_path(name)) in folder.origin().files]
    if name is not None:
        return [folder for folder in folders if matches_run_name_or_id(folder, name)]
    own_runs = _runs_of_current_directory(folders)
    if own_runs and not is_archived(own_runs[0]):
        return own_runs
    # Select another directory's run only if it began after this directory's run ended.  Otherwise,
    # typing `down` twice would end first this directory's run and then an unrelated run.
    ended = ended_runs()
    own_ended: Sequence[RunFiles] = own_runs or _runs_of_current_directory(ended)
    if guests := [
        folder
        for folder in _runs_with_outside_shape_file(folders)
        if _began_after(folder, own_ended)
    ]:
        here = str(current_directory())
        return [folder for folder in guests if folder.origin().directory == here] or guests
    if own_ended or current_project_file():
        return own_runs
    others = [folder for folder in folders if not folder.origin().is_command]
    guests_ended = _runs_with_outside_shape_file(ended)
    return others if any(_began_after(folder, guests_ended) for folder in others) else []


def _runs_of_current_directory[F: RunFiles](folders: Sequence[F]) -> list[F]:
    """Return the runs in `folders` whose shape file is in the current directory or project.

    Runs of the `run` subcommand count only if there is no project, and no run of a local shape
    file, whether active or ended.
    """
    local = runs_of_cwd_or_project(folders)
    if local or current_project_file():
        return local
    if runs_of_cwd_or_project(ended_runs()):
        return []
    return _run_subcommand_runs_in_cwd(folders)


def _runs_with_outside_shape_file[F: RunFiles](folders: Sequence[F]) -> list[F]:
    """Return the runs that were started from the current directory or project with a shape file
    from somewhere else, as in `up ../other/shape.yaml`.
    """
    guests = []
    for folder in folders:
        origin = folder.origin()
        if (
            _was_started_here(origin)
            and not origin.is_command
            and not runs_of_cwd_or_project([folder])
        ):
            guests.append(folder)
    return guests


def _was_started_here(run: RunOwner) -> bool:
    """Return whether the run was started in the current directory or anywhere in its project."""
    if not run.directory or run.is_project_replaced:
        return False
    start = Path(run.directory)
    project = current_project_file()
    return project_root_of(start) == project.parent if project else start == current_directory()


def _began_after(files: RunFiles, ended: Sequence[RunFiles]) -> bool:
    """Return whether the run with these `files` started after all the `ended` runs were over."""
    if not ended:
        return True
    record = files.record() if isinstance(files, RunFolder) else None
    return record is not None and record.started_at.timestamp() > max(map(ended_at, ended))


def still_up_messages(besides: RunFolder | None = None) -> list[str]:
    """Return a "still up" message for each active run that was started in the current directory.

    The run `besides` is skipped.  `down` prints these messages, in case the user expected it to end
    the other runs too.
    """
    lines = []
    for folder in active_run_folders():
        if besides is not None and run_id_from_folder(folder) == run_id_from_folder(besides):
            continue
        if _was_started_here(folder.origin()):
            lines.append(
                f"run {unique_name_or_id(folder)} was started "
                f"here and is still up; {down_command_hint(folder, anywhere=True)} ends it"
            )
    return lines


def _run_subcommand_runs_in_cwd[F: RunFiles](folders: Sequence[F]) -> list[F]:
    """Return the runs that the `run` subcommand has started in the current directory."""
    here = str(current_directory())
    origins = ((folder, folder.origin()) for folder in folders)
    return [folder for folder, origin in origins if origin.is_command and origin.directory == here]


def find_run(
    name: str | None, *, ended: bool = False, results: bool = False, for_table: bool = False
) -> RunFiles:
    """Return the files of the run called `name`, or of the current directory's run if `name` is
    None.

    If no active run matches, either flag lets this fall back to the latest matching run that has
    ended:

    - `ended` accepts that run in any case.
    - `results` accepts it only if it had jobs, or if `name` is its unique id.

    If the project's folder was renamed while its run is up, the records in it look like those of an
    ended run.  They are accepted only `for_table`, since the table of results does not claim that
    the run has ended.  That table also passes over starts that were refused.

    Raises RequestRefused if no run matches, or if several active runs do.
    """
    folders = active_run_folders()
    matches = matching_runs(folders, name)
    if len(matches) == 1:
        return matches[0]
    if matches:
        raise RequestRefused(f"there are several runs; name one with `-r`: {_format_runs(matches)}")
    project = current_project_file() if name is None else None
    has_moved = project and any(run.origin().has_moved_to(project.parent) for run in folders)
    last = None if has_moved and not for_table else _last_ended_run(name, for_table=for_table)
    if last and matches_ended_run_id(last, name):
        if ended or results:
            return last
        raise RequestRefused(f"run {name} has ended; run {hint(last, 'status')} to see its outcome")
    if last and ended:
        return last
    status = saved_status_source(last).results(finds_outputs=False) if last and results else None
    if last and status and has_reportable_outcome(status):
        return last
    if name is not None:
        cause = f"there is no run {name}"
    elif project:
        cause = (
            f"there is no run of this project: {project} is not up; "
            f"{_start_advice(project, folders)}"
        )
    elif folders:
        cause = "the run of this directory has ended; `up -d FILE` starts it again"
    else:
        cause = f"there is no run on {THIS_MACHINE}; `up -d FILE` starts one"
    about_ended = _ended_run_advice(last, name) if last else _unreadable_record_warnings()
    cause = "\n".join([cause, *about_ended])
    if folders:
        cause += f"\nto choose another run, name it with `-r`: {_format_runs(folders)}"
    raise (NotUp if name is None or not folders else RequestRefused)(cause)


def _ended_run_advice(last: RunFiles, name: str | None) -> list[str]:
    """Return advice on how to continue an ended run, and how to see its output."""
    lines = []
    if way := resume_advice(last):
        lines.append(f"a plain `up` runs all jobs again; {way}")
    logs = shlex.join(["logs", *(_run_name_flags(name) if name else ())])
    return [*lines, f"`{logs}` shows the output of the last run"]


def _unreadable_record_warnings() -> list[str]:
    """Return a warning for each of the current project's record files that cannot be read."""
    directory = current_directory()
    return recorded.project_records(directory).faults if directory else []


def _last_ended_run(name: str | None, *, for_table: bool) -> RunFiles | None:
    """Return the latest ended run called `name`, or that of the current directory if `name` is
    None.

    Runs of the current project take priority, including those started with the `run` subcommand.
    """
    ended = past_runs()
    matches = matching_runs(ended, name)
    if not matches:
        return None
    nearest = runs_of_cwd_or_project(matches) or matches
    # Two shape files in one folder can use the same run name.  Add the runs of both files to
    # `nearest`, so that the latest run with this name is selected.
    if name is not None:
        projects = {run.origin().project for run in nearest}
        beside = [run for run in matches if run.origin().project in projects]
        nearest = [run for run in beside if run in nearest or not run.origin().is_command]
    last = next(
        (run for run in nearest if not _should_skip_refused_run(run, for_table)), nearest[0]
    )
    name = name or last.origin().name
    for later in ended[: ended.index(last)]:
        if _should_skip_refused_run(later, for_table):
            continue
        run = later.origin()
        if name and run.name == name and run.is_command and _was_started_here(run):
            return later
    return last


def _should_skip_refused_run(ended: RunFiles, for_table: bool) -> bool:
    """Return whether to skip this ended run, because it was refused machines and ran no job.

    Such a run must not hide the results of the run before it.  But if its folder is in this user's
    state directory, only `results` skips it, so that `status`, `wait` and `logs` show the refusal.
    """
    if isinstance(ended, RunFolder) and not for_table:
        return False
    start = recorded.start_record_of(ended)
    return start is not None and start.is_refused


def resume_advice(ended: RunFiles, *, background: bool = True) -> str:
    """Return a hint on resuming this ended run with `up --resume`.

    Return "" if no jobs remain, or if there are no results or checkpoints to resume from.
    """
    results = saved_status_source(ended).results(finds_outputs=False)
    if results is None or not results.run.file or is_superseded(ended):
        return ""
    rest = [job for job in job_nodes(results) if job.state not in {"succeeded", "cancelled"}]
    again = rerun_instruction(ended, results.run.file, background=background)
    if rest and (done := results.run.succeeded):
        kept = "the job that has" if done == 1 else f"the {done} jobs that have"
        return f"{again} keeps {kept} succeeded in the last run, and runs only the rest"
    if any(map(_gets_files_back, rest)):
        return f"{again} gives the jobs of the last run their fetched outputs back"
    return ""


def _gets_files_back(job: NodeView) -> bool:
    """Return whether an unfinished job's next try begins with a checkpoint or fetched outputs."""
    if job.checkpoint or job.is_torn or not job.outputs:
        return bool(job.checkpoint)
    return not has_nothing_to_restore(job.outputs)


def rerun_instruction(
    ended: RunFiles,
    file: str,
    *,
    background: bool,
    rerun: Sequence[str] = (),
    mode: Mode = Mode.RESUME,
) -> str:
    """Describe the command that reruns this ended run's unsuccessful jobs, and those in `rerun`."""
    origin = ended.origin()
    if origin.is_command:
        if Path(origin.file).name == FROM_PYTHON:
            return f"the same Python call with `{python_args_by_resume_mode(mode, rerun)[mode]}`"
        flags = ["--name", origin.name, *up_flags_for_mode(mode, rerun)]
        return f"the same `run` with `{shlex.join(flags)}`"
    if (here := current_directory()) and origin.has_moved_to(here):
        file = str(here / Path(file).name)
    return rerun_command(
        file, background=background, mode=mode, provider=origin.default_provider, rerun=rerun
    )


def _start_advice(project: Path, folders: Sequence[RunFolder]) -> str:
    """Return a hint that tells the user how to start the shape file at the path `project`.

    The hint normally suggests `up -d`.  But one of the runs in `folders` may already use the file's
    run name, for example because the project was moved or copied.  The hint then explains that
    conflict.
    """
    file = project.name if project.parent == current_directory() else str(project)
    name = declared_name(project)
    for folder in folders:
        origin = folder.origin()
        if origin.name == name and matches_run_name_or_id(folder, name or "1"):
            if not origin.own_file:
                return id_taken_message(folder, "give this file a `name` of its own")
            return shape_file_conflict_message(folder, file)
    command = "up -d" if file == PROJECT_FILE else f"up -d {shlex.quote(file)}"
    return f"`{command}` starts it"


def shape_file_conflict_message(folder: RunFolder, file: str) -> str:
    """Return the error message saying that the shape file `file` cannot use the existing run in
    `folder`, because that run belongs to a different shape file.
    """
    run = saved_status_source(folder).info()
    origin = folder.origin()
    move = hint(folder, "up -d" if run.pid is None else "apply", file, anywhere=True)
    is_gone = origin.is_project_replaced or not os.path.exists(origin.own_file)
    ways = [
        'give this file a name of its own (name = "...")',
        f"end that run with {hint(folder, 'down', anywhere=True)}",
        f"switch it to this file with {move}",
    ]
    has_moved = is_gone and os.path.dirname(origin.own_file) != os.path.dirname(
        os.path.abspath(file)
    )
    if has_moved and run.pid is not None and saved_status_source(folder).last_status().run.jobs:
        # Do not advise switching the run to this file.  The reconciler would refuse, because the
        # jobs still use paths in the project's old folder.
        ways[1:] = "move its folder back", f"{ways[1]} and keep its results with `up --resume`"
    first, second, third = reversed(ways) if is_gone else ways
    gone = ", which was moved or removed" if is_gone else ""
    return f"run {run.name} belongs to {origin.own_file}{gone}; {first}, {second}, or {third}"


def id_taken_message(folder: RunFolder, remedy: str) -> str:
    """Return the error message for a run that cannot start because the run in `folder` already uses
    its id.

    The message offers two ways out: the advice in `remedy`, or ending the existing run.
    """
    run = saved_status_source(folder).info()
    origin = folder.origin()
    owner = origin.own_file or f"a Python program in {origin.directory or 'another directory'}"
    kept = f" and is kept by process {run.pid}" if run.pid else ""
    kept += f" on {run.other_host}" if run.other_host else ""
    return (
        f"run {run.name} of {owner} has the same run id ({run.run_id}){kept}; "
        f"{remedy}, or end that run with {down_command_hint(folder, anywhere=True)}"
    )


def down_command_hint(folder: RunFolder, *, anywhere: bool = False) -> str:
    """Return the `down` command that removes the run's machines, formatted for a message.

    If the run belonged to a Python program that has exited, `down` cannot reach its providers, so
    the text adds `gc --yes`.  With `anywhere`, the command names the run, so that it works from any
    directory.
    """
    needs_gc = folder.pid() is None and not folder.origin().own_file
    down = hint(folder, "down", anywhere=anywhere)
    return f"{down} and then `gc --yes`" if needs_gc else down


def hint(files: RunFiles, verb: str, *words: str, anywhere: bool = False) -> str:
    """Format a subcommand for this run in backticks, for use in a message.

    `-r NAME` is added unless the current directory already selects the run.  Set `anywhere` to
    always add it, for a message that may be read in another directory.
    """
    run = _run_name_flags(unique_name_or_id(files)) if anywhere else run_option(files)
    ends_options = ["--"] if any(word.startswith("-") for word in words) else []
    return f"`{shlex.join([*verb.split(), *run, *ends_options, *words])}`"


def run_option(files: RunFiles) -> list[str]:
    """Return `-r NAME` for this run, or no words if the current directory selects it anyway."""
    return [] if _is_default_run(files) else _run_name_flags(unique_name_or_id(files))


def _is_default_run(files: RunFiles) -> bool:
    """Return whether the current directory selects the run, both now and after it has ended."""
    live = active_run_folders()
    chosen: Sequence[RunFiles] = matching_runs(live, None)
    if not chosen and is_archived(files):
        chosen = matching_runs(ended_runs() if files.path.exists() else past_runs(), None)[:1]
    if [match.path for match in chosen] != [files.path]:
        return False
    if runs_of_cwd_or_project([folder for folder in live if folder.path != files.path]):
        return False
    # A run of this project must use the default shape file, `project`.  A run of `eval.toml`, for
    # example, does not count: once it has ended, subcommands prefer the run of `cluster.toml`.
    project = current_project_file()
    return project is None or project in files.origin().files or not runs_of_cwd_or_project([files])


def has_other_runs(files: RunFiles) -> bool:
    """Return whether the current project also has a run with another name or shape file."""

    def name_and_file(run: RunOwner) -> tuple[str, str]:
        """Return a run's name and shape file, with "" for a file that `run` has generated."""
        return run.name, "" if run.is_command else run.own_file

    own = name_and_file(files.origin())
    # `past_runs` reads the project's records, which is slow.  Use it only if this run itself was
    # loaded from those records, and so is not a `RunFolder`.
    past = ended_runs() if isinstance(files, RunFolder) else past_runs()
    others = [run for run in (*active_run_folders(), *past) if name_and_file(run.origin()) != own]
    return bool(runs_of_cwd_or_project(others)) or any(
        _was_started_here(run.origin()) for run in others
    )


def up_command_hint(folder: RunFolder) -> str:
    """Return the command that starts a new reconciler for this run, in backticks."""
    origin = folder.origin()
    if origin.own_file and (origin.is_project_replaced or not os.path.exists(origin.own_file)):
        return hint(folder, "up -d", "FILE", anywhere=True)
    return f"`up -d {shlex.quote(origin.own_file or 'FILE')}`"


def unique_name_or_id(files: RunFiles) -> str:
    """Return the run's name, or its id if another run has the same name."""
    name = saved_status_source(files).info().name
    if is_archived(files):
        meant = [
            f.path
            for f in (*active_run_folders(), *ended_runs())
            if matches_run_name_or_id(f, name)
        ]
        if meant == [files.path] and name.isprintable():
            return name
        # Without its folder, the run is known only from the project's records.  Its display id
        # might then be ambiguous, because a copy of the project has the same records.
        return ended_run_display_id(files) if files.path.exists() else ended_run_id(files)
    is_shared = any(
        matches_run_name_or_id(f, name) and f.path != files.path for f in active_run_folders()
    )
    return run_id_from_folder(files) if is_shared or not name.isprintable() else name


def _run_name_flags(name: str) -> list[str]:
    return [f"--run={name}"] if name.startswith("-") else ["-r", name]


def _format_runs(folders: Sequence[RunFolder]) -> str:
    """List the runs for a message, each as its name and its shape file or folder."""
    origins = ((folder, folder.origin()) for folder in folders)
    return ", ".join(
        f"{shlex.quote(unique_name_or_id(folder))} "
        f"({origin.file or origin.directory or folder.path})"
        for folder, origin in origins
    )
