"""Starts the supervisor of a run in a process of its own, and waits until the run has started.

The new process computes the price quote and receives the user's answer from this process, so
providers are created only once.
"""

from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from time import monotonic
from typing import Protocol

from msgspec import Struct

from cluster_reconciler.actors.results.logs.segments import RotatedLogReader
from cluster_reconciler.actors.runs.control.api.reports import Quote, RunEvent, RunInfo, RunStatus
from cluster_reconciler.actors.runs.control.client.connection import ANSWER_TIMEOUT_S
from cluster_reconciler.actors.runs.control.client.launch import ReconcilerLaunch
from cluster_reconciler.actors.runs.control.client.run import Run
from cluster_reconciler.actors.runs.control.client.waiting import default_startup_timeout
from cluster_reconciler.actors.runs.control.errors import NoAnswer, RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.manager import run_identity
from cluster_reconciler.actors.runs.resume.refusals import read_resumable_history
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runs.start.endings import ENDINGS, end_idle_run
from cluster_reconciler.actors.runs.start.last_run import LastRun, StartRequest
from cluster_reconciler.actors.runs.start.loop import Actions, follow_start_rules
from cluster_reconciler.actors.runs.start.table import PreviousRunCondition, StartMethod, StartStep
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.provider import ProviderError
lazy from cluster_reconciler.actors.runs.start import idle_run


class BackgroundStartCallbacks(Protocol):
    """The callbacks through which a background start talks to the user."""

    progress: Callable[[RunEvent], None]

    def note(self, text: str) -> None:
        """Show an informational message, unless `--quiet` was given."""

    def confirm_price(self, quote: Quote) -> None:
        """Ask for consent to the quoted price.  Raise RequestRefused to decline."""

    def before_launch(self) -> None:
        """Give the caller a last chance to cancel, just before a reconciler is launched.

        Raise RequestRefused if the user no longer wants the run.
        """

    def report_launched(self) -> None:
        """Report that a new reconciler has started for the run."""

    def report_already_up(self, last: LastRun, run: RunInfo) -> None:
        """Report that a reconciler is already managing this run, so no new one was launched."""


class EarlierResults(Struct, frozen=True):
    """The previous run's results, which are returned when no new run is started.

    The caller must show them, and call `mark_results_seen`.
    """

    results: RunStatus


class DetachedStart:
    """Starts a run whose reconciler is a background process, as `up -d` does.

    The rules in `table.py` decide what happens to a previous run.  The methods raise ControlError.
    """

    def __init__(
        self,
        request: StartRequest,
        caller: BackgroundStartCallbacks,
        arguments: Sequence[str],
        *,
        has_own_options: bool = False,
        more_actions: Actions[RunFolder] = frozendict(),
    ) -> None:
        """Prepare the start.  `arguments` are those of a new reconciler's `up` command.

        `has_own_options` says that the reconciler of an idle run cannot follow them.
        `more_actions` takes the steps that only this way to start has.
        """
        self._request = request
        self._caller = caller
        self._arguments = arguments
        self._may_reuse = not (has_own_options or request.needs_cluster)
        self._began = monotonic()
        self._was_up = False
        self._news: RotatedLogReader[RunEvent] | None = None
        """The place in the run's events from which the user is to see them."""
        self.folder: RunFolder | None = None
        """The run's folder, once the last run has been dealt with."""
        self.may_have_launched = False
        """Whether a new reconciler may be starting the run, even if it holds no lock yet."""
        self._actions: Actions[RunFolder | RunStatus] = {
            **ENDINGS,
            **more_actions,
            StartStep.REUSE: self._reuse_idle_run,
            StartStep.LAUNCH: self._launch,
            StartStep.JOIN: self._join_live_run,
        }

    def launch_or_attach(self) -> RunFolder | EarlierResults:
        """Ensure that the run has a reconciler, and return the run's folder."""
        return self._retry_if_reconciler_ended(self._ensure_reconciler)

    def run(self, *, wait: bool) -> RunStatus | EarlierResults:
        """Ensure that the run has a reconciler, and return the run's status.

        With `wait`, first wait until the nodes have started.
        """
        return self._retry_if_reconciler_ended(partial(self._start_and_get_status, wait=wait))

    def _retry_if_reconciler_ended[T](self, start: Callable[[], T]) -> T:
        try:
            return start()
        except NoAnswer:
            if not (self._was_up and self.folder) or self.folder.pid() is not None:
                raise
        self._request.inform("the run's reconciler has just ended, so a new one starts")
        return start()

    def _ensure_reconciler(self) -> RunFolder | EarlierResults:
        """Launch a background reconciler or use the existing one, and return the run's folder.

        If no new run is started, return the previous run's results instead.
        """
        find_folder = partial(run_folder_for, self._request.loaded)
        outcome = follow_start_rules(self._request, find_folder, self._actions)
        return EarlierResults(outcome) if isinstance(outcome, RunStatus) else outcome

    def _start_and_get_status(self, *, wait: bool) -> RunStatus | EarlierResults:
        if isinstance(folder := self._ensure_reconciler(), EarlierResults):
            return folder
        run = Run(folder, self._caller.progress)
        if not wait:
            return run.status(details=False)
        assert self._news is not None, "each step that returns a folder must set `_news`"
        timeout = self._request.timeout
        limit = timeout and timeout - timedelta(seconds=monotonic() - self._began)
        return run.wait_after(
            self._news, limit, default_startup_timeout(self._request.loaded.shape)
        )

    def _confirm_price(self, quote: Quote) -> None:
        asked_at = monotonic()
        # Record that nothing has been launched yet.  The new reconciler starts no node until the
        # user has accepted the price.
        self.may_have_launched = False
        self._caller.confirm_price(quote)
        # The time that the user takes to answer does not count against the timeout.
        self._began += monotonic() - asked_at

    def _remember_folder_and_position(self, folder: RunFolder) -> None:
        """Remember the run's folder, and the position from which to show its new events."""
        if self.folder is None:
            for text in run_identity.renamed_run_warnings(self._request.loaded):
                self._request.inform(printable(f"warning: {text}"))
        self.folder = folder
        self._news = Run(folder).news()

    def _reuse_idle_run(self, last: LastRun) -> RunFolder | None:
        """Run the jobs on the machines that a finished run has kept, and return its folder.

        If that is impossible, end the finished run and return None.
        """
        why_not: str | None = "the options need a new reconciler"
        if self._may_reuse:
            why_not = idle_run.rerun_jobs(last, self._caller.note, self._confirm_price)
        if why_not:
            end_idle_run(last, why_not)
            return None
        self._remember_folder_and_position(last.folder)
        self._was_up = True
        return last.folder

    def _launch(self, last: LastRun) -> RunFolder | None:
        """Launch a background reconciler, and return the run's folder.

        Return None if another reconciler was started first.
        """
        request = self._request
        self._remember_folder_and_position(last.folder)
        if request.mode.resumes and PreviousRunCondition.STORED not in last:
            # Check in this process that the run can be resumed.  If the new reconciler refused to
            # resume, the refusal's exit code would not reach the user.
            history = read_resumable_history(request.loaded, request.mode, request.wording)
            # The reconciler warns too, but a Python program does not follow its events.
            if request.way is StartMethod.FUNCTION and not last.judgement:
                for warning in history.found.folder_warnings:
                    request.inform(warning)
        self._caller.before_launch()
        self.may_have_launched = True
        if not launch_reconciler(last.folder, self._arguments, self._confirm_price):
            return None
        self._caller.report_launched()
        return last.folder

    def _join_live_run(self, last: LastRun) -> RunFolder:
        """Attach to a run that is already up instead of starting one, and return its folder."""
        self._remember_folder_and_position(last.folder)
        self._was_up = True
        run = Run(last.folder).status(details=False).run
        if run.pid is not None or run.next_pass:
            self._caller.report_already_up(last, run)
        return last.folder


def run_folder_for(loaded: LoadedShape) -> RunFolder:
    """Return the folder that stores this shape's run.

    Raises RequestRefused if there is no usable state directory.
    """
    try:
        return run_identity.run_folder_of_file(loaded)
    except ProviderError as error:
        raise RequestRefused(str(error)) from None


def launch_reconciler(
    folder: RunFolder, arguments: Sequence[str], ask: Callable[[Quote], None]
) -> bool:
    """Launch a background reconciler process, with these command-line `arguments`, for the run in
    `folder`.

    `ask` is called if the user must accept a price.  Return True once it has started, or False if
    another reconciler got there first.  Raises RequestRefused for any other failure.
    """
    try:
        launch = ReconcilerLaunch(arguments)
    except OSError as failure:
        raise RequestRefused(f"the reconciler cannot be started: {failure}") from None
    error = launch.wait_for_start_error(ANSWER_TIMEOUT_S, ask)
    if error and folder.pid() in {None, launch.pid}:
        raise RequestRefused(error)
    return not error
