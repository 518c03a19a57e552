"""The ways to start a run, and the orders that reach a run which was started in each of them."""

import shlex
from collections.abc import Callable
from enum import Enum
from functools import partial

import msgspec
from msgspec import Struct

from cluster_reconciler import Cluster, ControlError, connect, list_runs
from tests.proofs.days import programs
from tests.proofs.days.computer import Fork, Process, ask, command
from tests.proofs.days.programs import STORE, Program
from tests.proofs.days.project import GROUPS, NAME, Project


class Kept(Enum):
    """Says where the state of a run is kept, and thus which ways can take it over."""

    STATE_DIRECTORY = "the state directory"
    STORE = "the program's store"
    NOWHERE = "nowhere"


class Request(Struct, frozen=True):
    """What the user asks of a start."""

    project: Project
    flag: str
    takes_over: bool
    has_moved: bool
    """Whether the project has moved since its reconciler was killed."""
    has_left_jobs: bool
    """Whether the jobs of the run to take over have outlived their reconciler."""


class Served:
    """A run that the subcommands reach."""

    is_served = True

    def __init__(self, process, kept=Kept.STATE_DIRECTORY, *, leaves_jobs=True):
        self.process = process
        self.kept = kept
        self.leaves_jobs = leaves_jobs
        """Whether the jobs outlive their reconciler."""

    def nodes(self):
        """Return the nodes as JSON values, or None if this reconciler does not answer."""
        try:
            status = connect(NAME).status(details=False)
        except ControlError:
            return None
        return msgspec.to_builtins(status.nodes) if status.run.pid == self._pid() else None

    def _pid(self):
        return self.process.pid

    def apply(self, project):
        if project.has_file:
            command("apply --yes").output(0, 5)
        else:
            self.process.call(programs.update, project)

    def cancel(self, row):
        ask(f"cancel row={row}")

    def undo(self, row):
        ask(f"start row={row}")

    def restart(self, node):
        ask(f"restart {node} --no-wait")

    def rerun_failed(self):
        ask("restart --failed --no-wait")

    def down(self):
        ask(f"down -r {NAME}")


class OfExecutor(Served):
    """The run of an executor.  Its process is the script, which outlasts the reconciler."""

    def _pid(self):
        return next((run.pid for run in list_runs() if run.pid), 0)


class Unserved:
    """A run that only its program reaches."""

    is_served = False

    def __init__(self, program, kept):
        self.process = program
        self.kept = kept
        self.leaves_jobs = kept is Kept.STORE

    def nodes(self):
        return self.process.call(programs.nodes_of)

    def apply(self, project):
        self.process.call(programs.update, project)

    def cancel(self, row):
        self.process.call(Cluster.cancel, [f"row={row}"])

    def undo(self, row):
        nodes = [node["node"] for node in self.nodes() if node["values"].get("row") == row]
        self.process.call(Cluster.start_nodes, nodes)

    def restart(self, node):
        self.process.call(Cluster.restart, [node])

    def rerun_failed(self):
        self.process.call(Cluster.rerun_failed)

    def down(self):
        self.process.call(Cluster.close)


def _up_line(request, *options):
    return " ".join(["up", *options, request.flag, *["-r", NAME] * request.has_moved])


def _run_line(request, *options):
    project = request.project
    keys = project.keys_of("trial")
    words = ["run", *options, "--name", NAME, *request.flag.split(), "--copy", keys["copy"]]
    words += ["--matrix", f"row={','.join(project.rows)}", "--parallel", str(project.parallel)]
    words += ["--inputs", "data=trial.data", "--env-file", keys["env_file"]]
    words += ["--env", f"WITNESS={keys['env']['WITNESS']}", "--summary", keys["summary"]]
    for key in ("outputs", "checkpoints"):
        for path in keys.get(key, ()):
            words += [f"--{key}", path]
    return shlex.join([*words, "--", *project.words_of("trial", "$row")])


def _in_background(launcher):
    """Wait for `launcher`, and return the run of the reconciler that it has left to us."""
    launcher.output(0, 5)
    pids = [run.pid for run in list_runs() if run.pid]
    return Served(Process(*pids) if pids else launcher)


def _up(request):
    return Served(command(_up_line(request)))


def _up_detached(request):
    return _in_background(command(_up_line(request, "-d")))


def _python_up(request):
    call = partial(programs.call_up, request.flag, takes_over=request.takes_over)
    return _in_background(Fork("up()", call))


def _run(request):
    if request.has_left_jobs:  # They were started with -d, and the refusal advises to add that.
        refused = command(_run_line(request))
        refused.output(2)
        assert "keep them by adding -d" in str(refused), str(refused)
        return _run_detached(request)
    return Served(command(_run_line(request)), leaves_jobs=False)


def _run_detached(request):
    return _in_background(command(_run_line(request, "-d")))


def _program(start, request, **arguments):
    return Program(start.__name__, partial(start, request.project, request.flag, **arguments))


def _served_file(request):
    return Served(_program(programs.from_file, request, serve=True))


def _file(request):
    program = _program(programs.from_file, request)
    return Served(program) if request.flag else Unserved(program, Kept.NOWHERE)


def _file_with_store(request):
    return Unserved(_program(programs.from_file, request, store=STORE), Kept.STORE)


def _code_with_store(request):
    return Unserved(_program(programs.from_code, request, store=STORE), Kept.STORE)


def _code_with_name(request):
    return Served(_program(programs.from_code, request, serve=NAME))


def _code_with_both(request):
    return Served(_program(programs.from_code, request, serve=NAME, store=STORE), Kept.STORE)


def _executor(request):
    script = partial(programs.submit_rows, request.project, request.flag)
    return OfExecutor(Fork("ClusterExecutor", script))


class Way(Struct, frozen=True):
    """A way to start a run."""

    name: str
    start: Callable[[Request], Served | Unserved]
    takes_over: Kept = Kept.STATE_DIRECTORY
    """The runs that it can take over."""
    is_command: bool = False
    """Whether it has `--failed`."""
    follows_moves: bool = False
    """Whether it can take over the run of a project that has moved."""


EXECUTOR = Way("executor", _executor)
WAYS = {
    way.name: way
    for way in (
        Way("up", _up, is_command=True, follows_moves=True),
        Way("up -d", _up_detached, is_command=True, follows_moves=True),
        Way("up()", _python_up),
        Way("from_file(serve)", _served_file),
        Way("from_file()", _file, Kept.NOWHERE),
        Way("from_file(store)", _file_with_store, Kept.STORE),
        Way("start(store)", _code_with_store, Kept.STORE),
        Way("start(serve)", _code_with_name),
        Way("start(serve, store)", _code_with_both, Kept.STORE),
        Way("run", _run, is_command=True),
        Way("run -d", _run_detached, is_command=True),
        EXECUTOR,
    )
}


class Habit(Struct, frozen=True):
    """The ways between which one user changes.  They all find each other's results."""

    ways: tuple[str, ...]
    """The names of the ways.  Those that are listed twice are chosen more often."""
    groups: tuple[str, ...] = GROUPS
    has_file: bool = False
    lacks: frozenset[str] = frozenset()
    """The steps that this user cannot take."""
    edits: tuple[str, ...] = ("code", "command", "data", "env")


_OF_A_FILE = ("up()", "from_file(serve)", "from_file()", "from_file(store)")
_NEED_A_FILE = frozenset({"change_provider", "move_and_apply"})
HABITS = {
    "up": Habit(("up", "up", "up", "up -d"), has_file=True),
    "file": Habit(("up", "up -d", *_OF_A_FILE), has_file=True),
    "store": Habit(("start(store)",), lacks=_NEED_A_FILE),
    "name": Habit(("start(serve)", "start(serve, store)"), lacks=_NEED_A_FILE),
    "run": Habit(("run", "run", "run -d"), ("trial",), lacks=_NEED_A_FILE | {"edit_after"}),
    # An edit of the command makes another call, and an executor replaces a dead reconciler.
    "executor": Habit(
        ("executor",),
        ("trial",),
        lacks=_NEED_A_FILE | {"edit_after", "kill", "cancel", "restart", "rerun_failed"},
        edits=("code", "data", "env"),
    ),
}
_TURNS = ("up", "file", "store", "up", "file", "name", "file", "run", "up", "file", "executor")


def habit_of(seed):
    return _TURNS[seed % len(_TURNS)]
