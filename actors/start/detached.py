"""Starts the supervisor of a run in a process of its own, and waits until the run has started.

The new process computes the price quote and receives the user's answer from this process, so
providers are created only once.
"""

from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from time import monotonic
from types import MappingProxyType
from typing import Protocol, TypeVar

from msgspec import Struct

from cluster_reconciler.actors.control.api.reports import Quote, RunEvent, RunInfo, RunStatus
from cluster_reconciler.actors.control.client.connection import ANSWER_S
from cluster_reconciler.actors.control.client.launch import Launch
from cluster_reconciler.actors.control.client.run import Run
from cluster_reconciler.actors.control.client.waiting import once_timeout
from cluster_reconciler.actors.control.errors import NoAnswer, RequestRefused
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.logs.segments import Cursor
from cluster_reconciler.actors.resume.refusals import checked_history
from cluster_reconciler.actors.service import run_identity
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.start.endings import ENDINGS, end_idle
from cluster_reconciler.actors.start.last_run import LastRun, StartRequest
from cluster_reconciler.actors.start.loop import Actions, follow_table
from cluster_reconciler.actors.start.table import Fact, StartStep
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.provider import ProviderError

T = TypeVar("T")


class DetachedCaller(Protocol):
    """The callbacks through which a background start talks to the user."""

    progress: Callable[[RunEvent], None]

    def note(self, text: str) -> None:
        """Show a text that `--quiet` leaves out."""

    def agree(self, quote: Quote) -> None:
        """Ask for consent to the quoted price.  Raise RequestRefused to decline."""

    def launching(self) -> None:
        """Raise RequestRefused if the user no longer wants the run."""

    def launched(self) -> None:
        """Report that a new reconciler has started for the run."""

    def found(self, last: LastRun, run: RunInfo) -> None:
        """Report that a reconciler is already managing this run, so no new one was launched."""


class Shown(Struct, frozen=True):
    """The results of the last run, which take the place of a new run.

    The caller must show them, and call `mark_reported`.
    """

    results: RunStatus


class DetachedStart:
    """Takes the steps of the table for a start that leaves the run to a background reconciler.

    Its methods raise ControlError.
    """

    def __init__(
        self,
        request: StartRequest,
        caller: DetachedCaller,
        arguments: Sequence[str],
        *,
        has_own_options: bool = False,
        more_actions: Actions[RunFolder] = MappingProxyType({}),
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
        self._news: Cursor[RunEvent] | None = None
        """The place in the run's events from which the user is to see them."""
        self.folder: RunFolder | None = None
        """The run's folder, once the last run has been dealt with."""
        self.may_have_launched = False
        """Whether a new reconciler may be starting the run, even if it holds no lock yet."""
        self._actions: Actions[RunFolder | RunStatus] = {
            **ENDINGS,
            **more_actions,
            StartStep.REUSE: self._reuse,
            StartStep.LAUNCH: self._launch,
            StartStep.JOIN: self._join,
        }

    def open(self) -> RunFolder | Shown:
        """See to it that the run has a reconciler, and return its folder."""
        return self._with_second_try(self._open)

    def run(self, *, wait: bool) -> RunStatus | Shown:
        """Do as `open`, but return the run's status, with `wait` only when the run has started."""
        return self._with_second_try(partial(self._run, wait=wait))

    def _with_second_try(self, start: Callable[[], T]) -> T:
        try:
            return start()
        except NoAnswer:
            if not (self._was_up and self.folder) or self.folder.pid() is not None:
                raise
        self._request.inform("that reconciler has just ended, so a new one starts")
        return start()

    def _open(self) -> RunFolder | Shown:
        find_folder = partial(folder_for, self._request.loaded)
        outcome = follow_table(self._request, find_folder, self._actions)
        return Shown(outcome) if isinstance(outcome, RunStatus) else outcome

    def _run(self, *, wait: bool) -> RunStatus | Shown:
        if isinstance(folder := self._open(), Shown):
            return folder
        run = Run(folder, self._caller.progress)
        if not wait:
            return run.status(details=False)
        assert self._news is not None, "each step that returns a folder has set it"
        timeout = self._request.timeout
        limit = timeout and timeout - timedelta(seconds=monotonic() - self._began)
        return run.wait_after(self._news, limit, once_timeout(self._request.loaded.shape))

    def _agree(self, quote: Quote) -> None:
        asked_at = monotonic()
        self.may_have_launched = False  # Without an answer, it starts nothing.
        self._caller.agree(quote)
        self._began += monotonic() - asked_at  # The user's time does not count.

    def _follow(self, folder: RunFolder) -> None:
        """Note the run's folder, and the end of its events."""
        if self.folder is None:
            for text in run_identity.earlier_names(self._request.loaded):
                self._request.inform(printable(f"warning: {text}"))
        self.folder = folder
        self._news = Run(folder).news()

    def _reuse(self, last: LastRun) -> RunFolder | None:
        why_not: str | None = "the options need a new reconciler"
        if self._may_reuse:
            from cluster_reconciler.actors.start import idle_run  # noqa: PLC0415  # slow

            why_not = idle_run.repeat(last, self._caller.note, self._agree)
        if why_not:
            end_idle(last, why_not)
            return None
        self._follow(last.folder)
        self._was_up = True
        return last.folder

    def _launch(self, last: LastRun) -> RunFolder | None:
        request = self._request
        self._follow(last.folder)
        if request.mode.resumes and Fact.STORED not in last:
            # The reconciler's refusal would lose its exit code.
            checked_history(request.loaded, request.mode, request.wording)
        self._caller.launching()
        self.may_have_launched = True
        if not launch_in(last.folder, self._arguments, self._agree):
            return None
        self._caller.launched()
        return last.folder

    def _join(self, last: LastRun) -> RunFolder:
        self._follow(last.folder)
        self._was_up = True
        run = Run(last.folder).status(details=False).run
        if run.pid is not None or run.next_pass:
            self._caller.found(last, run)
        return last.folder


def folder_for(loaded: LoadedShape) -> RunFolder:
    """Return the folder of the file's run.  Raises RequestRefused without a state directory."""
    try:
        return run_identity.folder_of(loaded)
    except ProviderError as error:
        raise RequestRefused(str(error)) from None


def launch_in(folder: RunFolder, arguments: Sequence[str], ask: Callable[[Quote], None]) -> bool:
    """Launch a background reconciler process, with these command-line `arguments`, for the run in
    `folder`.

    `ask` is called if the user must accept a price.  Return True once it has started, or False if
    another reconciler got there first.  Raises RequestRefused for any other failure.
    """
    try:
        launch = Launch(arguments)
    except OSError as failure:
        raise RequestRefused(f"the reconciler cannot be started: {failure}") from None
    error = launch.error(ANSWER_S, ask)
    if error and folder.pid() in {None, launch.pid}:
        raise RequestRefused(error)
    return not error
