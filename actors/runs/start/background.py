"""Implements `up(...)`, which starts a run in the background from Python, as `up -d` does."""

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import UnionType
from typing import Literal

from msgspec.structs import replace

from cluster_reconciler.actors.runs.control import PROJECT_FILE
from cluster_reconciler.actors.runs.control.api.jobs import nodes_blocking_startup
from cluster_reconciler.actors.runs.control.api.reports import Quote, RunEvent, RunInfo, RunStatus
from cluster_reconciler.actors.runs.control.api.stale_jobs import stale_summary_lines
from cluster_reconciler.actors.runs.control.api.wording import (
    ARGUMENTS,
    python_args_by_resume_mode,
    up_flags_for_mode,
)
from cluster_reconciler.actors.runs.control.client.connection import POLL_S, Connection
from cluster_reconciler.actors.runs.control.client.run import Run
from cluster_reconciler.actors.runs.control.client.selection import current_directory, hint
from cluster_reconciler.actors.runs.control.client.waiting import default_startup_timeout
from cluster_reconciler.actors.runs.control.errors import (
    BudgetUsedUp,
    ControlError,
    NoAnswer,
    RequestRefused,
    RunFailed,
)
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_runs, run_id_from_folder
from cluster_reconciler.actors.runs.control.run_dir.controlled import controller_conflict_error
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.control.run_dir.projects import canonical_path
from cluster_reconciler.actors.runs.control.run_dir.recorded import RecordedSource
from cluster_reconciler.actors.runs.control.run_dir.stored import RunFiles, as_folder
from cluster_reconciler.actors.runs.manager.chosen_provider import (
    load_shape_with_provider,
    provider_option_of_active_run,
)
from cluster_reconciler.actors.runs.manager.command_file import shape_file_for_python
from cluster_reconciler.actors.runs.manager.python_shape import (
    PythonShape,
    Tables,
    shape_file_text,
    to_shape_file_data,
)
from cluster_reconciler.actors.runs.resume.progress import read_job_history
from cluster_reconciler.actors.runs.shape_files.faults import (
    Caution,
    Fault,
    Hazard,
    Notice,
    ShapeFileError,
)
from cluster_reconciler.actors.runs.shape_files.hazards import Allow, parse_allow
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape, Loading
from cluster_reconciler.actors.runs.start.advice import down_advice
from cluster_reconciler.actors.runs.start.detached import DetachedStart, run_folder_for
from cluster_reconciler.actors.runs.start.endings import mark_results_seen
from cluster_reconciler.actors.runs.start.last_run import LastRun, StartRequest
from cluster_reconciler.actors.runs.start.program_run import log_warning, parse_mode, parse_rerun
from cluster_reconciler.actors.runs.start.table import StartMethod, StartStep
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.support.durations import checked_timeout
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.messages.start_mode import Mode

LAUNCH_S = 5.0
"""The longest wait for the report that a command which is being launched runs."""


def up(  # noqa: PLR0913 - one keyword for each option of the subcommand
    shape: str | os.PathLike[str] | PythonShape = PROJECT_FILE,
    *,
    name: str | None = None,
    providers: Tables | None = None,
    provider: str | None = None,
    resume: bool | Literal["stale"] = False,
    rerun: str | Sequence[str] = (),
    keep: bool = False,
    apply: bool = False,
    restart: bool = True,
    accept_price: bool | Callable[[Quote], bool] = False,
    wait: bool = True,
    timeout: timedelta | float | None = None,
    progress: Callable[[RunEvent], None] | None = None,
    allow: Allow = (),
) -> Run:
    """Start a run that outlives this program, or find it if it is up already, and return it.

    Args:
        shape: a shape file, a mapping with the keys of one, a `ClusterShape`, or `Group`s.
        name: the run's name, which a shape from Python needs.
        providers: tables as under `[providers]`.  Missing ones come from the project's shape file.
        provider: the provider of the groups that name none.
        resume: keep earlier successes ("stale": only current ones).  An ended run may be returned.
        rerun: resume, but run these jobs, groups or settings again, and the steps after them.
        keep: stay up after the jobs have ended.
        apply: change a run that is up to this shape and code.  Otherwise another shape is refused.
        restart: with False, `apply` lets jobs finish as they began.
        accept_price: True, or a function that judges the quote.  Nothing is rented without it.
        wait: wait until the services run and each group has begun a job, or that job's `setup`.
        timeout: the limit of that wait, after which the run goes on.
        progress: a function that gets each event while this call or the `Run` waits.
        allow: the names of the hazards that do not refuse a shape from Python.

    Raises:
        ShapeFileError: the shape has faults, or hazards that refuse a new run.
        ControlError: the start was refused, or the wait has failed.
    """
    _check_callback_types(accept_price, progress)
    refuse_wrong_types(bool, "True or False", keep=keep, apply=apply, restart=restart, wait=wait)
    refuse_wrong_types(str | None, "a name; tables belong in `providers`", provider=provider)
    words = parse_rerun(rerun)
    mode = parse_mode(resume, words)
    limit = checked_timeout(timeout)
    caller = _PythonStartCallbacks(accept_price, progress or (lambda _: None))
    with _open_shape_file(shape, name, providers, provider, parse_allow(allow)) as loaded:
        request = StartRequest(
            way=StartMethod.FUNCTION,
            mode=mode,
            rerun=words,
            loaded=loaded,
            inform=log_warning,
            wording=python_args_by_resume_mode(mode, words),
            timeout=limit,
            needs_cluster=keep,
            applies=apply,
        )
        news = Run(run_folder_for(loaded)).news()
        files = _start_background_run(request, caller, restart=restart)
    run = Run(files, progress)
    if wait and not run.has_ended():
        try:
            has_applied = apply and caller.has_attached
            status = run.wait_after(
                news, limit, default_startup_timeout(loaded.shape), until_healthy=has_applied
            )
            _wait_for_launched_jobs(as_folder(files), status)
        except RunFailed as failed:
            # Leave failed jobs for `Run.wait` to report.  The caller then gets the error in the
            # same place, whether the jobs fail during startup or later.
            if not (failed.status.finished and failed.status.ends_with_jobs):
                raise
    if caller.has_launched:
        _warn_of_disconnect_risks(as_folder(files))
    return run


def _wait_for_launched_jobs(folder: RunFolder, status: RunStatus) -> None:
    """Wait briefly for the jobs that count as begun, but are still shown as starting."""
    deadline = time.monotonic() + LAUNCH_S
    with suppress(ControlError):
        while status.started and nodes_blocking_startup(status.nodes):
            if status.run.ended_at or time.monotonic() > deadline:
                return
            time.sleep(POLL_S)
            status = Connection(folder, None).status()


def _warn_of_disconnect_risks(folder: RunFolder) -> None:
    """Log a warning if turning off this computer would harm the run.

    There is no warning if the only consequence is that nodes on this computer stop.
    """
    with suppress(ControlError):
        leaving = Connection(folder, None).status().leaving
        if leaving and leaving.safe != "now" and leaving.lines[1:]:
            for line in leaving.lines:
                log_warning(line)


def refuse_wrong_types(kind: type | UnionType, expected: str, **arguments: object) -> None:
    """Raise TypeError for the first argument not of type `kind`, without showing its value."""
    for name, value in arguments.items():
        if not isinstance(value, kind):
            raise TypeError(f"{name}: found {type(value).__name__}, but expected {expected}")


class _PythonStartCallbacks:
    """The callbacks of the Python function `up()`: they log messages and check `accept_price`.

    This class implements `BackgroundStartCallbacks`.
    """

    def __init__(
        self, accept_price: bool | Callable[[Quote], bool], progress: Callable[[RunEvent], None]
    ) -> None:
        self._accept_price = accept_price
        self.progress = progress
        self.has_launched = False
        self.has_attached = False

    def note(self, text: str) -> None:
        """Log a message for the user as a warning, because the Python API does not print."""
        log_warning(text)

    def confirm_price(self, quote: Quote) -> None:
        warnings = filter(None, (*quote.warnings, quote.repeats))
        lines = [*quote.lines, *(f"warning: {text}" for text in warnings)]
        needs_consent = quote.machines or quote.repeats
        if needs_consent and not self._is_price_accepted(quote):
            lines.append("nothing was rented; to pay this price, pass accept_price=True")
            raise (BudgetUsedUp if quote.repeats else RequestRefused)("\n".join(lines))
        for line in lines:
            log_warning(line)

    def _is_price_accepted(self, quote: Quote) -> bool:
        accepts = self._accept_price
        answer = accepts(quote) if callable(accepts) else accepts
        # Reject other values, because a truthy one, such as the string "no", would accept the
        # price.
        if answer not in (True, False, None):
            raise RequestRefused(f"accept_price returned {answer!r}; expected True or False")
        return answer

    def before_launch(self) -> None:
        """Do nothing.  In a Python program, Ctrl-C already aborts the launch with an exception."""

    def report_launched(self) -> None:
        self.has_launched = True

    def report_already_up(self, last: LastRun, run: RunInfo) -> None:
        logger.info("run {} is up already; {} ends it", run.name, hint(last.folder, "down"))


@contextmanager
def _open_shape_file(
    shape: str | os.PathLike[str] | PythonShape,
    name: str | None,
    providers: Tables | None,
    provider: str | None,
    allow: frozenset[HazardName],
) -> Iterator[LoadedShape]:
    """Load the shape file, or generate one, which stays locked until the block ends."""
    if isinstance(shape, str | os.PathLike):
        if name is not None or providers is not None or allow:
            raise ValueError(
                "`name`, `providers` and `allow` cannot be passed with a shape file; set them in "
                "the file"
            )
        yield _require_startable_shape(
            load_shape_with_provider(os.fsdecode(shape), provider, starts=True)
        )
        return
    if (here := current_directory()) is None:
        raise RequestRefused("the current directory was removed; change to another one")
    keys = to_shape_file_data(shape, name, providers, provider)
    if allow:
        keys["allow"] = sorted(allow)
    provider = provider or provider_option_of_active_run("", keys["name"])
    with shape_file_for_python(keys["name"], here, shape_file_text(keys, provider, here)) as file:
        loading = load_shape_with_provider(str(file), provider, starts=True)
        # Remove the source excerpt from each error.  The generated file is one long line, which may
        # contain secrets.
        faults = (replace(_without_location(fault), source=None) for fault in loading.faults)
        cautions = map(_without_location, loading.cautions)
        yield _require_startable_shape(replace(loading, faults=(*faults,), cautions=(*cautions,)))


def _without_location[Finding: (Fault, Caution)](finding: Finding) -> Finding:
    """Return an error or warning about a shape without its file name, line and column."""
    return replace(finding, file="shape", line=None, column=None)


def _require_startable_shape(loading: Loading) -> LoadedShape:
    """Log the warnings about a shape file, and return its content if it may start here."""
    if loading.loaded is None:
        raise ShapeFileError(loading.faults, loading.cautions)
    if why := controller_conflict_error("", canonical_path(loading.file), loading.loaded.name):
        raise RequestRefused(why)
    for caution in (each for each in loading.cautions if not isinstance(each, Hazard)):
        logger.log("INFO" if isinstance(caution, Notice) else "WARNING", "{}", caution)
    return loading.loaded


def _start_background_run(
    request: StartRequest, caller: _PythonStartCallbacks, *, restart: bool
) -> RunFiles:
    """Start or attach to a background run, and return its files.

    If all jobs are already done, return the files of the ended run instead.
    """
    loaded = request.loaded
    mode = request.mode
    options = {
        "--keep": request.needs_cluster,
        f"--provider={loaded.default_provider}": bool(loaded.default_provider),
    }
    arguments = [
        *up_flags_for_mode(mode, request.rerun),
        *filter(options.get, options),
        "--",
        loaded.file,
    ]
    attach = partial(_attach_to_active_run, caller=caller, restart=restart)
    outcome = DetachedStart(
        request, caller, arguments, more_actions={StartStep.ATTACH: attach}
    ).launch_or_attach()
    if isinstance(outcome, RunFolder):
        # An open matrix needs no warning about stale results here, because each row is checked when
        # the user's program adds it.
        has_open_matrix = bool(loaded.shape.added_rows())
        if mode is Mode.RESUME and not (caller.has_attached or has_open_matrix):
            _warn_of_stale_results(outcome)
        return outcome
    mark_results_seen(outcome.results)
    # No new run was started, so `outcome` holds the previous run's results.  A caller that did not
    # ask to resume would mistake those for new results, so raise an error.
    if not mode.resumes:
        raise RequestRefused(
            "run not started: the previous run finished, but its results were never shown; pass "
            "resume=True to keep them, or repeat the call to rerun all jobs"
        )
    return _files_of_ended_run(loaded, outcome.results)


def _attach_to_active_run(
    last: LastRun, caller: _PythonStartCallbacks, *, restart: bool
) -> RunFolder | None:
    """Attach to an active run, apply the shape if `apply=True`, and return the run's folder.

    Return None if the run has ended in the meantime.
    """
    request = last.request
    folder = last.folder
    run = Run(folder)
    if last.loaded.hazards and not request.applies:
        # The reconciler would refuse to plan a change, but the caller only attaches.
        caller.has_attached = True
        return folder
    try:
        plan = run.plan(last.loaded.file, restart=restart)
        if request.applies:
            if plan.needs_restart:
                cause = f"this change needs a new run: {plan.needs_restart[0]}"
                raise RequestRefused(f"{cause}; first {down_advice(folder)}")
            if plan.quote:
                caller.confirm_price(plan.quote)
            run.apply(plan, wait=False, keep=request.needs_cluster)
        elif plan.edited_code:
            log_warning(f"run {run.name} keeps the code it has; apply=True sends the edited code")
    except NoAnswer, RequestRefused:
        if folder.pid() is not None and not folder.is_ending():
            raise
        return None
    caller.has_attached = True
    if plan.new_versions and not request.applies:
        kept = f"run {run.name} keeps the inputs and variables of {', '.join(plan.new_versions)}"
        log_warning(f"{kept}; apply=True sends the present ones")
    for text in () if plan.new_versions else plan.outdated_inputs:
        log_warning(text)
    if plan.other_values:
        log_warning("; ".join(plan.other_values))
    if request.mode is Mode.STALE:
        log_warning(
            f"the run is still up, and {ARGUMENTS[Mode.STALE]} repeats jobs only after its end"
        )
    return folder


def _warn_of_stale_results(folder: RunFolder) -> None:
    with suppress(NoAnswer):
        for line in stale_summary_lines(Run(folder).status().nodes, hint=""):
            log_warning(f"{line}; {ARGUMENTS[Mode.STALE]} repeats such jobs")


def _files_of_ended_run(loaded: LoadedShape, status: RunStatus) -> RunFiles:
    """Return an ended run's folder in the archive, or else a view of its records."""
    archived = {
        past.path: past for past in ended_runs() if run_id_from_folder(past) == status.run.id
    }
    if archived:
        return archived.get(Path(status.run.folder)) or next(iter(archived.values()))
    history = read_job_history(loaded)
    return RecordedSource(history.found, history.starts[-1])


def _check_callback_types(accept_price: object, progress: object) -> None:
    """Raise TypeError unless these arguments of `up` have the right types."""
    if not (isinstance(accept_price, bool) or callable(accept_price)):
        raise TypeError(
            "accept_price: expected True, False or a function; to limit the cost, set a `budget`"
        )
    if not (progress is None or callable(progress)):
        raise TypeError("progress: expected a function")
