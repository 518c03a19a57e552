"""The events about a node's setup, command, result and outputs."""

from collections.abc import Iterator
from datetime import datetime, timedelta

from msgspec.structs import replace

from cluster_reconciler.actors.reports.event_kinds import EventKind, News
from cluster_reconciler.actors.reports.provider_changes import why_given_up
from cluster_reconciler.actors.reports.reasons import cause_of, failure_news
from cluster_reconciler.actors.system.text import counted, listed, size_text
from cluster_reconciler.decider import JobResult, Life, ManagedNode
from cluster_reconciler.decider.checkpoints import falls_back, has_rejected, may_fall_back
from cluster_reconciler.decider.life import RUNNING, Ending
from cluster_reconciler.decider.lives.results import result_of
from cluster_reconciler.decider.state import copies_folder, is_live, is_unread, lifecycle_of
from cluster_reconciler.decider.tries import is_exhausted
from cluster_reconciler.executors.durations import format_duration
from cluster_reconciler.messages import EndCause, Fetched, Fetching, NotFetched, Step
from cluster_reconciler.messages.matrix import row_text
from cluster_reconciler.messages.pools import Place
from cluster_reconciler.messages.provider_lists import FailoverStatus
from cluster_reconciler.messages.uncoded import is_wall_time, repeats_cause


def begins_again(old: ManagedNode, new: ManagedNode) -> bool:
    """Return whether this change restarts the node's command on the same machine."""
    was, now = old.life, new.life
    if was is None or now is None or not was.has_run:
        return False
    return now.phase is RUNNING and not was.runs


def leaves_unused(node: ManagedNode) -> bool:
    """Return whether this attempt is being withdrawn before anything has run or failed on it."""
    life = node.life
    if life is None or not life.leaves:
        return False
    return not (life.has_run or life.may_run or life.end or node.record.failed_at)


def removal_text(node: ManagedNode) -> str:
    """Return the event text for a removed node: "stopped", or how its job had ended."""
    life = node.life
    if life is None or not (life.result or life.has_succeeded):
        return "stopped"
    if result_of(life).outcome is JobResult.FAILED:
        return "had failed, and is no longer part of the run"
    # A gang member's result also depends on the other members.
    is_open = life.result is None and lifecycle_of(node).together
    return (
        f"had {'exited with code 0' if is_open else 'succeeded'}, and is no longer part of the run"
    )


def life_events(
    node: ManagedNode, was: Life, now: Life, at: datetime, restarts: int
) -> Iterator[News]:
    """Yield events for the progress of a node's work, such as "running its setup", "succeeded", or
    the fetching of its outputs.

    `was` and `now` are the node's progress before and after a change at the time `at`.  `restarts`
    is its number of restarts so far.
    """
    if now.runs and not was.runs:
        if now.is_setup:
            yield News(EventKind.PROGRESS, "running its setup", Step.SETUP_BEGINS)
        elif was.has_run:
            yield News(EventKind.RESTARTED, f"restarting (restart {restarts})")
    if now.end is not None and now.end != was.end and not _is_reported(was.end, now.end):
        yield from _end(node, now, at, restarts)
    elif now.end and was.may_run and not now.may_run and is_unread(replace(node, life=was)):
        # The machine had no record of another end, so report the presumed failure now.
        yield failure_news(now.end.reason, None, at, restarts)
    result = _announced_result(node, now)
    if result and result is not _announced_result(node, was):
        if result is JobResult.SUCCEEDED:
            duration = _after(now.end.ran if now.end else None)
            yield News(EventKind.SUCCEEDED, f"succeeded{duration}{_row_of(node)}")
        else:
            yield News(EventKind.GIVEN_UP, given_up_text(node, now))
    if now.saved_at and now.saved_to != was.saved_to and type(now.fetch) is not Fetched:
        yield News(EventKind.PROGRESS, f"copied its checkpoints to {now.saved_to}", Step.SAVED)
    if now.place and now.place != was.place:
        yield _turn_news(now.place)
    if now.fetch != was.fetch:
        yield from _fetch(node, was, now)
    yield from _checkpoint_news(node, was, now)


def given_up_text(node: ManagedNode, life: Life, failover: FailoverStatus | None = None) -> str:
    """Return the event text for a job that has failed, and has no try left."""
    cause = cause_of(str(result_of(life).cause))
    return f"failed{_row_of(node)}, and {why_given_up(failover)}: {cause}"


def _row_of(node: ManagedNode) -> str:
    values = node.record.desired.values
    return f" ({row_text(values)})" if values else ""


def _announced_result(node: ManagedNode, life: Life) -> JobResult | None:
    """Return the job's result for its event.  With `require_outputs`, only the fetch settles it."""
    if life.result is not JobResult.SUCCEEDED:
        return life.result
    if life.lacks:
        return JobResult.FAILED
    is_open = life.fetch is None or type(life.fetch) is Fetching
    if is_open and lifecycle_of(node).require_outputs:
        return None
    return life.result


def _checkpoint_news(node: ManagedNode, was: Life, now: Life) -> Iterator[News]:
    if text := _checkpoint_warning(node, was, now):
        yield News(EventKind.WARNING, text)
    if _may_be_stuck(node, now) and not _may_be_stuck(node, was):
        yield News(EventKind.WARNING, _way_to_start_afresh(node, now))


def _may_be_stuck(node: ManagedNode, life: Life) -> bool:
    """Return whether a job has finally failed on checkpoints that a resume would give it again."""
    if life.result is not JobResult.FAILED or type(life.fetch) is not Fetched or life.is_setup:
        return False
    missing = life.fetch.missing if life.goes_on_from == life.fetched_to else ()
    has_some = {*lifecycle_of(node).checkpoints} - {*missing}
    began_with_them = life.resumes or life.shared or life.suspect or _has_workdir(node)
    has_older = any(copy.folder == life.saved_to for copy in life.copies[:-1])
    has_other = has_older or (life.suspect == "machine" and life.saved_to)
    is_at_risk = has_some and began_with_them and life.goes_on_from and not life.has_progress
    return bool(is_at_risk and not (has_other and may_fall_back(node)))


def _has_workdir(node: ManagedNode) -> bool:
    return bool(node.record.desired.shape.options.get("workdir"))


def _way_to_start_afresh(node: ManagedNode, life: Life) -> str:
    """Tell the user which files to move, so that a failed job resumes without its checkpoints."""
    home = copies_folder(node)
    folders = (life.fetched_to, life.goes_on_from, *(copy.folder for copy in life.copies))
    places = [*dict.fromkeys(home if f.startswith(f"{home}/") else f for f in folders if f)]
    if _has_workdir(node):
        places.insert(0, "the checkpoints in its workdir")
    gang = " (likewise for the rest of its gang)" if lifecycle_of(node).together else ""
    return (
        "it has failed without a new save; if its checkpoints are half written and do not load, "
        f"move away {' and '.join(places)}{gang}, then resume to start it from scratch"
    )


def _checkpoint_warning(node: ManagedNode, was: Life, now: Life) -> str:
    """Return a warning if a job's change from `was` to `now` shows that its newest checkpoints may
    be half written, or are being skipped.  Otherwise return "".
    """
    if now.has_run and not was.has_run and any(c.folder == now.resumes for c in now.copies[:-1]):
        newest = now.copies[-1].folder
        return f"continues from the older checkpoints in {now.resumes}; the newest are in {newest}"
    rejected = "it has failed without a new save since an unclean end"
    if now.saved_to and has_rejected(now) and not has_rejected(was) and not may_fall_back(node):
        return f"{rejected}; if it cannot load its checkpoints, restore {now.saved_to} by hand"
    is_fetched = now.fetched_to and not was.fetched_to and not now.has_succeeded
    if not (is_fetched and (now.saved_to or now.is_torn)):
        return ""
    then = f"go on from {now.saved_to}" if now.saved_to else "start from scratch"
    if falls_back(node, was) and not now.suspect:
        return f"it has failed with older checkpoints too, so it would {then}"
    text = f"its last checkpoints may be incomplete, so it would {then}"
    text += f"; they stay in {now.fetched_to} until the next fetch moves them to earlier/"
    return f"{rejected}: {text}" if falls_back(node, was) else text


def _turn_news(slot: Place) -> News:
    if not slot.spoiled:
        return News(EventKind.STAGE, f"it has its turn on {slot.node}")
    text = f"the machine of {slot.node} takes no further task: {slot.spoiled}"
    return News(EventKind.PROGRESS, text)


def _is_reported(was: Ending | None, now: Ending) -> bool:
    """Return whether the user has already been told why the node's command ended.

    The same cause may arrive twice: first as `was`, and again as `now` when the machine turns out
    to be unusable.
    """
    return bool(was and now.is_last and repeats_cause(was.reason, now.reason))


def _end(node: ManagedNode, life: Life, at: datetime, restarts: int) -> Iterator[News]:
    end = life.end
    assert end is not None, "it has just ended"
    if end.result is JobResult.SUCCEEDED:
        if life.is_setup:
            yield News(EventKind.PROGRESS, f"its setup is done{_after(end.ran)}", Step.SETUP_DONE)
        elif life.result is None and lifecycle_of(node).together:
            yield News(EventKind.STAGE, "its command has exited with code 0", Step.DONE_BEFORE_GANG)
    elif is_wall_time(end.reason) and not end.is_last:
        yield _stopping("its machine's wall time is near")
    elif life.next_at is not None or end.exit_code is not None or end.is_last:
        goes_on = is_live(node) and not is_exhausted(node, life)
        goes_on = goes_on and (life.next_at or at) >= at  # A stop may outlast the backoff.
        yield failure_news(end.reason, life.next_at if goes_on else None, at, restarts)
    elif end.cause is EndCause.STOPPED and is_live(node):
        yield _stopping(end.reason)


def _stopping(reason: str) -> News:
    if reason:
        return News(EventKind.PROGRESS, f"stopping its command: {reason}", Step.STOPPING)
    return News(EventKind.STAGE, "stopping its command", Step.STOPPING)


def _fetch(node: ManagedNode, was: Life, life: Life) -> Iterator[News]:
    match life.fetch:
        case Fetching():
            text = f"fetching its outputs: {progress_text(life.fetch)}"
            yield News(EventKind.PROGRESS, text, Step.FETCHING)
        case Fetched(files, size, missing, earlier):
            if files:
                moved = f"; what was there is now in {earlier}" if earlier else ""
                subject = f"{counted(files, 'file')} ({size_text(size)})"
                # A transfer that was under way when it was abandoned may still complete.
                late = " after all" if type(was.fetch) is NotFetched else ""
                text = f"fetched {subject} to {life.fetched_to}{late}{moved}"
                yield News(EventKind.FETCHED, text)
            # An unfinished job is not expected to have its results.
            if missing and (life.is_done or not lifecycle_of(node).is_job):
                outputs = lifecycle_of(node).without_summary(missing)
                subject = f"output {listed(outputs)}" if outputs else f"summary {missing[0]}"
                yield News(EventKind.WARNING, f"has no {subject}")
        case NotFetched(reason):
            yield News(EventKind.WARNING, lost_outputs(reason), Step.OUTPUTS_LOST)


def lost_outputs(reason: str) -> str:
    """Return the message that a node's outputs were not fetched, with the reason."""
    return f"its outputs were not fetched: {reason}"


def progress_text(fetch: Fetching) -> str:
    """Format the progress of a fetch, such as "120 MB of 1.0 GB, 3 of 20 files"."""
    text = size_text(fetch.done) + (f" of {size_text(fetch.total)}" if fetch.total else "")
    if fetch.files_total > 1:
        return f"{text}, {fetch.files} of {fetch.files_total} files"
    return f"{text}, {fetch.files} files" if fetch.files > 1 else text


def _after(ran: timedelta | None) -> str:
    if ran is None:
        return ""
    seconds = ran.total_seconds()
    if seconds < 10:
        return f" after {seconds:.2g} s"
    return f" after {format_duration(timedelta(seconds=round(seconds)))}"
