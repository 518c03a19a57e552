"""What a start does with the results that an earlier run of its file has left."""

from collections.abc import Callable
from contextlib import suppress

from cluster_reconciler.actors.control.archive import ended_runs, id_of
from cluster_reconciler.actors.control.client import Run
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.folder import Record, RunFolder
from cluster_reconciler.actors.control.jobs import jobs_of
from cluster_reconciler.actors.control.projects import full_name
from cluster_reconciler.actors.control.reports import RunStatus
from cluster_reconciler.actors.control.selection import hint
from cluster_reconciler.actors.service import run_identity
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.executors.provider import ProviderError


def complete_ending(
    loaded: LoadedShape, named: str | None, say: Callable[[str], None], *, reruns: bool
) -> RunStatus | None:
    """If the reconciler was killed after the run's jobs had ended, end the run and return their
    results, for which the caller then calls `mark_told`.

    `reruns`: the failed jobs are to run again, so any ending is completed, and nothing is returned.
    `named`: see `refuse_other_run`.  Raises ControlError.
    """
    with suppress(ProviderError):  # Without a state directory no run is stored.
        folder = run_identity.folder_of(loaded)
        results, record = folder.results(), folder.record()
        if reruns and folder.pid() is not None and not folder.is_ending():
            run_identity.refuse_other_run(loaded, folder, named)
            again = hint(folder, "restart --failed")
            raise RequestRefused(f"the run is still up; {again} runs its failed jobs again")
        if record is None and not reruns and (last := _last_run(loaded, folder)):
            untold = last.results() if last.is_untold() else None
            return untold if untold and untold.finished and not folder.store.exists() else None
        if results is None or record is None or run_identity.is_foreign(loaded, record):
            return None
        if not reruns and not results.finished:
            return None
        run_identity.refuse_other_run(loaded, folder, named)
        say("the last run has not come to its end yet; that is completed first")
        results = Run(folder).complete_ending()
        return None if reruns else results
    return None


def last_results(loaded: LoadedShape, folder: RunFolder) -> RunStatus:
    """Those of the latest run of this file that has ended.  Raises RequestRefused."""
    results = last.results() if (last := _last_run(loaded, folder)) else None
    if results is None or not jobs_of(results):
        raise RequestRefused(
            f"--failed: no results of an earlier run of {loaded.file} are kept; "
            "without --failed all jobs run"
        )
    return results


def mark_told(results: RunStatus) -> None:
    """The user has seen these results, wherever their folder is by now."""
    for past in ended_runs():
        if id_of(past) == results.run.id:
            past.mark_told()


def _is_of(loaded: LoadedShape, record: Record) -> bool:
    """An archived record has no `files`."""
    is_named = bool(loaded.name) and loaded.name == record.name
    return is_named or full_name(loaded.file) in {record.file, record.first_file}


def _last_run(loaded: LoadedShape, folder: RunFolder) -> RunFolder | None:
    own = (
        past
        for past in ended_runs()
        if id_of(past) == folder.path.name
        and (record := past.record())
        and _is_of(loaded, record)
        and not run_identity.is_of_another_project(loaded.file, past)
    )
    return next(own, None)
