"""Runs the subcommands that `route` sends to a controller.  All of them raise ControlError."""

# ruff: noqa: PLC0415  # `status` needs none of the slow modules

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
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from cluster_reconciler.actors.cli import exit_codes
from cluster_reconciler.actors.cli.arguments import Options, mode_of
from cluster_reconciler.actors.cli.controller.forwarded import (
    INTERRUPTED,
    READS_FILE,
    ForwardedCommand,
    forwarded_command,
)
from cluster_reconciler.actors.cli.controller.relay import forward
from cluster_reconciler.actors.cli.output import Output
from cluster_reconciler.actors.control.errors import ControlError, RequestRefused
from cluster_reconciler.actors.control.run_dir.controlled import (
    Controlled,
    controlled_runs,
    why_not_at,
)
from cluster_reconciler.actors.control.run_dir.projects import full_name, whereabouts
from cluster_reconciler.actors.ssh_controller import requests
from cluster_reconciler.actors.ssh_controller.dial import connected
from cluster_reconciler.actors.ssh_controller.link import ControllerLink

if TYPE_CHECKING:
    from cluster_reconciler.actors.cli.controller.ps_listing import ControllerRuns
    from cluster_reconciler.actors.control.api.reports import RunInfo
    from cluster_reconciler.actors.ssh_controller.project import Project

_SESSIONS = {"exec": "commands", "cp": "files", "port-forward": "ports"}


@contextmanager
def _link_to(run: Controlled, output: Output) -> Iterator[ControllerLink]:
    here, project = whereabouts()
    with connected(run, output.inform_escaped) as link:
        requests.begin(link, requests.Begin(run.host, str(here or "/"), str(project or "")))
        yield link


def of_results(words: list[str], runs: list[Controlled], options: Options, output: Output) -> int:
    """Carry out `results` or `logs` for a remote run, on its host or from downloaded job records.

    The host is asked first, because it may have a later run, and the logs of services.
    """
    from cluster_reconciler.actors.cli.running import command
    from cluster_reconciler.actors.control.client.selection import find_run
    from cluster_reconciler.actors.control.run_dir.recorded import RecordedSource

    name = options.run or next(filter(runs[0].is_called, options.names[:1]), None)
    fetched = None
    with suppress(RequestRefused):
        fetched = find_run(name or runs[0].name or None, ended=True)
    if not isinstance(fetched, RecordedSource):
        return of_runs(words, runs, options, output)
    try:
        with _link_to(runs[0], output) as link:
            there = requests.ask(link, requests.Ask(name or runs[0].name or None), requests.Chosen)
    except RequestRefused:  # The controller has forgotten the run, or never had this copy.
        is_fetched = not runs[0].is_open
    except ControlError as error:
        is_fetched = True
        output.inform_escaped(str(error).split("\n")[0], "this is from the records fetched so far")
    else:
        # Only this machine can compare the results with the project as it is now.
        start = fetched.start.record
        is_fetched = options.verb == "results" and start.id == there.start and bool(start.ended_at)
    if is_fetched:
        return int(getattr(command, str(options.verb))(options, output))
    return of_runs(words, runs, options, output)


def of_runs(words: list[str], runs: list[Controlled], options: Options, output: Output) -> int:
    """Forward the command line `words` to the remote host that manages `runs`, and return the exit
    code.
    """
    command = forwarded_command(runs, options)
    run = command.run
    if command.adds_name:
        options.run = command.name
    if command.verb in {*_SESSIONS, "dashboard"}:
        return _with_sessions(run, options, output)
    request = command.request(words)
    file = command.file_to_load
    project = None if file is None else _to_change(file, run, options)
    with _link_to(project.run if project else run, output) as link:
        records, fetch_error = _prepare_controller(link, command, project, options, output)
        if command.verb == "fetch":
            return _download_outputs(link, records, options, output, lacks=fetch_error)
        if command.verb in {"status", "events"} and not options.json:
            output.inform_escaped(_controller_note(run))
        followed = records if command.verb == "wait" else []
        code = _forward_following(link, request, followed, output)
        if command.ends_with_download(code):
            return _download_outputs(link, records, options, output, code, lacks=fetch_error)
        return code


def _prepare_controller(
    link: ControllerLink,
    command: ForwardedCommand,
    project: "Project | None",
    options: Options,
    output: Output,
) -> tuple[list[Controlled], str]:
    """Send the controller the files and secrets that `command` needs.

    `project` was loaded from the command's `file_to_load`.  Return (records, problem): the
    command's runs with their present settings, and why their outputs cannot be fetched, or "".
    """
    run = command.run
    records = [*command.runs]
    fetch_error = ""
    if command.lacks_record:
        records[0], fetch_error = _without_record(link, run, command.name, options)
    if command.reads_own_file:
        file = requests.ask(link, requests.Ask(command.name), requests.Chosen).file
        if file != run.file:
            project = _applied_since(file, run, options)
    if project is not None:
        from cluster_reconciler.actors.ssh_controller import mirror

        mirror.hold(link, project, output.inform_escaped)
        mirror.upload(link, project)
        records[0] = project.run
        if run.is_open:
            with _recording():
                project.run.save()
    if command.needs_secrets:
        for record in records:
            _hand_over(link, record)
    return records, fetch_error


def _controller_note(run: Controlled) -> str:
    """Return the line that tells the reader of `status` or `events` where the run is."""
    place = f"on the controller {run.host}"
    if run.is_open and run.outputs:
        return f"{place}; `fetch` brings home the outputs that are named here"
    return place


def _forward_following(
    link: ControllerLink, verb: requests.Verb, runs: list[Controlled], output: Output
) -> int:
    """Run a subcommand on the controller, and meanwhile download the live files of `runs`."""
    if not any(run.outputs for run in runs):
        return forward(link, verb, output)
    from cluster_reconciler.actors.cli.log import logging_to
    from cluster_reconciler.actors.ssh_controller.live import LiveDownload

    with logging_to(output), ExitStack() as stack:
        endings = [stack.enter_context(LiveDownload(link, run).following()) for run in runs]
        code = forward(link, verb, output)
        for finish in endings if code != INTERRUPTED else ():
            finish()
        return code


def _applied_since(file: str, run: Controlled, options: Options) -> "Project | None":
    """Load the local shape file `file`, which the controller host says the run now uses.

    A controller must not be able to make this machine upload arbitrary files.  So `file` is loaded
    only if the user has applied it from this machine before.  Otherwise the result is None, except
    that `apply` and `restart --reconciler` raise RequestRefused.
    """
    if file not in run.applied and options.reconciler:
        raise RequestRefused(f"the run now has the file {file!r}; `apply` that or another first")
    if file not in run.applied and options.verb == "apply":
        raise RequestRefused(f"the run now has the file {file!r}; name that or another to apply")
    return _to_change(file, run, options) if file in run.applied else None


def _without_record(
    link: ControllerLink, run: Controlled, name: str | None, options: Options
) -> tuple[Controlled, str]:
    """Work out the settings of a remote run of which this machine has no saved record.

    The settings come from the shape file and from the controller host, which is asked for the run
    called `name`.  Return (settings, problem).  `problem` says why the run's outputs cannot be
    fetched, and is "" if they can.
    """
    try:
        chosen = requests.ask(link, requests.Ask(name), requests.Chosen)
    except ControlError:
        # The subcommand reports the error.  Outputs may still exist after their run is forgotten.
        with suppress(ControlError):
            run = _project(run.file, None, "", starts=False).run
        return run, ""
    if run.name and chosen.name != run.name:
        cause = f"the run of this path on {run.host} is {chosen.name}, not {run.name}"
        raise RequestRefused(f"{cause}; if it is yours, put that `name` back into {run.file}")
    kept = f"the outputs are kept on {run.host}"
    if chosen.file != run.file and options.verb != "apply":
        cause = f"run {chosen.name} was started as {chosen.file}"
        if options.verb in READS_FILE:
            raise RequestRefused(f"{cause}; repeat the command in that folder")
        return run, f"{cause}, so {kept}; `fetch` in that folder brings them home"
    try:
        return _project(run.file, None, chosen.default_provider, starts=False).run, ""
    except ControlError as error:
        return run, f"{error}\n{kept}; correct that, and `fetch` brings them home"


def _to_change(file: str, run: Controlled, options: Options) -> "Project | None":
    """Load the local shape `file`, so that the project can be uploaded before a subcommand such as
    `scale` changes the remote run.

    If the file is unusable, return None, and the subcommand goes ahead with the version last
    applied.  `apply` and `restart --reconciler` are about the file, so they raise RequestRefused.
    """
    try:
        return _project(file, run, run.default_provider, starts=False)
    except RequestRefused:
        if options.verb == "apply" or options.reconciler:
            raise
        return None


def _with_sessions(run: Controlled, options: Options, output: Output) -> int:
    """Carry out `exec`, `cp`, `port-forward` or `dashboard` for a run on a controller host, and
    return the exit code.

    The subcommand runs in this process, and its connections are tunnelled through that host.
    """
    from cluster_reconciler.actors.cli.exec.common import CONNECT_TO_RUN
    from cluster_reconciler.actors.ssh_controller.sessions import ControllerChannel, HostedDashboard

    verb = str(options.verb)
    if verb == "exec" and not options.run and options.names[1:] and options.names[0] in run.names:
        options.run = options.names.pop(0)
    with _link_to(run, output) as link:
        if verb == "dashboard":
            from cluster_reconciler.actors.cli.dashboard import serve_with

            return serve_with(partial(HostedDashboard, link), options, output)
        CONNECT_TO_RUN.set(partial(ControllerChannel, link, run.host))
        module = import_module(f"cluster_reconciler.actors.cli.exec.{_SESSIONS[verb]}")
        return int(getattr(module, verb.replace("-", "_"))(options, output))


def of_file(
    words: list[str], file: str, runs: list[Controlled], options: Options, output: Output
) -> int:
    """Run a subcommand that takes a shape file (`up`, `doctor`, `offers` or `gc`) on the controller
    host named in `file`.

    `words` is the original command line.  Return the exit code.
    """
    starts = options.verb == "up"
    verb = options.verb
    if starts:
        _refuse_options(options)
    earlier = next((run for run in runs if run.is_of(full_name(file)) and run.is_open), None)
    provider = options.provider or (earlier.default_provider if earlier else "")
    project = _project(file, earlier if starts else None, provider, starts=starts)
    given: dict[str, Any] = {}
    paths: dict[str, str | list[str]] = {"file": full_name(file)}
    if verb == "gc":
        paths = {"files": [full_name(file)]}
    elif verb == "offers" and options.names[:1] == [file]:
        given["names"] = [f"./{os.path.relpath(full_name(file))}", *options.names[1:]]
    return _start(project, requests.Verb(words, given, paths), options, output)


def _refuse_options(options: Options) -> None:
    if options.watch:
        raise RequestRefused("--watch is not possible with a controller; `apply` each edit")
    if options.service:
        raise RequestRefused("--service would keep the reconciler on this machine; use -d")
    if options.keep and options.once:
        raise RequestRefused("--keep with --once: expected one of the two")
    for flag, path in ("--trace", options.trace), ("--log", options.log_file):
        if path and not os.path.isabs(path):
            raise RequestRefused(f"{flag} names a file on the controller; give an absolute path")


def run(words: list[str], options: Options, output: Output) -> int:
    """Carry out `run -H HOST`, which starts the user's command as a job that the remote HOST
    manages.
    """
    from cluster_reconciler.actors.cli.run import declared
    from cluster_reconciler.actors.ssh_controller.project import project_of

    if not (options.hosts or options.provider):
        cause = "-H names where the reconciler runs, and no job runs there unasked"
        raise RequestRefused(f"{cause}; name the machines with --hosts or --provider")
    with declared(options, output) as (loading, _):
        assert loading.loaded is not None, "its faults were raised"
        shape = json.loads(Path(loading.file).read_bytes())
        new = Controlled(str(options.controller), directory=os.getcwd())
        project = project_of(loading.loaded, (), new)
    return _start(project, requests.Verb(words, command=shape), options, output)


def _start(project: "Project", verb: requests.Verb, options: Options, output: Output) -> int:
    """Upload the project to the controller host, run the subcommand `verb` there, and return its
    exit code.

    After `up` or `run`, also fetch the outputs, unless the subcommand was interrupted or the run
    continues in the background.
    """
    from cluster_reconciler.actors.ssh_controller import mirror
    from cluster_reconciler.actors.ssh_controller.outputs import awaits_fetch, look

    starts = options.verb in {"up", "run"}
    run = project.run
    with _link_to(run, output) as link, ExitStack() as start_lock:
        mirror.hold(link, project, output.inform_escaped)
        is_named = starts and getattr(options, "run", None)
        if run.file and not is_named and look(link, replace(run, names=(), outputs=())).is_up:
            _refuse_unless_own(run)
        if starts and mode_of(options).resumes:  # An input may be among these results.
            from cluster_reconciler.actors.ssh_controller.resuming import upload_results

            upload_results(link, run, output.inform_escaped)
        mirror.upload(link, project)
        if starts and not mode_of(options).resumes and awaits_fetch(link, run):
            _download_outputs(link, [run], options, output)
            raise RequestRefused(
                f"run {run.name} had ended on {run.host}, so nothing was started; `wait` shows its "
                f"results\nonce its outputs are home, a further `{options.verb}` runs all jobs "
                "again, or with --resume only those that have not succeeded"
            )
        _hand_over(link, run)
        with _recording():
            if starts:
                start_lock.enter_context(run.starting(link.host_id))
        code = _forward_following(
            link, verb, [run] if starts and not options.detach else [], output
        )
        start_lock.close()
        if not starts or code == INTERRUPTED or (options.detach and look(link, run).is_up):
            return code
        return _download_outputs(link, [run], options, output, code)


def _refuse_unless_own(run: Controlled) -> None:
    """Raise RequestRefused unless this machine has a record of starting the remote `run`.

    Two machines may have different projects at the same path.  The controller host stores uploads
    by path, so without this check one project could overwrite the other while it runs.
    """
    if not any(
        record.is_open and run.file in {record.file, *record.applied}
        for record in controlled_runs()
    ):
        raise RequestRefused(
            f"{run.host} has a run of {run.file} that was started from another machine or state "
            f"directory, see `ps -H {run.host}`; if it is yours, `up -d --run NAME` takes it over, "
            "and otherwise move this project to another path"
        )


def _project(file: str, earlier: Controlled | None, provider: str, *, starts: bool) -> "Project":
    """Load a shape file, and work out which files and secrets to send to its controller host.

    `earlier` holds the run's saved settings, if any.  With `starts`, raise RequestRefused if the
    run is already active locally.

    An invalid file raises RequestRefused too, because a typo in it could get secrets uploaded as
    ordinary code.
    """
    from cluster_reconciler.actors.control.client.selection import hint
    from cluster_reconciler.actors.control.run_dir.folder import run_folders
    from cluster_reconciler.actors.control.run_dir.stored import StoredSource
    from cluster_reconciler.actors.shapes.faults import format_faults
    from cluster_reconciler.actors.shapes.shape_file import load
    from cluster_reconciler.actors.ssh_controller.project import project_of

    loading = load(file, provider=provider)
    if loading.loaded is None:
        raise RequestRefused("\n".join(format_faults(loading.faults, sources=sys.stderr.isatty())))
    path = full_name(file)
    if os.path.abspath(file) != path:
        loading = load(path, provider=provider)
    loaded = loading.loaded
    assert loaded is not None, "it is the same file"
    if earlier and loaded.controller != earlier.host:
        cause = f"{file} does not name the controller {earlier.host}, and a run cannot move"
        raise RequestRefused(why_not_at(loaded.controller, earlier.file, "") or cause)
    for folder in run_folders() if starts else ():
        origin = folder.origin()
        if Path(path) in origin.files or (loaded.name and loaded.name == origin.name):
            name = StoredSource(folder).info().name
            raise RequestRefused(
                f"run {name} is up on this machine, and a run cannot move; end it "
                f"with {hint(folder, 'down', anywhere=True)}, or remove `controller` from {file}"
            )
    new = earlier or Controlled(loaded.controller, file=path, directory=os.getcwd())
    return project_of(loaded, loading.files, replace(new, python=loaded.controller_python))


@contextmanager
def _recording() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        cause = f"the run cannot be recorded on this machine: {error}"
        raise RequestRefused(f"{cause}; make room (`gc --disk`), or set XDG_STATE_HOME") from None


def _hand_over(link: ControllerLink, run: Controlled) -> None:
    """Send any secrets that the run needs to the remote host that manages the run."""
    if run.variables or run.secret_files or run.clouds:
        from cluster_reconciler.actors.ssh_controller.project import secrets_of

        requests.begin(link, secrets_of(run))


def _download_outputs(
    link: ControllerLink,
    runs: list[Controlled],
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
    from cluster_reconciler.actors.cli.log import logging_to
    from cluster_reconciler.actors.cli.running.command import print_fetched
    from cluster_reconciler.actors.ssh_controller.download import download_run

    is_asked = options.verb == "fetch"
    folders: list[str] = []
    errors = lacks.splitlines()
    inform = (lambda _: None) if options.quiet else output.inform_escaped
    for run in runs:
        with logging_to(output):
            brought, failures = download_run(link, run, inform, again=is_asked)
        folders += brought
        if failures:
            again = shlex.join(["fetch", "-r", run.name])
            errors += [*failures, f"the outputs are kept on {run.host}; `{again}` goes on"]
    if is_asked:
        return print_fetched(runs[0].name, folders, errors, options, output)
    output.inform_escaped(*errors)
    return code or (exit_codes.LEFT_OR_DIED if errors else exit_codes.DONE)


def ps(runs: list[Controlled], options: Options, output: Output) -> int:
    """List the local and remote runs started from this machine, or with `-H HOST` all runs that
    HOST manages.
    """
    from concurrent.futures import ThreadPoolExecutor

    from cluster_reconciler.actors.cli.controller.ps_listing import print_ps_listing
    from cluster_reconciler.actors.control.client.all_runs import list_runs

    notes: list[str] = []  # They are in the order in which the controllers answer.

    def rows_at(host: str) -> "list[RunInfo]":
        found = _ask_for_runs(host, runs, options, output)
        notes.extend(found.notes())
        return found.all_rows() if options.controller else found.own_rows()

    hosts = [options.controller] if options.controller else {r.host for r in runs if r.is_open}
    with ThreadPoolExecutor(8) as threads:
        remote = threads.map(rows_at, hosts)
        local = () if options.controller else list_runs(ended=options.all)
        rows = [*local, *chain.from_iterable(remote)]
    print_ps_listing(rows, notes, options, output)
    return exit_codes.DONE


def _ask_for_runs(
    host: str, runs: list[Controlled], options: Options, output: Output
) -> "ControllerRuns":
    """Ask the controller `host` for its runs.  A failure is raised only if `-H` names that host."""
    from cluster_reconciler.actors.cli.controller.ps_listing import ControllerRuns
    from cluster_reconciler.actors.control.api.reports import RunInfo

    records = [run for run in runs if run.host == host]
    open_records = [run for run in records if run.is_open]
    known = (open_records or records or [Controlled(host)])[0]
    try:
        with _link_to(known, output) as link:
            listed = requests.ask(link, requests.Runs(options.all), list[RunInfo])
    except ControlError as error:
        if options.controller:
            raise
        return ControllerRuns(host, open_records, error)
    return ControllerRuns(host, open_records, listed)


def forget(runs: list[Controlled], options: Options, output: Output) -> int:
    """Carry out `gc --forget HOST...`, and return the exit code.

    First delete the local record of each run whose controller is one of those hosts.  Then run the
    ordinary `gc` subcommand.
    """
    from cluster_reconciler.actors.cli.running.gc import gc
    from cluster_reconciler.executors.providers.common import abandoned

    for run in (run for run in runs if run.host in options.forget):
        run.path.unlink(missing_ok=True)
        if run.is_open:
            output.inform_escaped(
                f"run {run.name} on {run.host} is forgotten; if its reconciler still runs there, "
                "its machines go on, and another `up` does its work a second time"
            )
    controllers = {run.host for run in runs} - {*abandoned.nodes_by_host(abandoned.given_up())}
    options.forget = [host for host in options.forget if host not in controllers]
    return gc(options, output)
