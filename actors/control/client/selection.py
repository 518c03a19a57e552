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
from typing import TypeVar

from cluster_reconciler.actors.control import PROJECT_FILE
from cluster_reconciler.actors.control.api.jobs import is_of_jobs, jobs_of, rerun_command
from cluster_reconciler.actors.control.api.reports import RunInfo
from cluster_reconciler.actors.control.api.wording import arguments_with, start_flags
from cluster_reconciler.actors.control.errors import NotUp, RequestRefused
from cluster_reconciler.actors.control.run_dir.archive import (
    ended_at,
    ended_id,
    ended_runs,
    id_of,
    is_archived,
    is_superseded,
)
from cluster_reconciler.actors.control.run_dir.folder import RunFolder, RunOwner, run_folders
from cluster_reconciler.actors.control.run_dir.projects import (
    PROJECT_FILES,
    declared_name,
    project_file,
    project_of,
)
from cluster_reconciler.actors.control.run_dir.stored import RunFiles, saved_source
from cluster_reconciler.executors.redaction.handed_over import THIS_MACHINE
from cluster_reconciler.messages.start_mode import Mode

F = TypeVar("F", bound=RunFiles)


def current_directory() -> Path | None:
    """Return the current directory, or None if it was removed."""
    try:
        return Path.cwd()
    except OSError:
        return None


def current_project() -> Path | None:
    """Return the nearest project file, such as `cluster.toml`, in or above the current
    directory.
    """
    return project_file(current_directory())


def is_called(files: RunFiles, name: str) -> bool:
    """Return whether `name` refers to the run with these `files`.

    The accepted forms are NAME, NUMBER, NUMBER-HASH (the run's id), and NAME@HASH from `ps --all`.
    """
    key = id_of(files)
    names = files.origin().name, key, key.rpartition("-")[0]
    if "@" in name and not is_archived(files) and name == _label_of(files):
        return True
    return bool(name) and (name in names or is_exactly(files, name))


def is_exactly(files: RunFiles, name: str | None) -> bool:
    """Return whether the run has ended and `name` is its id from `ps --all` or `results --all`."""
    if name is None or "@" not in name or not is_archived(files):
        return False
    return name == ended_id(files) or name == _label_of(files)


def ended_name(files: RunFiles) -> str:
    """Return an ended run's NAME@HASH id, preferring the id that `results --all` shows."""
    label = _label_of(files)
    return label if label and label.isprintable() else ended_id(files)


def _label_of(files: RunFiles) -> str | None:
    from cluster_reconciler.actors.control.run_dir import recorded  # noqa: PLC0415  # slow

    start = recorded.start_of(files)
    return recorded.start_label(start) if start else None


def past_runs() -> list[RunFiles]:
    """Return the ended runs in the archive and in this project's records, latest first."""
    from cluster_reconciler.actors.control.run_dir import recorded  # noqa: PLC0415  # slow

    return recorded.past_runs(current_directory())


def files_of(run: RunInfo) -> RunFiles:
    """Return the files of the run that a status describes, which may be only its records."""
    folder = RunFolder(Path(run.folder))
    if folder.path.exists() or not is_archived(folder):
        return folder
    return next((past for past in past_runs() if past.path == folder.path), folder)


def local_runs(folders: Sequence[F]) -> list[F]:
    """Return the runs in `folders` that belong to the current directory.

    If there are none, return those of the enclosing project.  If several shape files in one
    directory have runs, the run of `cluster.toml` is preferred.
    """
    origins = [(folder, run) for folder in folders if not (run := folder.origin()).is_command]
    here = current_directory()
    project = current_project()
    if here is None:
        return []
    if project is not None:
        origins = [
            (folder, run)
            for folder, run in origins
            if not _was_started_elsewhere(run, project.parent)
        ]

    def has_project_file(directory: Path) -> Callable[[RunOwner], bool]:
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
    return not is_own and bool(run.directory) and project_of(Path(run.directory)) != project


def candidates(folders: Sequence[F], name: str | None) -> list[F]:
    """Return the runs that match the name, or that match the current directory if it is None."""
    if name is not None:
        return [folder for folder in folders if is_called(folder, name)]
    own_runs = _own_runs(folders)
    if own_runs and not is_archived(own_runs[0]):
        return own_runs
    # A run that was up beside the directory's own does not take its place when that one ends: a
    # `wait` or a second `down` still means the one that has ended.
    ended = ended_runs()
    own_ended: Sequence[RunFiles] = own_runs or _own_runs(ended)
    if guests := [folder for folder in _guests(folders) if _began_after(folder, own_ended)]:
        here = str(current_directory())
        return [folder for folder in guests if folder.origin().directory == here] or guests
    if own_ended or current_project():
        return own_runs
    others = [folder for folder in folders if not folder.origin().is_command]
    guests_ended = _guests(ended)
    return others if any(_began_after(folder, guests_ended) for folder in others) else []


def _own_runs(folders: Sequence[F]) -> list[F]:
    local = local_runs(folders)
    if local or current_project():
        return local
    if local_runs(ended_runs()):
        return []
    return _commands_here(folders)


def _guests(folders: Sequence[F]) -> list[F]:
    """Return the runs that were started from the current directory or project with a shape file
    from somewhere else, as in `up ../other/shape.yaml`.
    """
    guests = []
    for folder in folders:
        origin = folder.origin()
        if _was_started_here(origin) and not origin.is_command and not local_runs([folder]):
            guests.append(folder)
    return guests


def _was_started_here(run: RunOwner) -> bool:
    """Return whether the run was started in the current directory or anywhere in its project."""
    if not run.directory or run.is_displaced:
        return False
    start = Path(run.directory)
    project = current_project()
    return project_of(start) == project.parent if project else start == current_directory()


def _began_after(files: RunFiles, ended: Sequence[RunFiles]) -> bool:
    if not ended:
        return True
    record = files.record() if isinstance(files, RunFolder) else None
    return record is not None and record.started_at.timestamp() > max(map(ended_at, ended))


def still_up_here(besides: RunFolder | None = None) -> list[str]:
    """Return a "still up" message for each active run that was, or may have been, started in the
    current directory.

    The run `besides` is skipped.  `down` prints these messages, in case the user expected it to end
    the other runs too.
    """
    lines = []
    for folder in run_folders():
        if besides is not None and id_of(folder) == id_of(besides):
            continue
        run = folder.origin()
        is_unknown = _has_unknown_directory(run)
        if is_unknown or _was_started_here(run):
            lines.append(
                f"run {unique_name(folder)} {'may have been' if is_unknown else 'was'} started "
                f"here and is still up; {end_hint(folder, anywhere=True)} ends it"
            )
    return lines


def may_have_started_here() -> bool:
    """Return whether any active run has no recorded start directory, and so might have been started
    in the current one.
    """
    return any(_has_unknown_directory(folder.origin()) for folder in run_folders())


def _has_unknown_directory(run: RunOwner) -> bool:
    """Return whether the run was started by release 0.2.0, which did not record the working
    directory.

    Newer releases may clear `directory` too, but only if the run no longer uses its original shape
    file.
    """
    return not run.directory and run.own_file == run.first_file


def _commands_here(folders: Sequence[F]) -> list[F]:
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
    folders = run_folders()
    matches = candidates(folders, name)
    if len(matches) == 1:
        return matches[0]
    if matches:
        raise RequestRefused(f"there are several runs; name one with `-r`: {_listed(matches)}")
    project = current_project() if name is None else None
    has_moved = project and any(run.origin().has_moved_to(project.parent) for run in folders)
    last = None if has_moved and not for_table else _last_ended(name, for_table=for_table)
    if last and is_exactly(last, name):
        if ended or results:
            return last
        raise RequestRefused(f"run {name} has ended; {hint(last, 'status')} shows how")
    if last and ended:
        return last
    status = saved_source(last).results(finds_outputs=False) if last and results else None
    if last and status and is_of_jobs(status):
        return last
    if name is not None:
        cause = f"there is no run {name}"
    elif project:
        cause = f"there is no run of this project: {project} is not up; {_way_up(project, folders)}"
    elif folders:
        cause = "the run of this directory has ended; `up -d FILE` starts it again"
    else:
        cause = f"there is no run on {THIS_MACHINE}; `up -d FILE` starts one"
    about_ended = _ways_to(last, name) if last else _unusable_records()
    cause = "\n".join([cause, *about_ended])
    if folders:
        cause += f"\nto choose another run, name it with `-r`: {_listed(folders)}"
    raise (NotUp if name is None or not folders else RequestRefused)(cause)


def _ways_to(last: RunFiles, name: str | None) -> list[str]:
    """Return advice on how to continue an ended run, and how to see its output."""
    lines = []
    if way := way_to_continue(last):
        lines.append(f"a plain `up` runs all jobs anew; {way}")
    logs = shlex.join(["logs", *(_naming(name) if name else ())])
    return [*lines, f"`{logs}` shows the output of the last run"]


def _unusable_records() -> list[str]:
    """Return a warning for each file of this project's records that may hide an ended run."""
    from cluster_reconciler.actors.control.run_dir import recorded  # noqa: PLC0415  # slow

    directory = current_directory()
    return recorded.project_records(directory).faults if directory else []


def _last_ended(name: str | None, *, for_table: bool) -> RunFiles | None:
    """Return the latest ended run called `name`, or that of the current directory if `name` is
    None.

    Runs of the current project take priority, including those started with the `run` subcommand.
    """
    ended = past_runs()
    matches = candidates(ended, name)
    if not matches:
        return None
    nearest = local_runs(matches) or matches
    last = next((run for run in nearest if not _is_passed_over(run, for_table)), nearest[0])
    name = name or last.origin().name
    for later in ended[: ended.index(last)]:
        if _is_passed_over(later, for_table):
            continue
        run = later.origin()
        if name and run.name == name and run.is_command and _was_started_here(run):
            return later
    return last


def _is_passed_over(ended: RunFiles, for_table: bool) -> bool:
    """Return whether this is a refused start, which must not hide the results before it.

    Only its own user's state directory has the cause, which `status`, `wait` and `logs` show.
    """
    from cluster_reconciler.actors.control.run_dir import recorded  # noqa: PLC0415  # slow

    if isinstance(ended, RunFolder) and not for_table:
        return False
    start = recorded.start_of(ended)
    return start is not None and start.is_refused


def way_to_continue(ended: RunFiles, *, background: bool = True) -> str:
    """Return a hint on resuming this ended run with `up --resume`.

    Return "" if no jobs remain, or if there are no results or checkpoints to resume from.
    """
    results = saved_source(ended).results(finds_outputs=False)
    if results is None or not results.run.file or is_superseded(ended):
        return ""
    rest = [job for job in jobs_of(results) if job.state not in {"succeeded", "cancelled"}]
    again = rerun_of(ended, results.run.file, background=background)
    if rest and (done := results.run.succeeded):
        kept = "the job that has" if done == 1 else f"the {done} jobs that have"
        return f"{again} keeps {kept} succeeded in the last run, and runs only the rest"
    if any((job.outputs and not job.is_torn) or job.checkpoint for job in rest):
        return f"{again} gives the jobs of the last run their fetched outputs back"
    return ""


def rerun_of(ended: RunFiles, file: str, *, background: bool, rerun: Sequence[str] = ()) -> str:
    """Describe the command that reruns this ended run's unsuccessful jobs, and those in `rerun`."""
    origin = ended.origin()
    if origin.is_command:
        from cluster_reconciler.executors.kinds.paths import FROM_PYTHON  # noqa: PLC0415  # slow

        if Path(origin.file).name == FROM_PYTHON:
            return f"the same Python call with `{arguments_with(Mode.RESUME, rerun)[Mode.RESUME]}`"
        flags = ["--name", origin.name, *start_flags(Mode.RESUME, rerun)]
        return f"the same `run` with `{shlex.join(flags)}`"
    if (here := current_directory()) and origin.has_moved_to(here):
        file = str(here / Path(file).name)
    return rerun_command(file, background=background, provider=origin.default_provider, rerun=rerun)


def _way_up(project: Path, folders: Sequence[RunFolder]) -> str:
    """Return a hint that tells the user how to start the shape file at the path `project`.

    The hint normally suggests `up -d`.  But one of the runs in `folders` may already use the file's
    run name, for example because the project was moved or copied.  The hint then explains that
    conflict.
    """
    file = project.name if project.parent == current_directory() else str(project)
    name = declared_name(project)
    for folder in folders:
        origin = folder.origin()
        if origin.name == name and is_called(folder, name or "1"):
            if not origin.own_file:
                return id_taken(folder, "give this file a `name` of its own")
            return belongs_elsewhere(folder, file)
    command = "up -d" if file == PROJECT_FILE else f"up -d {shlex.quote(file)}"
    return f"`{command}` starts it"


def belongs_elsewhere(folder: RunFolder, file: str) -> str:
    """Return the error message saying that the shape file `file` cannot use the existing run in
    `folder`, because that run belongs to a different shape file.
    """
    run = saved_source(folder).info()
    origin = folder.origin()
    move = hint(folder, "up -d" if run.pid is None else "apply", file, anywhere=True)
    is_gone = origin.is_displaced or not os.path.exists(origin.own_file)
    ways = [
        'give this file a name of its own (name = "...")',
        f"end that run with {hint(folder, 'down', anywhere=True)}",
        f"switch it to this file with {move}",
    ]
    has_moved = is_gone and os.path.dirname(origin.own_file) != os.path.dirname(
        os.path.abspath(file)
    )
    if has_moved and run.pid is not None and saved_source(folder).last_status().run.jobs:
        # `apply` would be refused, because a reconciler keeps the paths of its jobs.
        ways[1:] = "move its folder back", f"{ways[1]} and keep its results with `up --resume`"
    first, second, third = reversed(ways) if is_gone else ways
    gone = ", which was moved or removed" if is_gone else ""
    return f"run {run.name} belongs to {origin.own_file}{gone}; {first}, {second}, or {third}"


def id_taken(folder: RunFolder, remedy: str) -> str:
    """Return the error message for a run that cannot start because the run in `folder` already uses
    its id.

    The message offers two ways out: the advice in `remedy`, or ending the existing run.
    """
    run = saved_source(folder).info()
    origin = folder.origin()
    owner = origin.own_file or f"a Python program in {origin.directory or 'another directory'}"
    kept = f" and is kept by process {run.pid}" if run.pid else ""
    kept += f" on {run.other_host}" if run.other_host else ""
    return (
        f"run {run.name} of {owner} has the same run id ({run.run_id}){kept}; "
        f"{remedy}, or end that run with {end_hint(folder, anywhere=True)}"
    )


def end_hint(folder: RunFolder, *, anywhere: bool = False) -> str:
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
    chosen: Sequence[RunFiles] = [] if anywhere else candidates(run_folders(), None)
    if not anywhere and not chosen and is_archived(files):
        ended = ended_runs() if files.path.exists() else past_runs()
        chosen = candidates(ended, None)[:1]
    is_chosen = [match.path for match in chosen] == [files.path]
    run = [] if is_chosen else _naming(unique_name(files))
    ends_options = ["--"] if any(word.startswith("-") for word in words) else []
    return f"`{shlex.join([*verb.split(), *run, *ends_options, *words])}`"


def start_hint(folder: RunFolder) -> str:
    """Return the command that starts a new reconciler for this run, in backticks."""
    origin = folder.origin()
    if origin.own_file and (origin.is_displaced or not os.path.exists(origin.own_file)):
        return hint(folder, "up -d", "FILE", anywhere=True)
    return f"`up -d {shlex.quote(origin.own_file or 'FILE')}`"


def unique_name(files: RunFiles) -> str:
    """Return the run's name, or its id if another run has the same name."""
    name = saved_source(files).info().name
    if is_archived(files):
        meant = [f.path for f in (*run_folders(), *ended_runs()) if is_called(f, name)]
        if meant == [files.path] and name.isprintable():
            return name
        # In a copied project, the records' name may also select the original's run.
        return ended_name(files) if files.path.exists() else ended_id(files)
    is_shared = any(is_called(f, name) and f.path != files.path for f in run_folders())
    return id_of(files) if is_shared or not name.isprintable() else name


def _naming(name: str) -> list[str]:
    return [f"--run={name}"] if name.startswith("-") else ["-r", name]


def _listed(folders: Sequence[RunFolder]) -> str:
    origins = ((folder, folder.origin()) for folder in folders)
    return ", ".join(
        f"{shlex.quote(unique_name(folder))} ({origin.file or origin.directory or folder.path})"
        for folder, origin in origins
    )
