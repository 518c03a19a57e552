"""Decides what a start does about the last run.  The rules are data, each with its reason.

A start goes down `ROWS` once, and takes the step of the first row that fits.  If that step does not
end the start, the facts are gathered anew, and the search goes on below that row.  So no row is
used twice, and the rows below `StartStep.LOCK` see facts that no other start can change.
`last_run.py` gathers the facts, and `loop.py` carries the steps out.
"""

from collections.abc import Container
from enum import Enum

from msgspec import Struct

from cluster_reconciler.messages.start_mode import Mode


class Way(Enum):
    """Says who starts the run."""

    FOREGROUND = "`up`"
    """The command `up` or `run` is the reconciler."""
    SERVICE = "service"
    """This process is a background reconciler: `up --service`, or one from `StartStep.LAUNCH`."""
    SLURM = "Slurm"
    """This process is a pass: it continues a run whose reconciler Slurm runs."""
    DETACHED = "`-d`"
    """The command `up -d` or `run -d`, also on a controller, needs a background reconciler."""
    FOLLOWING = "following"
    """A foreground command follows a new background reconciler, for the sake of `idle_timeout`."""
    FUNCTION = "`up()`"
    """The function `up` needs a background reconciler.  In the plain mode it refuses where a row
    shows results, because a script would take them for its own.
    """
    EXECUTOR = "executor"
    """`ClusterExecutor` looks at the run of an earlier script, and then goes on as `up()`."""
    SERVED_FILE = "served file"
    """A program is the reconciler of a shape file's run, by `Cluster.from_file(serve=True)`."""
    UNSERVED_FILE = "unserved file"
    """`Cluster.from_file` stays away from the run's folder, and then goes on as a program."""
    PROGRAM = "program"
    """A program has made the providers, so that no other process can end its last run."""


class Fact(Enum):
    """Names something that may be true of the last run.  In the values, "it" is that run."""

    FOREIGN = "it belongs to another project or program, or to a newer release"
    UNRELATED = "it is of another file or program, but may be replaced"
    RECORDED = "its folder has a `run.json`"
    STORED = "it has a state file"
    DAMAGED = "its state file cannot be read"
    MOVED = "its shape file is now in another folder"
    HAS_MACHINES = "its state file lists machines"
    NEVER_BEGUN = "it has failed before it had a machine or a record, and earlier runs have records"
    OVER = "it has no state file, or is draining"
    UP = "a reconciler runs, or Slurm has one queued"
    IN_SLURM = "no reconciler runs, but Slurm has one queued"
    BACKGROUND = "it was started in the background"
    ALIVE = "it is up, or its nodes outlive their reconciler"
    CUT_OFF = "it has jobs, and has not moved, but its nodes do not outlive their reconciler"
    IDLE = "its jobs have ended, and its machines wait for `idle_timeout`"
    UNFINISHED = "it has jobs without a result"
    ENDING = "`down` was begun"
    SPENT = "its budget has stopped it"
    DRAINING = "its state file says that all nodes are to go"
    SEALED = "its results are saved, but its folder is not archived yet"
    FINISHED = "it is sealed, and all its jobs had ended"
    UNREPORTED = "it is archived, all its jobs had ended, and nobody has seen the results"
    ALL_DONE = "it is archived, and the records leave no job to run"
    SAME_BUDGET = "a new run would spend the budget that it has used up"
    OTHER_PROVIDER = "it has another `--provider`"
    OTHER_SHAPE = "it has another shape, and the start was not told to apply its own"
    NEEDS_CLUSTER = "this start has an option, such as `--keep`, that needs a cluster"
    RERUNS = "this start names jobs that are to run again"
    ONCE = "this start is `up --once`, or `run` in the foreground"


class StartStep(Enum):
    """Names what a start does next."""

    END = "end it"
    GO_ON_AS_FUNCTION = "go on as `up()`"
    ATTACH = "attach, and apply the shape if told to"
    REUSE = "run the jobs on its machines, or else end it"
    END_IDLE = "end it, unless it has just got work"
    FINISH = "finish it first"
    FINISH_AND_SHOW = "finish it, and show its results"
    SHOW_UNREPORTED = "show its results"
    SHOW_RECORDS = "show the recorded results"
    FINISH_DOWN = "finish `down` first, if that is possible"
    WARN = "warn of the work that is repeated"
    LAUNCH = "launch a service"
    JOIN = "attach"
    LOCK = "lock the run"
    DRAIN = "carry out `down`"
    RECORD = "follow a moved folder, repair the state file, and write `run.json`"
    WARN_OF_BUDGET = "warn that the budget is spent again"
    GO_ON_AS_PROGRAM = "go on as a program"
    SET_ASIDE = "archive its folder"
    FOLLOW_MOVE = "correct the paths in its state file"
    MEND = "repair its state file, and keep its scaled counts"
    TAKE_OVER = "take over"
    BEGIN = "begin"


class StartRefusal(Enum):
    """Names a reason for which nothing is started.  `advice.py` has the texts."""

    FOREIGN = "foreign"
    STILL_UP = "still up"
    UP_ALREADY = "up already"
    IN_SLURM = "in Slurm"
    CANNOT_MOVE = "cannot move"
    STARTED_ELSEWHERE = "started elsewhere"
    OTHER_SHAPE = "other shape"
    WOULD_END_NODES = "would end nodes"
    SAME_BUDGET = "same budget"
    UNFINISHED = "unfinished"
    NOT_SERVED = "not served"


class StartRow(Struct, frozen=True):
    """One rule of the table.  It fits the starts of `ways` and `modes` whose facts are as given."""

    ways: frozenset[Way]
    step: StartStep | StartRefusal
    why: str
    modes: frozenset[Mode] = frozenset(Mode)
    all_of: tuple[Fact, ...] = ()
    any_of: tuple[Fact, ...] = ()
    none_of: tuple[Fact, ...] = ()

    def fits(self, way: Way, mode: Mode, facts: Container[Fact]) -> bool:
        """Return whether this row applies.  It asks for no more facts than it needs."""
        if way not in self.ways or mode not in self.modes:
            return False
        if any(fact in facts for fact in self.none_of):
            return False
        if not all(fact in facts for fact in self.all_of):
            return False
        return not self.any_of or any(fact in facts for fact in self.any_of)


def next_row(
    way: Way, mode: Mode, facts: Container[Fact], after: StartRow | None = None
) -> StartRow:
    """Return the first row that fits, or the first one below `after`."""
    first = 0 if after is None else ROWS.index(after) + 1
    return next(row for row in ROWS[first:] if row.fits(way, mode, facts))


def is_finished_first(way: Way, mode: Mode, facts: Container[Fact]) -> bool:
    """Return whether a start would finish the last run, instead of going on with it."""
    steps = {StartStep.FINISH, StartStep.FINISH_AND_SHOW, StartStep.FINISH_DOWN}
    return any(row.step in steps and row.fits(way, mode, facts) for row in ROWS)


LAUNCHERS = frozenset({Way.DETACHED, Way.FOLLOWING, Way.FUNCTION})
"""The ways that leave the run to a reconciler in another process."""
RECONCILERS = frozenset({Way.FOREGROUND, Way.SERVICE, Way.SLURM, Way.SERVED_FILE})
"""The ways in which this process locks the folder of a shape file's run."""
REPORTERS = LAUNCHERS | {Way.FOREGROUND, Way.SERVICE}
"""The ways that can answer with the results of an ended run."""
NEWCOMERS = REPORTERS | {Way.SERVED_FILE}
"""The ways that have to look for the last run, which a pass is given."""

_PROGRAM = frozenset({Way.PROGRAM})

_PLAIN = frozenset({Mode.PLAIN})
_RESUMING = frozenset(Mode) - _PLAIN
_BY_RECORDS = frozenset({Mode.RESUME, Mode.STALE})
_ON_ITS_WAY_OUT = (Fact.ENDING, Fact.SPENT)

ROWS = (
    StartRow(
        frozenset({Way.EXECUTOR}),
        StartRefusal.UNFINISHED,
        "the calls of the earlier script would be stopped",
        modes=_PLAIN,
        all_of=(Fact.UNFINISHED,),
        none_of=(Fact.ENDING,),
    ),
    StartRow(
        frozenset({Way.EXECUTOR}),
        StartStep.END,
        "its results must not answer the new calls",
        modes=_PLAIN,
        none_of=(Fact.ENDING,),
    ),
    StartRow(
        frozenset({Way.EXECUTOR}),
        StartStep.GO_ON_AS_FUNCTION,
        "a run that is still there gets the new shape",
    ),
    StartRow(
        NEWCOMERS,
        StartRefusal.FOREIGN,
        "its machines and results are somebody else's",
        all_of=(Fact.FOREIGN,),
    ),
    StartRow(
        LAUNCHERS,
        StartStep.REUSE,
        "the machines were kept for this",
        all_of=(Fact.IDLE,),
    ),
    StartRow(
        frozenset({Way.FOREGROUND}),
        StartStep.END_IDLE,
        "this process has to be the reconciler",
        all_of=(Fact.IDLE,),
    ),
    StartRow(
        frozenset({Way.FUNCTION}),
        StartRefusal.CANNOT_MOVE,
        "a move would repeat the running jobs",
        all_of=(Fact.ALIVE, Fact.OTHER_PROVIDER),
        none_of=_ON_ITS_WAY_OUT,
    ),
    StartRow(
        frozenset({Way.FUNCTION}),
        StartRefusal.OTHER_SHAPE,
        "even a takeover would apply the new shape",
        all_of=(Fact.ALIVE, Fact.OTHER_SHAPE),
        none_of=_ON_ITS_WAY_OUT,
    ),
    StartRow(
        frozenset({Way.FUNCTION}),
        StartStep.ATTACH,
        "a script may be run again at any time",
        all_of=(Fact.RECORDED, Fact.UP),
        none_of=(*_ON_ITS_WAY_OUT, Fact.RERUNS),
    ),
    StartRow(
        NEWCOMERS,
        StartRefusal.STILL_UP,
        "`restart` and `apply` do this for a run that is up",
        modes=_RESUMING,
        all_of=(Fact.UP,),
        none_of=_ON_ITS_WAY_OUT,
    ),
    StartRow(
        REPORTERS,
        StartStep.FINISH_AND_SHOW,
        "a restart after a kill must neither repeat the jobs nor spend the budget again",
        modes=_PLAIN,
        any_of=(Fact.SPENT, Fact.FINISHED),
        none_of=(Fact.UNRELATED,),
    ),
    StartRow(
        NEWCOMERS,
        StartStep.FINISH,
        "its outputs and records must be complete before they are judged",
        modes=_RESUMING,
        any_of=(Fact.SPENT, Fact.SEALED),
        none_of=(Fact.UNRELATED,),
    ),
    StartRow(
        NEWCOMERS,
        StartStep.FINISH,
        "a takeover would count the jobs that died with the reconciler as failed",
        modes=_BY_RECORDS,
        all_of=(Fact.CUT_OFF,),
        none_of=(Fact.UNRELATED,),
    ),
    StartRow(
        REPORTERS,
        StartStep.SHOW_UNREPORTED,
        "the command that was to print them was killed",
        modes=_PLAIN,
        all_of=(Fact.UNREPORTED,),
    ),
    StartRow(
        REPORTERS,
        StartStep.SHOW_RECORDS,
        "no cluster is needed; `--failed` still starts one, for its notification",
        modes=_BY_RECORDS,
        all_of=(Fact.ALL_DONE,),
        none_of=(Fact.NEEDS_CLUSTER, Fact.RERUNS),
    ),
    StartRow(
        NEWCOMERS - {Way.SERVICE},
        StartStep.FINISH_DOWN,
        "the user wants a new run; what cannot be removed is taken over",
        any_of=_ON_ITS_WAY_OUT,
    ),
    StartRow(
        NEWCOMERS,
        StartStep.WARN,
        "a new run begins with no results",
        modes=_PLAIN,
        none_of=(Fact.RECORDED, Fact.STORED),
    ),
    StartRow(
        NEWCOMERS - {Way.DETACHED, Way.FUNCTION},
        StartRefusal.IN_SLURM,
        "the lock is free between two passes",
        all_of=(Fact.IN_SLURM,),
    ),
    StartRow(
        LAUNCHERS,
        StartStep.LAUNCH,
        "the service goes down this table too; if another one is faster, the start goes on",
        none_of=(Fact.UP,),
    ),
    StartRow(
        RECONCILERS,
        StartStep.LOCK,
        "a run has one reconciler, so a second one is refused here",
    ),
    StartRow(
        LAUNCHERS | RECONCILERS,
        StartRefusal.FOREIGN,
        "another start may have come in between",
        all_of=(Fact.FOREIGN,),
    ),
    StartRow(
        frozenset({Way.FOLLOWING}),
        StartRefusal.UP_ALREADY,
        "Ctrl-C would end a run that this command has not started",
    ),
    StartRow(
        frozenset({Way.DETACHED}),
        StartRefusal.CANNOT_MOVE,
        "the option would be ignored",
        all_of=(Fact.OTHER_PROVIDER,),
    ),
    StartRow(
        frozenset({Way.DETACHED, Way.FUNCTION}),
        StartRefusal.STILL_UP,
        "another start was faster, and its old results would pass for the new ones",
        modes=_BY_RECORDS,
        all_of=(Fact.RERUNS,),
    ),
    StartRow(
        frozenset({Way.DETACHED, Way.FUNCTION}),
        StartStep.JOIN,
        "the run is up, as was asked",
    ),
    StartRow(
        RECONCILERS,
        StartStep.DRAIN,
        "`down` outlasts a kill and a reboot",
        all_of=(Fact.ENDING,),
    ),
    StartRow(
        RECONCILERS,
        StartRefusal.WOULD_END_NODES,
        "the nodes were meant to stay",
        all_of=(Fact.ONCE, Fact.BACKGROUND),
    ),
    StartRow(
        RECONCILERS,
        StartRefusal.STARTED_ELSEWHERE,
        "only the other modes carry results to another provider",
        modes=frozenset(Mode) - _BY_RECORDS,
        all_of=(Fact.OTHER_PROVIDER,),
        none_of=(Fact.UNRELATED, Fact.DRAINING),
    ),
    StartRow(
        RECONCILERS,
        StartStep.RECORD,
        "`down` must be able to find every machine that is made from now on",
    ),
    StartRow(
        RECONCILERS,
        StartStep.TAKE_OVER,
        "its nodes and results are still there",
        all_of=(Fact.STORED,),
    ),
    StartRow(
        frozenset({Way.SERVED_FILE}),
        StartRefusal.SAME_BUDGET,
        "the other ways ask with the price, which a program cannot",
        all_of=(Fact.SAME_BUDGET,),
    ),
    StartRow(
        RECONCILERS,
        StartStep.BEGIN,
        "the mode says which recorded results the new run keeps",
    ),
    StartRow(
        frozenset({Way.UNSERVED_FILE}),
        StartRefusal.NOT_SERVED,
        "a second cluster would duplicate its nodes",
        all_of=(Fact.STORED,),
    ),
    StartRow(
        frozenset({Way.UNSERVED_FILE}),
        StartStep.GO_ON_AS_PROGRAM,
        "the last run is now the one in the program's own store, if it has one",
    ),
    StartRow(
        _PROGRAM,
        StartStep.SET_ASIDE,
        "attempt numbers may repeat, so the new output must not go on in the old",
        modes=_PLAIN,
        all_of=(Fact.RECORDED,),
        any_of=(Fact.ENDING, Fact.UNRELATED),
    ),
    StartRow(
        _PROGRAM,
        StartStep.LOCK,
        "a state file has one cluster, so a second one is refused here",
    ),
    StartRow(
        _PROGRAM,
        StartStep.FOLLOW_MOVE,
        "other paths would make other specs, and repeat the jobs",
        all_of=(Fact.MOVED,),
    ),
    StartRow(
        _PROGRAM,
        StartStep.MEND,
        "the records may prove successes that the state file has lost",
        modes=_RESUMING,
        all_of=(Fact.STORED,),
    ),
    StartRow(
        _PROGRAM,
        StartStep.FINISH,
        "as above, but with the program's own providers",
        modes=_RESUMING,
        all_of=(Fact.STORED,),
        any_of=(Fact.CUT_OFF, Fact.ENDING),
        none_of=(Fact.DAMAGED,),
    ),
    StartRow(
        _PROGRAM,
        StartStep.FINISH,
        "a new run would forget those machines",
        modes=_RESUMING,
        all_of=(Fact.DRAINING, Fact.HAS_MACHINES),
    ),
    StartRow(
        _PROGRAM,
        StartStep.WARN,
        "a new run begins with no results",
        modes=_PLAIN,
        all_of=(Fact.OVER,),
    ),
    StartRow(
        _PROGRAM,
        StartStep.WARN_OF_BUDGET,
        "a program cannot be asked; a state file that is spent stops the cluster by itself",
        all_of=(Fact.OVER, Fact.SAME_BUDGET),
        none_of=(Fact.SPENT,),
    ),
    StartRow(
        _PROGRAM,
        StartStep.BEGIN,
        "the folder must stay while machines may be left",
        modes=_PLAIN,
        all_of=(Fact.OVER,),
        none_of=(Fact.HAS_MACHINES,),
    ),
    StartRow(
        _PROGRAM,
        StartStep.BEGIN,
        "the mode says which recorded results the new run keeps",
        modes=_RESUMING,
        any_of=(Fact.OVER, Fact.NEVER_BEGUN),
    ),
    StartRow(
        _PROGRAM,
        StartStep.TAKE_OVER,
        "its nodes and results are still there",
    ),
)
