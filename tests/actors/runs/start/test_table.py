"""The table of starts, without any folder or process."""

from functools import cache

import pytest

from cluster_reconciler.actors.runs.start.table import (
    ROWS,
    PreviousRunCondition,
    StartMethod,
    StartRefusal,
    StartStep,
    next_start_rule,
)
from cluster_reconciler.messages.start_mode import Mode

FINAL = {
    *StartRefusal,
    StartStep.FINISH_AND_SHOW,
    StartStep.SHOW_UNREPORTED,
    StartStep.SHOW_RECORDS,
    StartStep.JOIN,
    StartStep.GO_ON_AS_FUNCTION,
    StartStep.GO_ON_AS_PROGRAM,
    StartStep.DRAIN,
    StartStep.TAKE_OVER,
    StartStep.BEGIN,
}
"""The steps after which a start never goes on."""
STARTS_CLUSTER = {StartStep.DRAIN, StartStep.TAKE_OVER, StartStep.BEGIN}


class Undecided(Exception):
    pass


class Assumed(dict):
    """Facts that raise when the table asks for one that has no value yet."""

    def __contains__(self, fact):
        if self.get(fact) is None:
            raise Undecided(fact)
        return self[fact]


@cache
def next_rows(way, mode, after):
    """Return each row that can follow `after` under any facts, with the facts that lead to it."""
    found = []
    open_cases = [Assumed()]
    while open_cases:
        facts = open_cases.pop()
        try:
            found.append((next_start_rule(way, mode, facts, after), facts))
        except Undecided as undecided:
            open_cases += (Assumed({**facts, undecided.args[0]: value}) for value in (True, False))
    return found


def reachable(way, mode, stops_at=FINAL):
    """Return the rows that a start can come to, however the facts change between its steps."""
    seen = set()
    last_rows = [None]
    while last_rows:
        for row, _ in next_rows(way, mode, last_rows.pop()):
            if row not in seen and row.step not in stops_at:
                last_rows.append(row)
            seen.add(row)
    return seen


@pytest.mark.parametrize("way", StartMethod)
@pytest.mark.parametrize("mode", Mode)
def test_every_start_comes_to_an_end_and_can_reach_each_of_its_rows(way, mode):
    # `next_start_rule` raises if it runs out of rows.
    assert reachable(way, mode) == {row for row in ROWS if way in row.ways and mode in row.modes}


@pytest.mark.parametrize("way", StartMethod)
@pytest.mark.parametrize("mode", Mode)
def test_no_cluster_starts_before_the_run_is_locked(way, mode):
    before_lock = reachable(way, mode, FINAL | {StartStep.LOCK})

    assert not {row.step for row in before_lock} & STARTS_CLUSTER


def test_every_fact_step_and_refusal_has_a_row():
    facts = {fact for row in ROWS for fact in (*row.all_of, *row.any_of, *row.none_of)}

    assert (facts, {row.step for row in ROWS}) == (
        {*PreviousRunCondition},
        {*StartStep, *StartRefusal},
    )
    assert len({*ROWS}) == len(ROWS)


KILLED = {PreviousRunCondition.RECORDED, PreviousRunCondition.STORED}
ENDED = {PreviousRunCondition.UNRELATED}
SITUATIONS = {
    "none": ENDED,
    "done": ENDED | {PreviousRunCondition.ALL_DONE},
    "done, rerun": ENDED | {PreviousRunCondition.ALL_DONE, PreviousRunCondition.RERUNS},
    "up, rerun": KILLED
    | {PreviousRunCondition.ALIVE, PreviousRunCondition.UP, PreviousRunCondition.RERUNS},
    "unreported": ENDED | {PreviousRunCondition.ALL_DONE, PreviousRunCondition.UNREPORTED},
    "budget used up": ENDED | {PreviousRunCondition.SAME_BUDGET},
    "foreign": KILLED
    | {PreviousRunCondition.FOREIGN, PreviousRunCondition.ALIVE, PreviousRunCondition.UP},
    "up": KILLED | {PreviousRunCondition.ALIVE, PreviousRunCondition.UP},
    "in Slurm": KILLED
    | {PreviousRunCondition.ALIVE, PreviousRunCondition.UP, PreviousRunCondition.IN_SLURM},
    "idle": KILLED
    | {PreviousRunCondition.ALIVE, PreviousRunCondition.UP, PreviousRunCondition.IDLE},
    "left": KILLED | {PreviousRunCondition.ALIVE},
    "left, edited": KILLED | {PreviousRunCondition.ALIVE, PreviousRunCondition.OTHER_SHAPE},
    "left elsewhere": KILLED | {PreviousRunCondition.ALIVE, PreviousRunCondition.OTHER_PROVIDER},
    "cut off": KILLED | {PreviousRunCondition.CUT_OFF},
    "ending": KILLED | {PreviousRunCondition.ALIVE, PreviousRunCondition.ENDING},
    "finished": KILLED
    | {
        PreviousRunCondition.ALIVE,
        PreviousRunCondition.ENDING,
        PreviousRunCondition.SEALED,
        PreviousRunCondition.FINISHED,
    },
    "spent": KILLED
    | {PreviousRunCondition.ALIVE, PreviousRunCondition.SPENT, PreviousRunCondition.DRAINING},
}
WAYS = (
    StartMethod.FOREGROUND,
    StartMethod.SERVICE,
    StartMethod.DETACHED,
    StartMethod.FOLLOWING,
    StartMethod.FUNCTION,
    StartMethod.SERVED_FILE,
)
FIRST_DECISIONS = """
                       | up              service         -d              following       up()            served file
none            PLAIN  | BEGIN           BEGIN           LAUNCH          LAUNCH          LAUNCH          BEGIN
done            RESUME | SHOW_RECORDS    SHOW_RECORDS    SHOW_RECORDS    SHOW_RECORDS    SHOW_RECORDS    BEGIN
done            FAILED | BEGIN           BEGIN           LAUNCH          LAUNCH          LAUNCH          BEGIN
done, rerun     RESUME | BEGIN           BEGIN           LAUNCH          LAUNCH          LAUNCH          BEGIN
up, rerun       RESUME | STILL_UP        STILL_UP        STILL_UP        STILL_UP        STILL_UP        STILL_UP
unreported      PLAIN  | SHOW_UNREPORTED SHOW_UNREPORTED SHOW_UNREPORTED SHOW_UNREPORTED SHOW_UNREPORTED BEGIN
budget used up  PLAIN  | BEGIN           BEGIN           LAUNCH          LAUNCH          LAUNCH          SAME_BUDGET
foreign         PLAIN  | FOREIGN         FOREIGN         FOREIGN         FOREIGN         FOREIGN         FOREIGN
up              PLAIN  | LOCK            LOCK            JOIN            UP_ALREADY      ATTACH          LOCK
up              STALE  | STILL_UP        STILL_UP        STILL_UP        STILL_UP        ATTACH          STILL_UP
in Slurm        PLAIN  | IN_SLURM        IN_SLURM        JOIN            IN_SLURM        ATTACH          IN_SLURM
idle            PLAIN  | END_IDLE        LOCK            REUSE           REUSE           REUSE           LOCK
left            RESUME | TAKE_OVER       TAKE_OVER       LAUNCH          LAUNCH          LAUNCH          TAKE_OVER
left, edited    PLAIN  | TAKE_OVER       TAKE_OVER       LAUNCH          LAUNCH          OTHER_SHAPE     TAKE_OVER
left elsewhere  RESUME | TAKE_OVER       TAKE_OVER       LAUNCH          LAUNCH          CANNOT_MOVE     TAKE_OVER
cut off         PLAIN  | TAKE_OVER       TAKE_OVER       LAUNCH          LAUNCH          LAUNCH          TAKE_OVER
cut off         RESUME | FINISH          FINISH          FINISH          FINISH          FINISH          FINISH
cut off         FAILED | TAKE_OVER       TAKE_OVER       LAUNCH          LAUNCH          LAUNCH          TAKE_OVER
ending          PLAIN  | FINISH_DOWN     DRAIN           FINISH_DOWN     FINISH_DOWN     FINISH_DOWN     FINISH_DOWN
finished        PLAIN  | FINISH_AND_SHOW FINISH_AND_SHOW FINISH_AND_SHOW FINISH_AND_SHOW FINISH_AND_SHOW FINISH_DOWN
finished        RESUME | FINISH          FINISH          FINISH          FINISH          FINISH          FINISH
spent           PLAIN  | FINISH_AND_SHOW FINISH_AND_SHOW FINISH_AND_SHOW FINISH_AND_SHOW FINISH_AND_SHOW FINISH_DOWN
"""


def first_decision(way, mode, facts):
    """Return the first step that is no routine.  That is the lock only if another process has it."""
    routine = {StartStep.WARN, StartStep.RECORD, StartStep.REPAIR}
    if PreviousRunCondition.UP not in facts:
        routine.add(StartStep.LOCK)
    row = next_start_rule(way, mode, facts)
    while row.step in routine:
        row = next_start_rule(way, mode, facts, row)
    return row.step.name


@pytest.mark.parametrize("line", FIRST_DECISIONS.splitlines()[2:], ids=lambda line: line[:22])
def test_each_way_to_start_decides_as_it_was_released(line):
    case, expected = line.split("|")
    situation, mode = case.rsplit(maxsplit=1)

    decisions = [first_decision(way, Mode[mode], SITUATIONS[situation]) for way in WAYS]

    assert decisions == expected.split()


@pytest.mark.parametrize(
    ("facts", "plain", "resumed"),
    [
        ({PreviousRunCondition.OVER}, StartStep.BEGIN, StartStep.BEGIN),
        ({PreviousRunCondition.STORED}, StartStep.TAKE_OVER, StartStep.TAKE_OVER),
        (
            {PreviousRunCondition.STORED, PreviousRunCondition.CUT_OFF},
            StartStep.TAKE_OVER,
            StartStep.FINISH,
        ),
        (
            {
                PreviousRunCondition.STORED,
                PreviousRunCondition.CUT_OFF,
                PreviousRunCondition.DAMAGED,
            },
            StartStep.TAKE_OVER,
            StartStep.TAKE_OVER,
        ),
        (
            {PreviousRunCondition.STORED, PreviousRunCondition.NEVER_BEGUN},
            StartStep.TAKE_OVER,
            StartStep.BEGIN,
        ),
        (
            {
                PreviousRunCondition.STORED,
                PreviousRunCondition.RECORDED,
                PreviousRunCondition.ENDING,
            },
            StartStep.SET_ASIDE,
            StartStep.FINISH,
        ),
        (
            {PreviousRunCondition.STORED, PreviousRunCondition.OVER, PreviousRunCondition.DRAINING},
            StartStep.BEGIN,
            StartStep.BEGIN,
        ),
        (
            {
                PreviousRunCondition.STORED,
                PreviousRunCondition.OVER,
                PreviousRunCondition.DRAINING,
                PreviousRunCondition.HAS_MACHINES,
            },
            StartStep.TAKE_OVER,
            StartStep.FINISH,
        ),
    ],
)
def test_a_program_decides_as_it_was_released(facts, plain, resumed):
    assert first_decision(StartMethod.PROGRAM, Mode.PLAIN, facts) == plain.name
    assert first_decision(StartMethod.PROGRAM, Mode.RESUME, facts) == resumed.name
