"""Runs the subcommands that `route` sends to a controller.  All of them raise ControlError."""

import json
import os
import shlex
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from importlib import import_module
from itertools import chain
from pathlib import Path
from typing import Any
lazy from concurrent.futures import ThreadPoolExecutor

from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.cli import exit_codes
from cluster_reconciler.actors.interfaces.cli.arguments import Options, start_mode_from_options
from cluster_reconciler.actors.interfaces.cli.controller.forwarded import (
    INTERRUPTED,
    READS_FILE,
    ForwardedCommand,
    parse_forwarded_command,
)
from cluster_reconciler.actors.interfaces.cli.controller.relay import forward_subcommand
from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.interfaces.controller import requests
from cluster_reconciler.actors.interfaces.controller.dial import connect_to_controller
from cluster_reconciler.actors.interfaces.controller.link import ControllerLink
from cluster_reconciler.actors.runs.control.errors import ControlError, RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.controlled import (
    RemoteRun,
    controller_conflict_error,
    runs_on_controllers,
)
from cluster_reconciler.actors.runs.control.run_dir.projects import (
    canonical_path,
    cwd_and_project_file,
)
lazy from cluster_reconciler.actors.interfaces.cli.controller.ps_listing import (
    ControllerRuns,
    print_ps_listing,
)
lazy from cluster_reconciler.actors.interfaces.cli.dashboard import serve_dashboard
lazy from cluster_reconciler.actors.interfaces.cli.exec.common import CONNECT_TO_RUN
lazy from cluster_reconciler.actors.interfaces.cli.log import log_to_stderr
lazy from cluster_reconciler.actors.interfaces.cli.run import generated_shape_file
lazy from cluster_reconciler.actors.interfaces.cli.running.command import (
    logs,
    print_fetch_report,
    results,
)
lazy from cluster_reconciler.actors.interfaces.cli.running.gc import gc
lazy from cluster_reconciler.actors.interfaces.controller import mirror
lazy from cluster_reconciler.actors.interfaces.controller.download import download_run
lazy from cluster_reconciler.actors.interfaces.controller.live import SummaryDownloader
lazy from cluster_reconciler.actors.interfaces.controller.outputs import (
    has_unfetched_results,
    query_run_outputs,
)
lazy from cluster_reconciler.actors.interfaces.controller.project import (
    ProjectFiles,
    project_to_upload,
    read_secrets,
)
lazy from cluster_reconciler.actors.interfaces.controller.resuming import upload_results
lazy from cluster_reconciler.actors.interfaces.controller.sessions import (
    ControllerChannel,
    RemoteDashboardProxy,
)
lazy from cluster_reconciler.actors.runs.control.api.reports import RunInfo
lazy from cluster_reconciler.actors.runs.control.client.all_runs import list_runs
lazy from cluster_reconciler.actors.runs.control.client.selection import find_run, hint
lazy from cluster_reconciler.actors.runs.control.run_dir.folder import active_run_folders
lazy from cluster_reconciler.actors.runs.control.run_dir.recorded import RecordedSource
lazy from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource
lazy from cluster_reconciler.actors.runs.shape_files.faults import UploadNotice, format_faults
lazy from cluster_reconciler.actors.runs.shape_files.shape_file import load
lazy from cluster_reconciler.executors.providers.common import abandoned

_SESSIONS = {"exec": "commands", "cp": "files", "port-forward": "ports"}


@contextmanager
def _open_controller_link(run: RemoteRun, output: Output) -> Iterator[ControllerLink]:
    """Connect to the run's controller, and send it the current directory and project file."""
    here, project = cwd_and_project_file()
    with connect_to_controller(run, output.inform_escaped) as link:
        requests.open_request(link, requests.Begin(run.host, str(here or "/"), str(project or "")))
        yield link


def of_results(words: list[str], runs: list[RemoteRun], options: Options, output: Output) -> int:
    """Run `results` or `logs` for a remote run, on its controller or from downloaded records.

    The controller is asked first, because it may have a newer run, and has the logs of services.
    """
    name = options.run or next(filter(runs[0].matches_name, options.names[:1]), None)
    fetched = None
    with suppress(RequestRefused):
        fetched = find_run(name or runs[0].name or None, ended=True)
    if not isinstance(fetched, RecordedSource):
        return of_runs(words, runs, options, output)
    try:
        with _open_controller_link(runs[0], output) as link:
            there = requests.ask(
                link, requests.Ask(name or runs[0].name or None), requests.SelectedRun
            )
    except RequestRefused:
        # The controller does not know the run.  Use the downloaded records instead, unless this
        # machine still lists the run as unfinished.
        is_fetched = not runs[0].is_open
    except ControlError as error:
        is_fetched = True
        output.inform_escaped(
            str(error).split("\n")[0], "showing only the records fetched so far from the controller"
        )
    else:
        # Answer `results` from the downloaded records if the run has ended.  Only this machine has
        # the project's current files, which are needed to detect stale results.
        start = fetched.listed.record
        is_fetched = options.verb == "results" and start.id == there.start and bool(start.ended_at)
    if is_fetched:
        return results(options, output) if options.verb == "results" else logs(options, output)
    return of_runs(words, runs, options, output)


def of_runs(words: list[str], runs: list[RemoteRun], options: Options, output: Output) -> int:
    """Forward a subcommand to the controller that manages `runs`, and return the exit code.

    `words` is the original command line.
    """
    command = parse_forwarded_command(runs, options)
    run = command.run
    if command.adds_name:
        options.run = command.name
    if command.verb in {*_SESSIONS, "dashboard"}:
        return _run_through_tunnel(run, options, output)
    request = command.build_request(words)
    file = command.shape_file_for_upload
    project = None if file is None else _load_project_for_upload(file, run, options)
    with _open_controller_link(project.run if project else run, output) as link:
        records, fetch_error = _send_files_and_secrets(link, command, project, options, output)
        if command.verb == "fetch":
            return _download_outputs(link, records, options, output, lacks=fetch_error)
        if command.verb in {"status", "events"} and not options.json:
            output.inform_escaped(_run_location_note(run))
        followed = records if command.verb == "wait" else []
        code = _forward_while_downloading(link, request, followed, output)
        if command.ends_with_download(code):
            return _download_outputs(link, records, options, output, code, lacks=fetch_error)
        return code


def _send_files_and_secrets(
    link: ControllerLink,
    command: ForwardedCommand,
    project: ProjectFiles | None,
    options: Options,
    output: Output,
) -> tuple[list[RemoteRun], str]:
    """Send the controller the files and secrets that `command` needs.

    `project` was loaded from the command's `shape_file_for_upload`.  Return (records, problem): the
    command's runs with their present settings, and why their outputs cannot be fetched, or "".
    """
    run = command.run
    records = [*command.runs]
    fetch_error = ""
    if command.needs_settings_recovered:
        records[0], fetch_error = _recover_run_settings(link, run, command.name, options)
    if command.rereads_run_shape_file:
        file = requests.ask(link, requests.Ask(command.name), requests.SelectedRun).file
        if file != run.file:
            project = _load_project_if_applied_here(file, run, options)
    if project is not None:
        if options.verb == "apply":
            _refuse_hazards(project)
            output.alert(*project.notices)
        mirror.lock_mirror(link, project, output.inform_escaped)
        mirror.upload_project(link, project)
        records[0] = project.run
        if run.is_open:
            with _refuse_on_save_error():
                project.run.save()
    if command.needs_secrets:
        for record in records:
            _send_secrets(link, record)
    return records, fetch_error


def _run_location_note(run: RemoteRun) -> str:
    """Return the line in which `status` and `events` name the run's controller."""
    place = f"on the controller {run.host}"
    if run.is_open and run.outputs:
        return f"{place}; `fetch` downloads the outputs that are named here"
    return place


def _forward_while_downloading(
    link: ControllerLink, verb: requests.Verb, runs: list[RemoteRun], output: Output
) -> int:
    """Run a subcommand on the controller, while downloading the summary files of running jobs."""
    if not any(run.outputs for run in runs):
        return forward_subcommand(link, verb, output)
    with log_to_stderr(output), ExitStack() as stack:
        endings = [
            stack.enter_context(SummaryDownloader(link, run).downloading_in_background())
            for run in runs
        ]
        code = forward_subcommand(link, verb, output)
        for finish in endings if code != INTERRUPTED else ():
            finish()
        return code


def _load_project_if_applied_here(
    file: str, run: RemoteRun, options: Options
) -> ProjectFiles | None:
    """Load the local shape file `file`, which the controller host says the run now uses.

    A controller must not be able to make this machine upload arbitrary files.  So `file` is loaded
    only if the user has applied it from this machine before.  Otherwise the result is None, except
    that `apply` and `restart --reconciler` raise RequestRefused.
    """
    if file not in run.applied and options.reconciler:
        raise RequestRefused(
            f"cannot restart the reconciler: the run's current shape file {file!r} was not "
            "applied from this machine; first run `apply FILE` with the file that you want"
        )
    if file not in run.applied and options.verb == "apply":
        raise RequestRefused(
            f"`apply` needs a file argument, because the run's current shape file {file!r} was "
            "not applied from this machine; run `apply FILE` with the file that you want"
        )
    return _load_project_for_upload(file, run, options) if file in run.applied else None


def _recover_run_settings(
    link: ControllerLink, run: RemoteRun, name: str | None, options: Options
) -> tuple[RemoteRun, str]:
    """Work out the settings of a remote run of which this machine has no saved record.

    The settings come from the shape file and from the controller host, which is asked for the run
    called `name`.  Return (settings, problem).  `problem` says why the run's outputs cannot be
    fetched, and is "" if they can.
    """
    try:
        chosen = requests.ask(link, requests.Ask(name), requests.SelectedRun)
    except ControlError:
        # Ignore the error, because the forwarded subcommand will report it.
        with suppress(ControlError):
            # The controller might still hold outputs of a run that it has forgotten.  Get the
            # settings for downloading them from the shape file.
            run = _load_project(run.file, None, "", starts=False).run
        return run, ""
    if run.name and chosen.name != run.name:
        raise RequestRefused(
            f"this project's run on {run.host} is {chosen.name}, not {run.name}; if that run is "
            f"yours, restore the `name` that {run.file} had when the run started"
        )
    kept = f"the outputs are kept on {run.host}"
    if chosen.file != run.file and options.verb != "apply":
        cause = f"run {chosen.name} was started from {chosen.file}"
        if options.verb in READS_FILE:
            raise RequestRefused(
                f"run {chosen.name} was started from another shape file, {chosen.file}; "
                "repeat the command in that file's folder"
            )
        return run, f"{cause}, so {kept}; `fetch` in that folder downloads them"
    try:
        return _load_project(run.file, None, chosen.default_provider, starts=False).run, ""
    except ControlError as error:
        return run, f"{error}\n{kept}; fix the error, then run `fetch` to download the outputs"


def _load_project_for_upload(file: str, run: RemoteRun, options: Options) -> ProjectFiles | None:
    """Load the local shape `file`, so that the project can be uploaded before a subcommand such as
    `scale` changes the remote run.

    If the file is unusable, return None, and the subcommand goes ahead with the version last
    applied.  But `apply`, `restart --reconciler` and `restart --new-machine` are meant to use the
    current files, so they raise RequestRefused.
    """
    try:
        return _load_project(file, run, run.default_provider, starts=False)
    except RequestRefused:
        if options.verb == "apply" or options.reconciler or options.new_machine:
            raise
        return None


def _run_through_tunnel(run: RemoteRun, options: Options, output: Output) -> int:
    """Carry out `exec`, `cp`, `port-forward` or `dashboard` for a run on a controller host, and
    return the exit code.

    The subcommand runs in this process, and its connections are tunnelled through that host.
    """
    verb = str(options.verb)
    if verb == "exec" and not options.run and options.names[1:] and options.names[0] in run.names:
        options.run = options.names.pop(0)
    with _open_controller_link(run, output) as link:
        if verb == "dashboard":
            return serve_dashboard(partial(RemoteDashboardProxy, link), options, output)
        CONNECT_TO_RUN.set(partial(ControllerChannel, link, run.host))
        module = import_module(f"cluster_reconciler.actors.interfaces.cli.exec.{_SESSIONS[verb]}")
        return int(getattr(module, verb.replace("-", "_"))(options, output))


def of_file(
    words: list[str], file: str, runs: list[RemoteRun], options: Options, output: Output
) -> int:
    """Forward `up`, `doctor`, `offers` or `gc` to the controller that the shape `file` names.

    `words` is the original command line.  Return the exit code.
    """
    starts = options.verb == "up"
    verb = options.verb
    if starts:
        _refuse_unsupported_options(options)
    earlier = next(
        (run for run in runs if run.has_shape_file(canonical_path(file)) and run.is_open), None
    )
    provider = options.provider or (earlier.default_provider if earlier else "")
    project = _load_project(file, earlier if starts else None, provider, starts=starts)
    given: dict[str, Any] = {}
    paths: dict[str, str | list[str]] = {"file": canonical_path(file)}
    if verb == "gc":
        paths = {"files": [canonical_path(file)]}
    elif verb == "offers" and options.names[:1] == [file]:
        given["names"] = [f"./{os.path.relpath(canonical_path(file))}", *options.names[1:]]
    return _upload_and_run_on_controller(
        project, requests.Verb(words, given, paths), options, output
    )


def _refuse_unsupported_options(options: Options) -> None:
    """Raise RequestRefused for options, such as `--watch`, that do not work with a controller."""
    if options.watch:
        raise RequestRefused(
            "--watch cannot be used with a controller; run `apply` after each edit"
        )
    if options.service:
        raise RequestRefused(
            "--service cannot be used with a controller, because it would keep the reconciler on "
            "this machine; use -d"
        )
    if options.keep and options.once:
        raise RequestRefused("--keep cannot be combined with --once")
    for flag, path in ("--trace", options.trace), ("--log", options.log_file):
        if path and not os.path.isabs(path):
            raise RequestRefused(
                f"{flag} cannot use the relative path {path!r}, because the file is written on "
                "the controller; give an absolute path on that host"
            )


def run(words: list[str], options: Options, output: Output) -> int:
    """Carry out `run -H HOST`, which starts the user's command as a job that the remote HOST
    manages.
    """
    if not (options.hosts or options.provider):
        cause = "-H only says where the reconciler runs, not where the jobs run"
        raise RequestRefused(f"{cause}; name the machines with --hosts or --provider")
    with generated_shape_file(options, output) as (loading, _):
        assert loading.loaded is not None, "an invalid shape must have raised an error"
        shape = json.loads(Path(loading.file).read_bytes())
        new = RemoteRun(str(options.controller), directory=os.getcwd())
        project = project_to_upload(loading.loaded, (), new)
    return _upload_and_run_on_controller(
        project, requests.Verb(words, command=shape), options, output
    )


def _upload_and_run_on_controller(
    project: ProjectFiles, verb: requests.Verb, options: Options, output: Output
) -> int:
    """Upload the project to the controller host, run the subcommand `verb` there, and return its
    exit code.

    After `up` or `run`, also fetch the outputs, unless the subcommand was interrupted or the run
    continues in the background.
    """
    starts = options.verb in {"up", "run"}
    run = project.run
    output.alert(*project.notices)
    with _open_controller_link(run, output) as link, ExitStack() as start_lock:
        mirror.lock_mirror(link, project, output.inform_escaped)
        # Only this computer sees the files that are not uploaded.  A run that is up must remain
        # within reach, so its hazards are left to the controller.
        if (
            starts
            and project.hazards
            and not query_run_outputs(link, replace(run, outputs=())).is_up
        ):
            _refuse_hazards(project)
        is_named = starts and getattr(options, "run", None)
        if (
            run.file
            and not is_named
            and query_run_outputs(link, replace(run, names=(), outputs=())).is_up
        ):
            _refuse_unless_started_here(run)
        # When resuming a run, upload the earlier results before the project.  The order matters
        # because a group's `inputs` can include one of those results.
        if starts and start_mode_from_options(options).resumes:
            upload_results(link, run, output.inform_escaped)
        mirror.upload_project(link, project)
        if (
            starts
            and not start_mode_from_options(options).resumes
            and has_unfetched_results(link, run)
        ):
            _download_outputs(link, [run], options, output)
            raise RequestRefused(
                f"run {run.name} has ended on {run.host} with results that you had not collected, "
                "so nothing was started; `wait` shows its results\nonce its outputs are "
                f"downloaded, repeat `{options.verb}` to run all jobs again, or add --resume to "
                "skip those that succeeded"
            )
        _send_secrets(link, run)
        with _refuse_on_save_error():
            if starts:
                start_lock.enter_context(run.record_start(link.host_id))
        code = _forward_while_downloading(
            link, verb, [run] if starts and not options.detach else [], output
        )
        start_lock.close()
        if (
            not starts
            or code == INTERRUPTED
            or (options.detach and query_run_outputs(link, run).is_up)
        ):
            return code
        return _download_outputs(link, [run], options, output, code)


def _refuse_hazards(project: ProjectFiles) -> None:
    """Raise RequestRefused if the project's shape file has hazards."""
    if project.hazards:
        raise RequestRefused("\n".join(project.hazards))


def _refuse_unless_started_here(run: RemoteRun) -> None:
    """Raise RequestRefused unless this machine has a record of starting the remote `run`.

    Two machines may have different projects at the same path.  The controller host stores uploads
    by path, so without this check one project could overwrite the other while it runs.
    """
    if not any(
        record.is_open and run.file in {record.file, *record.applied}
        for record in runs_on_controllers()
    ):
        raise RequestRefused(
            f"{run.host} has a run of {run.file} that was started from another machine or state "
            f"directory (see `ps -H {run.host}`); if that run is yours, take it over with "
            "`up -d --run NAME`; if not, move your project to another path, because the "
            "controller identifies projects by path"
        )


def _load_project(
    file: str, earlier: RemoteRun | None, provider: str, *, starts: bool
) -> ProjectFiles:
    """Load a shape file, and work out which files and secrets to send to its controller host.

    `earlier` holds the run's saved settings, if any.  With `starts`, raise RequestRefused if the
    run is already active locally.

    An invalid file raises RequestRefused too, because a typo in it could get secrets uploaded as
    ordinary code.
    """
    loading = load(file, provider=provider)
    if loading.loaded is None:
        raise RequestRefused("\n".join(format_faults(loading.faults, sources=sys.stderr.isatty())))
    path = canonical_path(file)
    if os.path.abspath(file) != path:
        loading = load(path, provider=provider)
    loaded = loading.loaded
    assert loaded is not None, "a valid shape file must also load by its full path"
    if earlier and loaded.controller != earlier.host:
        cause = f"{file} does not name the controller {earlier.host}, and a run cannot move"
        raise RequestRefused(
            controller_conflict_error(loaded.controller, earlier.file, "") or cause
        )
    for folder in active_run_folders() if starts else ():
        origin = folder.origin()
        if Path(path) in origin.files or (loaded.name and loaded.name == origin.name):
            name = StoredSource(folder).info().name
            raise RequestRefused(
                f"run {name} is up on this machine, and a run cannot move to a controller; "
                f"end it with {hint(folder, 'down', anywhere=True)}, "
                f"or remove `controller` from {file}"
            )
    new = earlier or RemoteRun(loaded.controller, file=path, directory=os.getcwd())
    project = project_to_upload(
        loaded, loading.files, replace(new, python=loaded.controller_python)
    )
    notices = (str(each) for each in loading.cautions if isinstance(each, UploadNotice))
    return replace(project, notices=tuple(notices))


@contextmanager
def _refuse_on_save_error() -> Iterator[None]:
    """Turn an OSError from saving a remote run's local record into RequestRefused."""
    try:
        yield
    except OSError as error:
        cause = f"the run cannot be recorded on this machine: {error}"
        raise RequestRefused(
            f"{cause}; free some disk space (`gc --disk`), or set XDG_STATE_HOME"
        ) from None


def _send_secrets(link: ControllerLink, run: RemoteRun) -> None:
    """Send any secrets that the run needs to the remote host that manages the run."""
    if run.variables or run.secret_files or run.clouds:
        requests.open_request(link, read_secrets(run))


def _download_outputs(
    link: ControllerLink,
    runs: list[RemoteRun],
    options: Options,
    output: Output,
    code: int = 0,
    *,
    lacks: str = "",
) -> int:
    """Finish a remote subcommand by fetching the outputs of `runs` from the controller host.
    Return the exit code.

    A nonzero `code` from the subcommand is passed on.  Otherwise the exit code says whether the
    fetch succeeded.  If the caller already knows why outputs cannot be fetched, it passes that
    message as `lacks`, which is printed and counts as a failure.
    """
    is_asked = options.verb == "fetch"
    folders: list[str] = []
    errors = lacks.splitlines()
    inform = (lambda _: None) if options.quiet else output.inform_escaped
    for run in runs:
        with log_to_stderr(output):
            brought, failures = download_run(link, run, inform, again=is_asked)
        folders += brought
        if failures:
            again = shlex.join(["fetch", "-r", run.name])
            errors += [
                *failures,
                f"the outputs are kept on {run.host}; `{again}` continues the download",
            ]
    if is_asked:
        return print_fetch_report(runs[0].name, folders, errors, options, output)
    output.inform_escaped(*errors)
    return code or (exit_codes.LEFT_OR_DIED if errors else exit_codes.DONE)


def ps(runs: list[RemoteRun], options: Options, output: Output) -> int:
    """List the local and remote runs started from this machine, or with `-H HOST` all runs that
    HOST manages.
    """
    # Collect the messages to print below the table, in the order in which the controllers answer.
    notes: list[str] = []

    def controller_ps_rows(host: str) -> list[RunInfo]:
        """Return the `ps` rows of one controller's runs, and add its messages to `notes`."""
        found = _query_controller_runs(host, runs, options, output)
        notes.extend(found.footer_messages())
        return found.all_ps_rows() if options.controller else found.ps_rows_started_here()

    hosts = [options.controller] if options.controller else {r.host for r in runs if r.is_open}
    with ThreadPoolExecutor(8) as threads:
        remote = threads.map(controller_ps_rows, hosts)
        local = () if options.controller else list_runs(ended=options.all)
        rows = [*local, *chain.from_iterable(remote)]
    print_ps_listing(rows, notes, options, output)
    return exit_codes.DONE


def _query_controller_runs(
    host: str, runs: list[RemoteRun], options: Options, output: Output
) -> ControllerRuns:
    """Ask the controller `host` for its runs, so that `ps` can list them.

    An error is stored in the result, or is raised if the user gave `--controller`.
    """
    records = [run for run in runs if run.host == host]
    open_records = [run for run in records if run.is_open]
    known = (open_records or records or [RemoteRun(host)])[0]
    try:
        with _open_controller_link(known, output) as link:
            listed = requests.ask(link, requests.Runs(options.all), list[RunInfo])
    except ControlError as error:
        if options.controller:
            raise
        return ControllerRuns(host, open_records, error)
    return ControllerRuns(host, open_records, listed)


def forget(runs: list[RemoteRun], options: Options, output: Output) -> int:
    """Carry out `gc --forget HOST...`, and return the exit code.

    First delete the local record of each run whose controller is one of those hosts.  Then run the
    ordinary `gc` subcommand.
    """
    for run in (run for run in runs if run.host in options.forget):
        run.path.unlink(missing_ok=True)
        if run.is_open:
            output.inform_escaped(
                f"run {run.name} on {run.host} is forgotten; if its reconciler still runs there, "
                "its machines keep running, and another `up` does its work a second time"
            )
    controllers = {run.host for run in runs} - {
        *abandoned.abandoned_node_names_by_host(abandoned.abandoned_directories())
    }
    options.forget = [host for host in options.forget if host not in controllers]
    return gc(options, output)
