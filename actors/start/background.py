"""Implements `up(...)`, which starts a run in the background from Python, as `up -d` does."""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import UnionType
from typing import Literal, TypeVar

from msgspec.structs import replace

from cluster_reconciler.actors.control import PROJECT_FILE
from cluster_reconciler.actors.control.api.reports import Quote, RunEvent, RunInfo, RunStatus
from cluster_reconciler.actors.control.api.stale_jobs import stale_lines
from cluster_reconciler.actors.control.api.wording import ARGUMENTS, arguments_with, start_flags
from cluster_reconciler.actors.control.client.connection import Connection
from cluster_reconciler.actors.control.client.run import Run
from cluster_reconciler.actors.control.client.selection import current_directory, hint
from cluster_reconciler.actors.control.client.waiting import once_timeout
from cluster_reconciler.actors.control.errors import (
    BudgetUsedUp,
    ControlError,
    NoAnswer,
    RequestRefused,
    RunFailed,
)
from cluster_reconciler.actors.control.run_dir.archive import ended_runs, id_of
from cluster_reconciler.actors.control.run_dir.controlled import why_not_at
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.control.run_dir.projects import full_name
from cluster_reconciler.actors.control.run_dir.recorded import RecordedSource
from cluster_reconciler.actors.control.run_dir.stored import RunFiles, as_folder
from cluster_reconciler.actors.resume.progress import history_of
from cluster_reconciler.actors.service.chosen_provider import load_for_run, remembered_provider
from cluster_reconciler.actors.service.command_file import python_file
from cluster_reconciler.actors.service.python_shape import PythonShape, Tables, content_of, keys_of
from cluster_reconciler.actors.shapes.faults import Caution, Fault, Notice, ShapeFileError
from cluster_reconciler.actors.shapes.shape_file import LoadedShape, Loading
from cluster_reconciler.actors.start.advice import end_it
from cluster_reconciler.actors.start.detached import DetachedStart, folder_for
from cluster_reconciler.actors.start.endings import mark_reported
from cluster_reconciler.actors.start.last_run import LastRun, StartRequest
from cluster_reconciler.actors.start.program_run import inform, mode_of, words_of
from cluster_reconciler.actors.start.table import StartStep, Way
from cluster_reconciler.executors.durations import checked_timeout
from cluster_reconciler.executors.log import logger
from cluster_reconciler.messages.start_mode import Mode

_Finding = TypeVar("_Finding", Fault, Caution)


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
        wait: wait until the nodes run and the jobs have begun.
        timeout: the limit of that wait, after which the run goes on.
        progress: a function that gets each event while this call or the `Run` waits.

    Raises:
        ShapeFileError: the shape has faults.
        ControlError: the start was refused, or the wait has failed.
    """
    _check_callbacks(accept_price, progress)
    refuse_wrong_types(bool, "True or False", keep=keep, apply=apply, restart=restart, wait=wait)
    refuse_wrong_types(str | None, "a name; tables belong in `providers`", provider=provider)
    words = words_of(rerun)
    mode = mode_of(resume, words)
    limit = checked_timeout(timeout)
    caller = _Caller(accept_price, progress or (lambda _: None))
    with _loaded(shape, name, providers, provider) as loaded:
        request = StartRequest(
            way=Way.FUNCTION,
            mode=mode,
            rerun=words,
            loaded=loaded,
            inform=inform,
            wording=arguments_with(mode, words),
            timeout=limit,
            needs_cluster=keep,
            applies=apply,
        )
        news = Run(folder_for(loaded)).news()
        files = _start(request, caller, restart=restart)
    run = Run(files, progress)
    if wait and not run.has_ended():
        try:
            has_applied = apply and caller.has_attached
            run.wait_after(news, limit, once_timeout(loaded.shape), until_healthy=has_applied)
        except RunFailed as failed:
            # Whether quick jobs fail before this call returns is chance, so `Run.wait` says that.
            if not (failed.status.finished and failed.status.ends_with_jobs):
                raise
    if caller.has_launched:
        _warn_of_leaving(as_folder(files))
    return run


def _warn_of_leaving(folder: RunFolder) -> None:
    """Say what leaving would cost, unless the only news is that local nodes need this computer."""
    with suppress(ControlError):
        leaving = Connection(folder, None).status().leaving
        if leaving and leaving.safe != "now" and leaving.lines[1:]:
            for line in leaving.lines:
                inform(line)


def refuse_wrong_types(kind: type | UnionType, expected: str, **arguments: object) -> None:
    """Raise TypeError for the first argument not of type `kind`, without showing its value."""
    for name, value in arguments.items():
        if not isinstance(value, kind):
            raise TypeError(f"{name}: found {type(value).__name__}, but expected {expected}")


class _Caller:
    """Implements `DetachedCaller` for a program, which has a log in place of a terminal."""

    def __init__(
        self, accept_price: bool | Callable[[Quote], bool], progress: Callable[[RunEvent], None]
    ) -> None:
        self._accept_price = accept_price
        self.progress = progress
        self.has_launched = False
        self.has_attached = False

    def note(self, text: str) -> None:
        inform(text)

    def agree(self, quote: Quote) -> None:
        warnings = filter(None, (*quote.warnings, quote.repeats))
        lines = [*quote.lines, *(f"warning: {text}" for text in warnings)]
        needs_consent = quote.machines or quote.repeats
        if needs_consent and not self._accepts(quote):
            lines.append("nothing was rented; to pay this price, pass accept_price=True")
            raise (BudgetUsedUp if quote.repeats else RequestRefused)("\n".join(lines))
        for line in lines:
            inform(line)

    def _accepts(self, quote: Quote) -> bool:
        accepts = self._accept_price
        answer = accepts(quote) if callable(accepts) else accepts
        if answer not in (True, False, None):  # The text "no" and a coroutine would count as true.
            raise RequestRefused(f"accept_price returned {answer!r}; expected True or False")
        return answer

    def launching(self) -> None:
        """Do nothing, since an interrupt of a program is an exception."""

    def launched(self) -> None:
        self.has_launched = True

    def found(self, last: LastRun, run: RunInfo) -> None:
        logger.info("run {} is up already; {} ends it", run.name, hint(last.folder, "down"))


@contextmanager
def _loaded(
    shape: str | os.PathLike[str] | PythonShape,
    name: str | None,
    providers: Tables | None,
    provider: str | None,
) -> Iterator[LoadedShape]:
    """Load the shape file, or generate one, which stays locked until the block ends."""
    if isinstance(shape, str | os.PathLike):
        if name is not None or providers is not None:
            raise ValueError("a shape file has its own name and providers; set them there")
        yield _valid(load_for_run(os.fsdecode(shape), provider, starts=True))
        return
    if (here := current_directory()) is None:
        raise RequestRefused("the current directory was removed; change to another one")
    keys = keys_of(shape, name, providers, provider)
    provider = provider or remembered_provider("", keys["name"])
    with python_file(keys["name"], here, content_of(keys, provider, here)) as file:
        loading = load_for_run(str(file), provider, starts=True)
        # The one line of the generated file may hold secrets.
        faults = (replace(_in_the_call(fault), source=None) for fault in loading.faults)
        cautions = map(_in_the_call, loading.cautions)
        yield _valid(replace(loading, faults=(*faults,), cautions=(*cautions,)))


def _in_the_call(finding: _Finding) -> _Finding:
    return replace(finding, file="shape", line=None, column=None)


def _valid(loading: Loading) -> LoadedShape:
    """Log the warnings about a shape file, and return its content if it may start here."""
    if loading.loaded is None:
        raise ShapeFileError(loading.faults, loading.cautions)
    if why := why_not_at("", full_name(loading.file), loading.loaded.name):
        raise RequestRefused(why)
    for caution in loading.cautions:
        logger.log("INFO" if isinstance(caution, Notice) else "WARNING", "{}", caution)
    return loading.loaded


def _start(request: StartRequest, caller: _Caller, *, restart: bool) -> RunFiles:
    """Start the run, and return its folder, or that of the ended run if nothing is left to do."""
    loaded = request.loaded
    mode = request.mode
    options = {
        "--keep": request.needs_cluster,
        f"--provider={loaded.default_provider}": bool(loaded.default_provider),
    }
    arguments = [
        *start_flags(mode, request.rerun),
        *filter(options.get, options),
        "--",
        loaded.file,
    ]
    attach = partial(_attach, caller=caller, restart=restart)
    outcome = DetachedStart(
        request, caller, arguments, more_actions={StartStep.ATTACH: attach}
    ).open()
    if isinstance(outcome, RunFolder):
        has_open_matrix = bool(loaded.shape.added_rows())  # A client judges its own rows.
        if mode is Mode.RESUME and not (caller.has_attached or has_open_matrix):
            _warn_of_stale(outcome)
        return outcome
    mark_reported(outcome.results)
    if not mode.resumes:  # The caller would take those results for the results of this shape.
        raise RequestRefused(
            "the last run has results that nobody has seen, so nothing was started; "
            "pass resume=True to keep them, or repeat the call to run all jobs anew"
        )
    return _folder_of_ended(loaded, outcome.results)


def _attach(last: LastRun, caller: _Caller, *, restart: bool) -> RunFolder | None:
    """Apply the shape to a run that is up, if asked to.  Return None if the run has just ended."""
    request = last.request
    folder = last.folder
    run = Run(folder)
    try:
        plan = run.plan(last.loaded.file, restart=restart)
        if request.applies:
            if plan.needs_restart:
                cause = f"this needs a new run: {plan.needs_restart[0]}"
                raise RequestRefused(f"{cause}; first {end_it(folder)}")
            if plan.quote:
                caller.agree(plan.quote)
            run.apply(plan, wait=False, keep=request.needs_cluster)
        elif plan.edited_code:
            inform(f"run {run.name} keeps the code it has; apply=True sends the edited code")
    except (NoAnswer, RequestRefused):
        if folder.pid() is not None and not folder.is_ending():
            raise
        return None
    caller.has_attached = True
    if plan.other_values:
        inform("; ".join(plan.other_values))
    if request.mode is Mode.STALE:
        inform(f"the run is still up, and {ARGUMENTS[Mode.STALE]} repeats jobs only after its end")
    return folder


def _warn_of_stale(folder: RunFolder) -> None:
    with suppress(NoAnswer):
        for line in stale_lines(Run(folder).status().nodes):
            inform(f"{line}; {ARGUMENTS[Mode.STALE]} repeats such jobs")


def _folder_of_ended(loaded: LoadedShape, status: RunStatus) -> RunFiles:
    """Return an ended run's folder in the archive, or else a view of its records."""
    archived = {past.path: past for past in ended_runs() if id_of(past) == status.run.id}
    if archived:
        return archived.get(Path(status.run.folder)) or next(iter(archived.values()))
    history = history_of(loaded)
    return RecordedSource(history.found, history.starts[-1])


def _check_callbacks(accept_price: object, progress: object) -> None:
    """Raise TypeError unless these arguments of `up` have the right types."""
    if not (isinstance(accept_price, bool) or callable(accept_price)):
        raise TypeError("accept_price: expected True, False or a function; a limit is a `budget`")
    if not (progress is None or callable(progress)):
        raise TypeError("progress: expected a function")
