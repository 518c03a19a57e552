"""Judges from file times whether a job's fetched checkpoints are new and complete.

Remote nodes judge themselves whether they are complete.  This module does so where `Fetched.is_cut`
is unset, as for local processes and Docker.
"""

import time
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.decider import ManagedNode
from cluster_reconciler.decider.state import life_of, lifecycle_of
from cluster_reconciler.executors.node.checkpoints import HANDLER_S, QUIET_S, CheckpointScan
from cluster_reconciler.messages import EndCause, Fetched, LifeEnd, OperationOutcome
from cluster_reconciler.messages.lives import Integrity


class KillTimes(Struct, frozen=True):
    """When a stopped or killed command began, was signalled and exited, as Unix times."""

    began: float
    signalled: float
    exited: float = 0.0
    """When the command was gone, if it obeyed its stop signal within `stop_time`."""


def kill_times_of(node: ManagedNode, end: LifeEnd | None) -> KillTimes | None:
    """Return when a killed command started and when it got the signal, or None if unknown.

    `end` is the machine's report.  Its times are relative, so it must have just arrived.
    The reconciler's own times will not do, since it may notice a kill days later.
    """
    if end is None or end.ran is None:
        return None
    now, ago = time.time(), end.ago.total_seconds()
    is_in_time = ago < node.record.desired.boot.stop_time.total_seconds() - HANDLER_S
    has_obeyed = end.cause is EndCause.STOPPED and is_in_time
    return KillTimes(now - ago - end.ran.total_seconds(), now - ago, now if has_obeyed else 0.0)


def with_checkpoint_integrity(
    fetched: OperationOutcome, folder: str, node: ManagedNode, kill: KillTimes | None
) -> OperationOutcome:
    """Judge from file times whether the checkpoints in `folder` are complete, and whether they are
    new.  Return `fetched` with that verdict.

    `kill` is the last kill on the node's machine.  It may have ended a try before the last.
    """
    if type(fetched) is not Fetched or not fetched.files:
        return fetched
    life = life_of(node)
    globs = lifecycle_of(node).checkpoints
    if fetched.integrity.was_found_whole or not globs or life.has_succeeded or life.is_setup:
        return fetched
    with suppress(OSError):
        files = CheckpointScan(folder, globs).entries
        if files and life.began_at:
            # Date the checkpoint by its large files, since many programs rewrite small settings
            # files at each start.
            large = max(file.size for file in files) / 2
            saved = max(file.mtime_ns for file in files if file.size >= large) / 1e9
            written = max(file.mtime_ns for file in files) / 1e9
            is_unharmed = kill and (
                kill.began < saved <= written < kill.signalled - 2 * QUIET_S
                or kill.signalled + HANDLER_S < saved <= written <= kill.exited
            )
            is_new = saved > life.began_at.timestamp()
            is_undecided = fetched.integrity in {Integrity.UNKNOWN, Integrity.UNWATCHED}
            if is_undecided and (is_unharmed or (is_new and not life.was_killed)):
                if fetched.integrity is Integrity.UNWATCHED:
                    # The file times suggest a complete checkpoint, but the node could not confirm
                    # that.  Setting these two fields changes `integrity` to DISPUTED.
                    return replace(fetched, is_cut=False, has_new_save=True)
                return replace(fetched, is_cut=False)
            if is_new:
                return replace(fetched, has_new_save=True)
    return fetched
