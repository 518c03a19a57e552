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


class StartMethod(Enum):
    """The ways in which a run can be started, such as by `up`, `up -d` or a Python program."""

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


class PreviousRunCondition(Enum):
    """A condition on the previous run that decides how a new run starts.

    In the descriptions below, "it" means the previous run.
    """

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
    AT_REST = "it has not moved, has no services, and all its jobs have ended"
    EDIT_UNDONE = "a new run would restore results from before its failed jobs"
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
    HAZARDOUS = "this start's shape file has a hazard that it does not allow"
    CONTINUED = "this start would only take it over, with no edit of the file and no job repeated"
    NEEDS_CLUSTER = "this start has an option, such as `--keep`, that needs a cluster"
    RERUNS = "this start names jobs that are to run again"
    ONCE = "this start is `up --once`, or `run` in the foreground"


class StartStep(Enum):
    """An action to take when starting a run.  In the values, "it" is the previous run."""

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
    REPAIR = "repair its state file, and keep its scaled counts"
    TAKE_OVER = "take over"
    BEGIN = "begin"


class StartRefusal(Enum):
    """A reason for refusing to start a run.  `advice.py` has the error messages."""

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
    HAZARD = "hazard"


class StartRule(Struct, frozen=True):
    """A rule that says which action (`step`) to take when a run is started.

    It matches on how the run is started (`ways`), on the resume mode (`modes`), and on facts about
    the previous run (`all_of`, `any_of` and `none_of`).
    """

    ways: frozenset[StartMethod]
    step: StartStep | StartRefusal
    why: str
    modes: frozenset[Mode] = frozenset(Mode)
    all_of: tuple[PreviousRunCondition, ...] = ()
    any_of: tuple[PreviousRunCondition, ...] = ()
    none_of: tuple[PreviousRunCondition, ...] = ()

    def matches(self, way: StartMethod, mode: Mode, facts: Container[PreviousRunCondition]) -> bool:
        """Return whether this rule applies to a request to start a run.

        `way` is how the run is started, and `mode` says which results it keeps.  `facts` has the
        conditions that hold for the previous run, which are looked up only as far as needed.
        """
        if way not in self.ways or mode not in self.modes:
            return False
        if any(fact in facts for fact in self.none_of):
            return False
        if not all(fact in facts for fact in self.all_of):
            return False
        return not self.any_of or any(fact in facts for fact in self.any_of)


def next_start_rule(
    way: StartMethod,
    mode: Mode,
    facts: Container[PreviousRunCondition],
    after: StartRule | None = None,
) -> StartRule:
    """Return the first matching rule in `ROWS`, which says what to do next to start a run.

    If `after` is given, only the rules below that rule are searched.
    """
    first = 0 if after is None else ROWS.index(after) + 1
    return next(row for row in ROWS[first:] if row.matches(way, mode, facts))


def would_finish_last_run(
    way: StartMethod, mode: Mode, facts: Container[PreviousRunCondition]
) -> bool:
    """Return whether `up` would shut down the previous run instead of continuing it."""
    steps = {StartStep.FINISH, StartStep.FINISH_AND_SHOW, StartStep.FINISH_DOWN}
    return any(row.step in steps and row.matches(way, mode, facts) for row in ROWS)


LAUNCHERS = frozenset({StartMethod.DETACHED, StartMethod.FOLLOWING, StartMethod.FUNCTION})
"""The ways that leave the run to a reconciler in another process."""
RECONCILERS = frozenset(
    {StartMethod.FOREGROUND, StartMethod.SERVICE, StartMethod.SLURM, StartMethod.SERVED_FILE}
)
"""The ways in which this process locks the folder of a shape file's run."""
REPORTERS = LAUNCHERS | {StartMethod.FOREGROUND, StartMethod.SERVICE}
"""The ways that can answer with the results of an ended run."""
SEARCHING_WAYS = REPORTERS | {StartMethod.SERVED_FILE}
"""The ways that must find the last run themselves.  A Slurm pass is given its run."""

_PROGRAM = frozenset({StartMethod.PROGRAM})

_PLAIN = frozenset({Mode.PLAIN})
_RESUMING = frozenset(Mode) - _PLAIN
_RECORD_BASED_MODES = frozenset({Mode.RESUME, Mode.STALE})
_SHUTDOWN_FACTS = (PreviousRunCondition.ENDING, PreviousRunCondition.SPENT)

ROWS = (
    StartRule(
        frozenset({StartMethod.EXECUTOR}),
        StartRefusal.UNFINISHED,
        "the calls of the earlier script would be stopped",
        modes=_PLAIN,
        all_of=(PreviousRunCondition.UNFINISHED,),
        none_of=(PreviousRunCondition.ENDING,),
    ),
    StartRule(
        frozenset({StartMethod.EXECUTOR}),
        StartStep.END,
        "its results must not answer the new calls",
        modes=_PLAIN,
        none_of=(PreviousRunCondition.ENDING,),
    ),
    StartRule(
        frozenset({StartMethod.EXECUTOR}),
        StartStep.GO_ON_AS_FUNCTION,
        "a run that is still there gets the new shape",
    ),
    StartRule(
        SEARCHING_WAYS,
        StartRefusal.FOREIGN,
        "its machines and results are somebody else's",
        all_of=(PreviousRunCondition.FOREIGN,),
    ),
    StartRule(
        LAUNCHERS | {StartMethod.FOREGROUND},
        StartRefusal.HAZARD,
        "the jobs would run again, and the idle machines should wait for the corrected file",
        all_of=(PreviousRunCondition.HAZARDOUS, PreviousRunCondition.IDLE),
    ),
    StartRule(
        LAUNCHERS,
        StartStep.REUSE,
        "the machines were kept for this",
        all_of=(PreviousRunCondition.IDLE,),
    ),
    StartRule(
        frozenset({StartMethod.FOREGROUND}),
        StartStep.END_IDLE,
        "this process has to be the reconciler",
        all_of=(PreviousRunCondition.IDLE,),
    ),
    StartRule(
        frozenset({StartMethod.FUNCTION}),
        StartRefusal.CANNOT_MOVE,
        "a move would repeat the running jobs",
        all_of=(PreviousRunCondition.ALIVE, PreviousRunCondition.OTHER_PROVIDER),
        none_of=_SHUTDOWN_FACTS,
    ),
    StartRule(
        frozenset({StartMethod.FUNCTION}),
        StartRefusal.OTHER_SHAPE,
        "even a takeover would apply the new shape",
        all_of=(PreviousRunCondition.ALIVE, PreviousRunCondition.OTHER_SHAPE),
        none_of=_SHUTDOWN_FACTS,
    ),
    StartRule(
        frozenset({StartMethod.FUNCTION}),
        StartStep.ATTACH,
        "a script may be run again at any time",
        all_of=(PreviousRunCondition.RECORDED, PreviousRunCondition.UP),
        none_of=(*_SHUTDOWN_FACTS, PreviousRunCondition.RERUNS),
    ),
    StartRule(
        SEARCHING_WAYS,
        StartRefusal.STILL_UP,
        "`restart` and `apply` do this for a run that is up",
        modes=_RESUMING,
        all_of=(PreviousRunCondition.UP,),
        none_of=_SHUTDOWN_FACTS,
    ),
    StartRule(
        REPORTERS,
        StartStep.FINISH_AND_SHOW,
        "a restart after a kill must neither repeat the jobs nor spend the budget again",
        modes=_PLAIN,
        any_of=(PreviousRunCondition.SPENT, PreviousRunCondition.FINISHED),
        none_of=(PreviousRunCondition.UNRELATED,),
    ),
    StartRule(
        SEARCHING_WAYS,
        StartStep.FINISH,
        "its outputs and records must be complete before they are judged",
        modes=_RESUMING,
        any_of=(PreviousRunCondition.SPENT, PreviousRunCondition.SEALED),
        none_of=(PreviousRunCondition.UNRELATED,),
    ),
    StartRule(
        SEARCHING_WAYS,
        StartStep.FINISH,
        "a takeover would count the jobs that died with the reconciler as failed",
        modes=_RECORD_BASED_MODES,
        all_of=(PreviousRunCondition.CUT_OFF,),
        none_of=(PreviousRunCondition.UNRELATED,),
    ),
    StartRule(
        SEARCHING_WAYS,
        StartStep.FINISH,
        "a takeover would repeat the jobs whose earlier results count again",
        modes=frozenset({Mode.STALE}),
        all_of=(
            PreviousRunCondition.STORED,
            PreviousRunCondition.AT_REST,
            PreviousRunCondition.EDIT_UNDONE,
        ),
        none_of=(
            PreviousRunCondition.UNRELATED,
            PreviousRunCondition.UP,
            PreviousRunCondition.ENDING,
        ),
    ),
    StartRule(
        REPORTERS,
        StartStep.SHOW_UNREPORTED,
        "the command that was to print them was killed",
        modes=_PLAIN,
        all_of=(PreviousRunCondition.UNREPORTED,),
    ),
    StartRule(
        REPORTERS,
        StartStep.SHOW_RECORDS,
        "no cluster is needed; `--failed` still starts one, for its notification",
        modes=_RECORD_BASED_MODES,
        all_of=(PreviousRunCondition.ALL_DONE,),
        none_of=(PreviousRunCondition.NEEDS_CLUSTER, PreviousRunCondition.RERUNS),
    ),
    StartRule(
        SEARCHING_WAYS - {StartMethod.SERVICE},
        StartStep.FINISH_DOWN,
        "the user wants a new run; what cannot be removed is taken over",
        any_of=_SHUTDOWN_FACTS,
    ),
    StartRule(
        SEARCHING_WAYS,
        StartRefusal.HAZARD,
        "a new run or an edit would give a wrong result; a stored run must still get a reconciler",
        all_of=(PreviousRunCondition.HAZARDOUS,),
        none_of=(
            PreviousRunCondition.CONTINUED,
            PreviousRunCondition.ENDING,
            PreviousRunCondition.UP,
        ),
    ),
    StartRule(
        SEARCHING_WAYS,
        StartStep.WARN,
        "a new run begins with no results",
        modes=_PLAIN,
        none_of=(PreviousRunCondition.RECORDED, PreviousRunCondition.STORED),
    ),
    StartRule(
        SEARCHING_WAYS - {StartMethod.DETACHED, StartMethod.FUNCTION},
        StartRefusal.IN_SLURM,
        "the lock is free between two passes",
        all_of=(PreviousRunCondition.IN_SLURM,),
    ),
    StartRule(
        LAUNCHERS,
        StartStep.LAUNCH,
        "the service goes down this table too; if another one is faster, the start goes on",
        none_of=(PreviousRunCondition.UP,),
    ),
    StartRule(
        RECONCILERS,
        StartStep.LOCK,
        "a run has one reconciler, so a second one is refused here",
    ),
    StartRule(
        LAUNCHERS | RECONCILERS,
        StartRefusal.FOREIGN,
        "another start may have come in between",
        all_of=(PreviousRunCondition.FOREIGN,),
    ),
    StartRule(
        frozenset({StartMethod.FOLLOWING}),
        StartRefusal.UP_ALREADY,
        "Ctrl-C would end a run that this command has not started",
    ),
    StartRule(
        frozenset({StartMethod.DETACHED}),
        StartRefusal.CANNOT_MOVE,
        "the option would be ignored",
        all_of=(PreviousRunCondition.OTHER_PROVIDER,),
    ),
    StartRule(
        frozenset({StartMethod.DETACHED, StartMethod.FUNCTION}),
        StartRefusal.STILL_UP,
        "another start was faster, and its old results would pass for the new ones",
        modes=_RECORD_BASED_MODES,
        all_of=(PreviousRunCondition.RERUNS,),
    ),
    StartRule(
        frozenset({StartMethod.DETACHED, StartMethod.FUNCTION}),
        StartStep.JOIN,
        "the run is up, as was asked",
    ),
    StartRule(
        RECONCILERS,
        StartStep.DRAIN,
        "`down` outlasts a kill and a reboot",
        all_of=(PreviousRunCondition.ENDING,),
    ),
    StartRule(
        RECONCILERS,
        StartRefusal.WOULD_END_NODES,
        "the nodes were meant to stay",
        all_of=(PreviousRunCondition.ONCE, PreviousRunCondition.BACKGROUND),
    ),
    StartRule(
        RECONCILERS,
        StartRefusal.STARTED_ELSEWHERE,
        "only the other modes carry results to another provider",
        modes=frozenset(Mode) - _RECORD_BASED_MODES,
        all_of=(PreviousRunCondition.OTHER_PROVIDER,),
        none_of=(PreviousRunCondition.UNRELATED, PreviousRunCondition.DRAINING),
    ),
    StartRule(
        RECONCILERS,
        StartStep.RECORD,
        "`down` must be able to find every machine that is made from now on",
    ),
    StartRule(
        RECONCILERS,
        StartStep.TAKE_OVER,
        "its nodes and results are still there",
        all_of=(PreviousRunCondition.STORED,),
    ),
    StartRule(
        frozenset({StartMethod.SERVED_FILE}),
        StartRefusal.SAME_BUDGET,
        "the other ways ask with the price, which a program cannot",
        all_of=(PreviousRunCondition.SAME_BUDGET,),
    ),
    StartRule(
        RECONCILERS,
        StartStep.BEGIN,
        "the mode says which recorded results the new run keeps",
    ),
    StartRule(
        frozenset({StartMethod.UNSERVED_FILE}),
        StartRefusal.NOT_SERVED,
        "a second cluster would duplicate its nodes",
        all_of=(PreviousRunCondition.STORED,),
    ),
    StartRule(
        frozenset({StartMethod.UNSERVED_FILE}),
        StartStep.GO_ON_AS_PROGRAM,
        "the last run is now the one in the program's own store, if it has one",
    ),
    StartRule(
        _PROGRAM,
        StartStep.SET_ASIDE,
        "attempt numbers may repeat, so the new output must not go on in the old",
        modes=_PLAIN,
        all_of=(PreviousRunCondition.RECORDED,),
        any_of=(PreviousRunCondition.ENDING, PreviousRunCondition.UNRELATED),
    ),
    StartRule(
        _PROGRAM,
        StartStep.LOCK,
        "a state file has one cluster, so a second one is refused here",
    ),
    StartRule(
        _PROGRAM,
        StartStep.FOLLOW_MOVE,
        "other paths would make other specs, and repeat the jobs",
        all_of=(PreviousRunCondition.MOVED,),
    ),
    StartRule(
        _PROGRAM,
        StartStep.REPAIR,
        "the records may prove successes that the state file has lost",
        modes=_RESUMING,
        all_of=(PreviousRunCondition.STORED,),
    ),
    StartRule(
        _PROGRAM,
        StartStep.FINISH,
        "as above, but with the program's own providers",
        modes=_RESUMING,
        all_of=(PreviousRunCondition.STORED,),
        any_of=(PreviousRunCondition.CUT_OFF, PreviousRunCondition.ENDING),
        none_of=(PreviousRunCondition.DAMAGED,),
    ),
    StartRule(
        _PROGRAM,
        StartStep.FINISH,
        "a new run would forget those machines",
        modes=_RESUMING,
        all_of=(PreviousRunCondition.DRAINING, PreviousRunCondition.HAS_MACHINES),
    ),
    StartRule(
        _PROGRAM,
        StartStep.WARN,
        "a new run begins with no results",
        modes=_PLAIN,
        all_of=(PreviousRunCondition.OVER,),
    ),
    StartRule(
        _PROGRAM,
        StartStep.WARN_OF_BUDGET,
        "a program cannot be asked; a state file that is spent stops the cluster by itself",
        all_of=(PreviousRunCondition.OVER, PreviousRunCondition.SAME_BUDGET),
        none_of=(PreviousRunCondition.SPENT,),
    ),
    StartRule(
        _PROGRAM,
        StartStep.BEGIN,
        "the folder must stay while machines may be left",
        modes=_PLAIN,
        all_of=(PreviousRunCondition.OVER,),
        none_of=(PreviousRunCondition.HAS_MACHINES,),
    ),
    StartRule(
        _PROGRAM,
        StartStep.BEGIN,
        "the mode says which recorded results the new run keeps",
        modes=_RESUMING,
        any_of=(PreviousRunCondition.OVER, PreviousRunCondition.NEVER_BEGUN),
    ),
    StartRule(
        _PROGRAM,
        StartStep.TAKE_OVER,
        "its nodes and results are still there",
    ),
)
