"""Starts the supervisor of a run in a process of its own, and waits until the run has started.

The new process computes the price quote and receives the user's answer from this process, so
providers are created only once.
"""

from collections.abc import Callable, Sequence
from datetime import timedelta
from time import monotonic
from typing import Protocol

from cluster_reconciler.actors.control.api.reports import Quote, RunEvent, RunInfo, RunStatus
from cluster_reconciler.actors.control.api.wording import FLAGS
from cluster_reconciler.actors.control.client.connection import ANSWER_S
from cluster_reconciler.actors.control.client.launch import Launch
from cluster_reconciler.actors.control.client.run import Run
from cluster_reconciler.actors.control.errors import NoAnswer, RequestRefused
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.resume.carry_over import checked_history
from cluster_reconciler.actors.service import run_identity
from cluster_reconciler.actors.service.startup import once_timeout
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.start import idle_run
from cluster_reconciler.actors.start.all_done import results_if_done
from cluster_reconciler.actors.start.earlier_run import complete_ending, finish_down
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages.start_mode import Mode


class DetachedCaller(Protocol):
    """The callbacks through which a background start talks to the user."""

    inform: Callable[[str], None]
    progress: Callable[[RunEvent], None]

    def agree(self, quote: Quote) -> None:
        """Ask for consent to the quoted price.  Raise RequestRefused to decline."""

    def launched(self) -> None:
        """Report that a new reconciler has started for the run."""

    def found(self, folder: RunFolder, run: RunInfo) -> None:
        """Report that a reconciler is already managing this run, so no new one was launched."""


def settle_last_run(
    loaded: LoadedShape,
    ask: Callable[[Quote], None],
    inform: Callable[[str], None],
    *,
    mode: Mode,
    timeout: timedelta | None,
    needs_cluster: bool,
    takes_over: str | None = None,
    sets_unattended: bool = False,
    is_quiet: bool = False,
) -> tuple[RunStatus | None, bool]:
    """Deal with what is left of this shape file's previous run, before a new run starts.

    That run may have kept idle machines.  If they are reusable, the jobs are started on them, and
    otherwise they are removed.  `ask` is called to confirm a price.  `needs_cluster` says that an
    option such as `--keep` needs a new reconciler, even if no job is left to run.

    Return the previous run's final status if that takes the place of a new run, and whether the
    jobs were started on idle machines.
    """
    if idle := idle_run.idle_run(loaded, takes_over):
        note = (lambda _: None) if is_quiet else inform
        why = "the options need a new reconciler" if needs_cluster or sets_unattended else None
        why = why or idle_run.repeat(idle, loaded, note, ask, mode=mode)
        if not why:
            return None, True
        idle_run.end(idle, why, inform)
    ended = complete_ending(loaded, takes_over, inform, mode=mode, timeout=timeout)
    if not (ended or needs_cluster):
        ended = results_if_done(loaded, mode, inform)
    return ended, False


class DetachedStart:
    """Starts a run in the background, as `up -d` does.  Its methods raise ControlError."""

    def __init__(
        self,
        loaded: LoadedShape,
        caller: DetachedCaller,
        *,
        takes_over: str | None,
        mode: Mode,
        timeout: timedelta | None,
    ) -> None:
        """Prepare to start a run in the background.  If an earlier `down` of that run was
        interrupted, finish it first.

        The keyword arguments mean the same as the fields of `RunSettings` with those names.
        """
        self._loaded, self._caller, self._takes_over = loaded, caller, takes_over
        try:
            run_identity.refuse_other_run(loaded, run_identity.folder_of(loaded), takes_over)
            finish_down(run_identity.folder_of(loaded), caller.inform, timeout)
            self.folder = run_identity.folder_of(loaded)
        except ProviderError as error:
            raise RequestRefused(str(error)) from None
        for text in run_identity.earlier_names(loaded):
            caller.inform(printable(f"warning: {text}"))
        if mode.resumes and not self.folder.store.exists():
            # The reconciler's refusal would lose its exit code.
            checked_history(loaded, mode, FLAGS)

    def run(
        self, arguments: Sequence[str], timeout: timedelta | None, *, wait: bool = True
    ) -> RunStatus:
        """Launch a background reconciler unless the run has one, and wait for the run to start.

        `arguments` are the command-line arguments for its `up` command.  Without `wait`, return as
        soon as the reconciler is up.
        """
        was_up = self.folder.pid() is not None
        try:
            return self._start(arguments, timeout, wait=wait)
        except NoAnswer:
            if not was_up or self.folder.pid() is not None:
                raise
        self._caller.inform("that reconciler has just ended, so a new one starts")
        return self._start(arguments, timeout, wait=wait)

    def _start(
        self, arguments: Sequence[str], timeout: timedelta | None, *, wait: bool
    ) -> RunStatus:
        folder, news, began = self.folder, Run(self.folder).news(), monotonic()

        def ask(quote: Quote) -> None:
            nonlocal began
            self._caller.agree(quote)
            began = monotonic()

        if not folder.is_up() and launch_in(folder, arguments, ask):
            self._caller.launched()
        elif (info := Run(folder).status(details=False).run).pid is not None or info.next_pass:
            run_identity.refuse_other_run(self._loaded, folder, self._takes_over)
            self._caller.found(folder, info)
        limit = timeout and timeout - timedelta(seconds=monotonic() - began)
        run = Run(folder, self._caller.progress)
        if not wait:
            return run.status(details=False)
        return run.wait_after(news, limit, once_timeout(self._loaded.shape))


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
