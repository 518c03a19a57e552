"""A machine's record of its latest life, by the rules of `RunsLives`."""

from msgspec.structs import replace

from cluster_reconciler.messages import EndCause, LifeEnd
from tests.proofs.search.place import Record


def started(thing, session):
    """After a start: it begins a life, attaches to one, or is told that it is outdated."""
    life, boot, record = session.life, session.boot, thing.record
    if life.number > max(thing.fence, record.number if record else 0):
        owes = thing.owes or bool(boot.lifecycle.outputs and not life.is_setup)
        record = Record(life.number, boot.start_swactor_command, life.is_setup)
        return replace(thing, record=record, outdated=False, owes=owes)
    return replace(thing, outdated=record is None or record.command != boot.start_swactor_command)


def ended(thing, cause, code=None):
    """If a life runs, it ends so."""
    if not runs(thing):
        return thing
    end = LifeEnd(thing.record.number, cause, exit_code=code)
    return replace(thing, record=replace(thing.record, end=end))


def stopped(thing, number):
    return replace(ended(thing, EndCause.STOPPED), alive=False, fence=max(thing.fence, number))


def runs(thing):
    return thing.record is not None and thing.record.end is None


def end_to_report(thing):
    """What the latest session says of its life's end; None: the life runs."""
    record = thing.record
    if thing.outdated:
        return LifeEnd(max(thing.fence, record.number if record else 0), EndCause.OUTDATED)
    return record and record.end
