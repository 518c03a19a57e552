"""The arguments of the command line, with their help texts.  Nothing is opened or started here."""

import argparse
import re
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cluster_reconciler.actors.cli.output import Output
from cluster_reconciler.actors.cli.usage import PROGRAM, SHELLS, Parser
from cluster_reconciler.actors.control import PARALLEL, PROJECT_FILE
from cluster_reconciler.executors.durations import DRAIN_TIMEOUT, FINISH, Unattended, parse_text

if TYPE_CHECKING:
    from cluster_reconciler.messages.start_mode import Mode

BENCH_NODES = (1_000, 10_000, 100_000)
BENCH_NODES_MAX = 1_000_000
MEASURES = ("pass", "plan", "event", "converge", "actors", "repairs", "memory", "trace")
NAMED_ONLY = ("local",)
"""The benchmarks that run only if `--only` names them, because they start real processes."""

_AddVerb = Callable[..., Parser]
"""A function that adds a subcommand with its help, example and common options."""
_Group = argparse._ActionsContainer
"""A parser, or one section of its help."""


class Options(argparse.Namespace):
    """The parsed command line.  Only the options of the chosen subcommand are set."""

    verb: str | None
    version: bool
    completion: str | None
    json: bool

    command: list[str]  # init, run and exec

    count: int  # run
    matrix: list[str]
    together: bool
    parallel: int | None
    retries: int
    time_limit: timedelta | None
    env: list[str]
    secret: list[str]
    notify: list[str]
    hosts: list[str]
    copy: str | None
    setup: str | None
    setup_time: timedelta | None
    inputs: list[str]
    env_file: list[str]
    inherit_env: bool
    outputs: list[str]
    checkpoints: list[str]
    checkpoint_every: timedelta | None
    summary_file: str | None
    scalars: list[str]
    reuse: bool
    idle_timeout: timedelta | None
    outputs_to: str | None
    name: str | None
    controller: str | None
    """The SSH host that was given to `run` or `ps` with -H."""

    job: bool  # init

    file: str  # up
    provider: str | None
    once: bool
    watch: bool
    timeout: timedelta | None
    drain_timeout: timedelta
    trace: Path | None
    log_file: str | None
    metrics: str | None
    logs: bool
    quiet: bool
    verbose: int
    detach: bool
    service: bool
    keep: bool
    failed: bool
    resume: bool
    stale: bool
    rerun: list[str]
    unattended: Unattended | None
    report_to: int | None = None
    """The file descriptor on which a background reconciler reports whether it has started.  The `up
    -d` command that launched the reconciler reads the report.
    """
    only_takes_over: bool
    pass_of: Path | None
    handed_over: bool
    """Whether this background reconciler reads its secrets from standard input.  That is how a
    reconciler on a controller host gets the secrets from the user's machine.
    """
    finish: Path | None
    """The state folder of a run to shut down.  `down` passes this hidden option to a new reconciler
    when the run's own reconciler has died.
    """

    run: str | None  # the subcommands for a running cluster
    names: list[str]
    tail: int | None
    previous: bool
    all: bool
    timestamps: bool
    yes: bool
    """Whether to skip the confirmation prompt before renting machines, applying a change (`apply`)
    or removing machines (`gc`).
    """
    dry_run: bool
    no_restart: bool
    reconciler: bool = False
    remove: list[str]
    no_wait: bool
    abandon_outputs: bool
    can_leave: bool = False
    force: bool

    sort: list[str] | None  # results
    columns: list[str] | None
    mean_over: list[str] | None
    top: int | None = None
    descending: bool
    csv: bool

    pins: bool = False  # origin

    port: int  # dashboard
    open: bool

    tty: bool | None  # exec
    """Whether `exec` allocates a terminal for the command.  If None, it does so only when `exec`
    itself runs in a terminal.
    """
    stdin: bool

    files: list[str]  # validate and origin
    machines: list[str]  # gc
    forget: list[str]
    disk: bool = False
    against: str | None
    strict: bool

    new: str  # plan
    old: str | None
    exit_code: bool

    limit: int  # offers

    conformance: bool  # doctor
    sends_notice: bool
    spend: float | None
    group: str | None
    laws: list[str]
    first_law: str | None

    log: Path  # trace and replay
    node: str | None
    attempt: int | None
    operation: str | None
    follow: bool
    summary: bool
    until: int | None
    state: bool

    nodes: list[int]  # bench
    only: list[str]
    quick: bool
    peers: bool
    profile: bool


Verb = Callable[[Options, Output], int]
"""A function that runs a subcommand, and returns its exit code."""


def make_parser(only: str | None = None) -> Parser:
    """Build the argument parser.  The parsed options name the chosen subcommand in `verb`.

    With `only`, the parser knows just that subcommand, and is much quicker to build.
    """
    about = "Run jobs and services on your own, shared or rented machines."
    parser = Parser(prog=PROGRAM, description=about, allow_abbrev=False)
    parser.add_argument("--version", action="store_true", help="print the version")
    parser.add_argument("--completion", choices=SHELLS, help="print a script for this shell")
    verbs = parser.add_subparsers(dest="verb", metavar="SUBCOMMAND")
    parser.verbs = verbs.choices
    data = Parser(add_help=False)
    data.add_argument("--json", action="store_true", help="print data as JSON")
    data.add_argument("--no-color", action="store_true", help="no colours, as with NO_COLOR=1")

    def verb(name: str, does: str, example: str, *parents: Parser) -> Parser:
        if only not in {None, name}:
            return _UnusedParser()
        made = verbs.add_parser(name, help=does, parents=parents, allow_abbrev=False)
        made.description, made.epilog = does, f"example: {PROGRAM} {name} {example}"
        return made

    example = "--job --host gpu1 -- python train.py"
    _add_init(verb("init", f"write a first {PROJECT_FILE}", example))
    rent = Parser(add_help=False)
    rent.add_argument("-y", "--yes", action="store_true", help="rent without asking")
    does = "run the services and jobs of a shape file"
    _add_up(verb("up", does, "jobs.toml --once --timeout 1m", data, rent))
    _add_run(verb("run", "run a command as a job", "-n 4 -- python train.py", data, rent))
    _add_running(verb, data)
    add = verb("dashboard", "serve a live page of your runs", "--open", data).add_argument
    add("-r", "--run", help="the run to show first; default: this project's")
    add("--port", type=count, default=0, metavar="N", help="on 127.0.0.1; default: a free one")
    add("--open", action="store_true", help="also open the page in your browser")
    _add_exec_verbs(verb, data)

    new = verb("origin", "show what has made fetched outputs", "outputs/train-0", data)
    new.add_argument(
        "files", nargs="+", metavar="FOLDER", help="a node's folder of outputs, or a file in it"
    )
    new.add_argument("--pins", action="store_true", help="print its packages for pip or conda")

    new = verb("validate", "check shape files for errors", "new.toml --against old.toml", data)
    _add_file(new, "files", nargs="+", default=[PROJECT_FILE])
    new.add_argument("--against", metavar="OLD", help="also check that a run of OLD can apply it")
    new.add_argument("--strict", action="store_true", help="treat warnings as errors")
    _add_provider(new)

    new = verb("plan", "show what a change would do", "new.toml --from old.toml", data)
    _add_file(new, "new", default=PROJECT_FILE)
    new.add_argument("--from", dest="old", metavar="OLD", help="the earlier file; default: none")
    about = "the run's trace: show pending restarts"
    new.add_argument("--trace", type=Path, metavar="LOG", help=about)
    new.add_argument("--exit-code", action="store_true", help="exit with 3 if anything changes")
    _add_resuming(new, "plan")
    _add_provider(new)

    _add_questions(verb, data)

    _add_trace_verbs(verb, data)
    _add_bench(verb("bench", "measure the reconciler's own overhead", "--nodes 1000 --quick", data))
    verb("schema", "print the JSON schema of a shape file", "> cluster.schema.json")
    if only is None:
        parser.list_verbs_by_task()
    return parser


def _add_init(parser: Parser) -> None:
    add = parser.add_argument
    many = partial(add, action="append", default=[])
    add("--job", action="store_true", help="write a job with one node, not a service")
    about = "run on this SSH host, with the project's packages; may be repeated"
    many("--host", dest="hosts", metavar="HOST", help=about)
    many("--outputs", metavar="PATH", help="fetch this, which a job must write; may be repeated")
    add("command", nargs=argparse.REMAINDER, metavar="COMMAND", help="what each node runs")


def _add_provider(group: _Group, about: str = "the provider of the groups that name none") -> None:
    group.add_argument("--provider", type=_name, metavar="NAME", help=about)


def _add_resuming(group: _Group, does: str) -> None:
    add = group.add_argument
    add("--resume", action="store_true", help=f"{does} only the jobs that are not done")
    add("--stale", action="store_true", help="like --resume, plus the jobs that are out of date")
    about = "like --resume, plus this job, group or setting and later steps; may be repeated"
    add("--rerun", action="append", default=[], metavar="JOB", help=about)


def mode_of(options: Options) -> "Mode":
    """Return the mode of a start that the options of `up` or `run` select."""
    # Every command imports this file, and `messages` is slow to import.
    from cluster_reconciler.messages.start_mode import Mode  # noqa: PLC0415

    if options.stale:
        return Mode.STALE
    if options.rerun:
        return Mode.RESUME
    if options.failed:
        return Mode.FAILED
    return Mode.RESUME if options.resume else Mode.PLAIN


def lasting_options(options: Options, provider: str | None) -> list[str]:
    """Return the options of `up` that hold for as long as a background reconciler runs.

    They work in any directory.  `--keep` is not among them, because the run itself remembers it.
    """
    drain = None if options.drain_timeout is DRAIN_TIMEOUT else options.drain_timeout
    times = {"unattended": options.unattended, "drain-timeout": drain}
    paths = {"trace": options.trace, "log": options.log_file}
    texts = {"metrics": options.metrics, "provider": provider}
    words = [
        f"--{key}={span if isinstance(span, str) else span.total_seconds()}"
        for key, span in times.items()
        if span is not None
    ]
    words += [f"--{key}={Path(path).absolute()}" for key, path in paths.items() if path]
    words += [f"--{key}={text}" for key, text in texts.items() if text]
    return [*words, *["--watch"] * options.watch, *["-v"] * options.verbose]


def _add_up(parser: Parser) -> None:
    _add_file(parser, "file", default=PROJECT_FILE)
    group = parser.add_argument_group("how and where to run")
    add = group.add_argument
    mode = group.add_mutually_exclusive_group().add_argument
    mode("-d", "--detach", action="store_true", help="start in the background, and return")
    mode("--service", action="store_true", help="like -d, but without detaching, for systemd")
    mode("--once", action="store_true", help="start all nodes, show them, stop them, and end")
    add("--no-wait", action="store_true", help="with -d: do not wait for the nodes to start")
    add("--watch", action="store_true", help="apply the file whenever it is saved")
    keep = "keep the run up when all jobs have ended; not with --once"
    add("--keep", action="store_true", help=keep)
    _add_provider(group)

    group = parser.add_argument_group("after an earlier run")
    add = group.add_argument
    _add_resuming(group, "run")
    add("--failed", action="store_true", help="like --resume, but only after an earlier run")
    add("-r", "--run", help="take over this run of another project")

    add = parser.add_argument_group("time limits").add_argument
    start = "time for nodes to start or jobs to end; with -d, only to start"
    stop = "time to stop nodes; default: 2m, or more for stop_time"
    add("--timeout", type=duration, metavar="TIME", help=start)
    add("--drain-timeout", type=duration, metavar="TIME", default=DRAIN_TIMEOUT, help=stop)
    alone = "how long nodes outlive the reconciler, or `finish`; with -d: 1h"
    add("--unattended", type=unattended, metavar="TIME", help=alone)

    add = parser.add_argument
    add("--report-to", type=int, help=argparse.SUPPRESS)
    add("--handed-over", action="store_true", help=argparse.SUPPRESS)
    add("--only-takes-over", action="store_true", help=argparse.SUPPRESS)
    add("--pass-of", type=Path, help=argparse.SUPPRESS)
    add("--finish", type=Path, help=argparse.SUPPRESS)

    group = parser.add_argument_group("what to show and record")
    add = group.add_argument
    add("--trace", type=Path, metavar="LOG", help="write every step to this file, for `trace`")
    add("--log", dest="log_file", metavar="FILE", help="write the log to this file, too")
    add("--metrics", metavar="ADDRESS", help="serve Prometheus metrics, as at 127.0.0.1:9464")
    add("--logs", action="store_true", help="show the nodes' output, each line behind its name")
    add = group.add_mutually_exclusive_group().add_argument
    add("-q", "--quiet", action="store_true", help="show only errors and failures")
    more = "also the nodes' output and the log; -vv, -vvv: more"
    add("-v", "--verbose", action="count", default=0, help=more)


def _add_trace_verbs(verb: _AddVerb, data: Parser) -> None:
    log = Parser(add_help=False)
    log.add_argument("log", metavar="LOG", type=Path, help="a file that `up --trace` has written")
    log.add_argument("--node", help="only what concerns this node, such as worker-1")
    add = verb("trace", "show a recorded trace", "run.jsonl --follow", data, log).add_argument
    add("--attempt", type=int, metavar="N", help="only this attempt")
    add("--operation", type=operation, metavar="OP", help="only this operation, such as 3,1")
    add("--follow", action="store_true", help="go on as the file grows, until Ctrl-C")
    add("--summary", action="store_true", help="show attempts, retries and the slowest calls")

    add = verb("replay", "rerun a trace and compare", "run.jsonl --state", data, log).add_argument
    add("--until", type=int, metavar="SEQ", help="stop after the message of this `sequence`")
    add("--state", action="store_true", help="print the state at the end, or at --until")


def _add_questions(verb: _AddVerb, data: Parser) -> None:
    """Add the `offers` and `doctor` subcommands, which query the providers named in a
    shape file.
    """
    asks = Parser(add_help=False)
    waits = "how long a provider may take to answer; default: 1m"
    asks.add_argument("--timeout", type=duration, metavar="TIME", help=waits)
    _add_provider(asks)
    does = "list machines that fit, with their prices"
    add = verb("offers", does, "train.toml worker --limit 20", data, asks).add_argument
    about = f"default: all groups; a file may come first, in place of {PROJECT_FILE}"
    add("names", nargs="*", metavar="GROUP", help=about)
    about = "offers for each group; 0: all; default: 10"
    add("--limit", type=count, default=10, metavar="N", help=about)
    new = verb("doctor", "check the providers of a file, without renting", "train.toml", data, asks)
    _add_file(new, "file", default=PROJECT_FILE)
    about = "send a test notification to each target of the file's notify"
    new.add_argument("--notify", dest="sends_notice", action="store_true", help=about)
    add = new.add_argument_group("a test with real machines, which costs money").add_argument
    about = "rent machines like those of a group, and check the laws of a provider on them"
    add("--conformance", action="store_true", help=about)
    add("--spend", type=float, metavar="DOLLARS", help="what --conformance may spend; required")
    add("--group", metavar="NAME", help="the group to test; default: the only one that rents")
    about = "only this law; may be repeated"
    add("--law", dest="laws", action="append", default=[], metavar="NAME", help=about)
    add("--from", dest="first_law", metavar="LAW", help="leave out the laws before this one")
    add("-y", "--yes", action="store_true", help="rent without asking")


def _add_running(verb: _AddVerb, data: Parser) -> None:
    def of_run(name: str, does: str, example: str, names: str = "", about: str = "") -> Parser:
        made = verb(name, does, example, data)
        about = f"{about}; the run's name may come first" if about else "default: this project's"
        made.add_argument("names", nargs="*", metavar=names or "RUN", help=about)
        made.add_argument("-r", "--run", help="the name of the run; default: this project's")
        return made

    def waits(made: Parser, default: str = "10m", *, changes: bool = True) -> Parser:
        add = made.add_argument
        add("--timeout", type=duration, metavar="TIME", help=f"time to wait; default: {default}")
        add("-q", "--quiet", action="store_true", help="show no progress")
        if changes:
            add("--no-wait", action="store_true", help="return when the change is accepted")
        return made

    nodes, file = ("NODE", "nodes or groups"), ("FILE", "default: the run's file")
    _add_ps(verb("ps", "list the runs of this machine", "--json", data))
    new = of_run("status", "show groups and nodes, or one node", "worker-1", "NODE", "one node")
    new.add_argument("-w", "--watch", action="store_true", help="show changes, until Ctrl-C")
    about = "also show the machine id and provider details"
    new.add_argument("-v", "--verbose", action="count", default=0, help=about)
    logs = of_run("logs", "show the output of nodes", "worker -f --tail 20", *nodes)
    _add_logs(logs)
    events = of_run("events", "show what happened, when and why", "-f", *nodes)
    events.add_argument("-v", "--verbose", action="count", default=0, help="show every step")
    for new in logs, events:
        new.add_argument("-f", "--follow", action="store_true", help="keep printing until Ctrl-C")
        new.add_argument("-n", "--tail", type=count, metavar="N", help="only the last N lines")
    rows = nodes[0], "nodes, groups, or settings such as lr=0.1"
    _add_results(of_run("results", "show a table of the jobs' numbers", "--sort loss", *rows))
    add = waits(of_run("apply", "change a run to match a file", "new.toml", *file)).add_argument
    add("-y", "--yes", action="store_true", help="do not ask")
    add("--dry-run", action="store_true", help="only show the plan")
    add("--no-restart", action="store_true", help="let jobs that have begun finish as they began")
    add("--keep", action="store_true", help="keep the run up when all jobs have ended")
    new = waits(of_run("scale", "set the count of a group", "worker=5", "GROUP=N", "new counts"))
    about = "the node that leaves, in place of the last; may be repeated"
    new.add_argument("--remove", action="append", default=[], metavar="NODE", help=about)
    new.add_argument("-y", "--yes", action="store_true", help="do not ask before renting")
    _add_restart(waits(of_run("restart", "replace nodes, a few at a time", "worker", *nodes)))
    waits(of_run("stop", "remove nodes and their machines until `start`", "worker-1", *nodes))
    about = "jobs, groups, or settings such as lr=1e-6; each setting narrows the choice"
    waits(of_run("cancel", "give up jobs, and go on without them", "lr=1e-6", "JOB", about))
    waits(of_run("start", "start stopped or cancelled nodes again", "worker-1", *nodes))
    new = of_run("wait", "wait until nodes run, or jobs have ended", "--timeout 5m")
    waits(new, "10m; none for jobs", changes=False).add_argument(
        "--can-leave", action="store_true", help="wait only until this computer may be off"
    )
    of_run("fetch", "bring the outputs home from the controller", "training").add_argument(
        "-q", "--quiet", action="store_true", help="show only errors"
    )
    new = of_run("down", "end all nodes and the run", "training")
    add = waits(new, "depends on stop_time", changes=False).add_argument
    about = "remove machines even if their outputs are not fetched"
    add("--abandon-outputs", action="store_true", help=about)
    does = "show the SSH hosts, or take some out of use"
    about = "drain HOST: empty it; gone HOST: it is off, so do not wait; resume HOST: use it again"
    _add_hosts(waits(of_run("hosts", does, "drain gpu3", "ACTION HOST", about), "none for a drain"))
    _add_gc(verb("gc", "find machines of no run, or free disk space", "old.toml --yes", data))


def _add_restart(parser: Parser) -> None:
    add = parser.add_argument
    add("--failed", action="store_true", help="only the jobs that have failed")
    about = "restart no node, but the background reconciler, with the edited file"
    add("--reconciler", action="store_true", help=about)
    add("-y", "--yes", action="store_true", help="with --reconciler: rent without asking")


def _add_logs(logs: Parser) -> None:
    about = "show the output from before the last restart"
    logs.add_argument("-p", "--previous", action="store_true", help=about)
    about = "also show earlier tries, and the runs that `up --resume` has continued"
    logs.add_argument("--all", action="store_true", help=about)
    logs.add_argument("-t", "--timestamps", action="store_true", help="show when each line came")


def _add_results(parser: Parser) -> None:
    add = parser.add_argument
    more = partial(add, action="append")
    add("-a", "--all", action="store_true", help="compare all runs of this project")
    more("--sort", metavar="COLUMN", help="sort by it, the smallest first; repeat to break ties")
    add("--descending", action="store_true", help="with --sort: the largest first")
    add("--top", type=positive, metavar="N", help="only the first N rows, after any sorting")
    more("--columns", metavar="A,B", help="show only these, such as loss.min; wildcards work")
    more("--mean-over", metavar="SETTING", help="merge rows that differ only in it, such as seed")
    add("--csv", action="store_true", help="print the table as CSV")


def _add_hosts(parser: Parser) -> None:
    about = "drain at once, also running jobs, which start anew on other hosts"
    parser.add_argument("--force", action="store_true", help=about)


def _add_ps(parser: Parser) -> None:
    about = "also those that have ended, with commands and outputs"
    parser.add_argument("-a", "--all", action="store_true", help=about)
    _add_controller(parser, "list its runs")


def _add_gc(parser: Parser) -> None:
    add = parser.add_argument
    add("files", nargs="*", metavar="FILE", help="also ask the providers of this file")
    add("-y", "--yes", action="store_true", help="remove them")
    about = "list what is kept on disks instead; --yes removes unused environments and caches"
    add("--disk", action="store_true", help=about)
    _add_provider(parser)
    about = "remove these, which have the file's run name and another owner"
    add("--machine", dest="machines", nargs="+", default=[], metavar="ID", help=about)
    about = "stop looking for old nodes on these SSH hosts, and for the runs of these controllers"
    add("--forget", nargs="+", default=[], metavar="HOST", help=about)


def _add_run(parser: Parser) -> None:
    """Add the options of the `run` subcommand.  Most mirror a group setting of the shape file."""
    add = parser.add_argument
    add("command", nargs=argparse.REMAINDER, metavar="COMMAND", help="a program and its arguments")
    add("-n", "--count", type=count, default=1, metavar="N", help="how many nodes; default: 1")
    about = "run as a gang, with RANK, WORLD_SIZE and MASTER_ADDR"
    add("--together", action="store_true", help=about)
    add("--parallel", type=count, metavar="N", help="run at most N nodes at a time")
    add("--gpu", metavar="MODEL:N", help="GPUs of its own for each node: 1, A100 or A100:2")
    add("--ignore-gpu-use", action="store_true", help="also take GPUs that other programs use")
    add("--retries", type=count, default=0, metavar="N", help="retries after a failure; default: 0")
    add("--time-limit", type=duration, metavar="TIME", help="stop and fail a try that takes longer")
    many = partial(add, action="append", default=[])
    about = "one task for each combination of values; '$NAME' in the command stands for one"
    many("--matrix", metavar="NAME=A,B", help=about)
    many("-e", "--env", metavar="NAME[=TEXT]", help="set a variable, or pass yours on")
    many("--secret", metavar="NAME", help="pass a variable on, and mask its value")
    many("--env-file", metavar="FILE", help="set the variables of this .env file")
    add("--inherit-env", action="store_true", help="pass all your variables on; not with --hosts")
    many("--hosts", metavar="HOST,...", help="one node on each SSH host, in a copy of this folder")
    _add_provider(parser, f"run on this provider of {PROJECT_FILE}, or on this kind")
    add("--copy", metavar="FOLDER", help="run each node in its own copy of this folder")
    add("--setup", metavar="LINE", help="run this shell command first, once on each machine")
    add("--reuse", action="store_true", help="with --hosts: tasks take turns, and share a setup")
    warm = "with --reuse, --name: keep the setup for the next run"
    add("--idle-timeout", type=duration, metavar="TIME", help=warm)
    add("--setup-time", type=duration, metavar="TIME", help="the limit of --setup; default: 1h")
    many("--inputs", metavar="[NAME=]PATH", help="give each node this data; may be repeated")
    many("--outputs", metavar="PATH", help="fetch this to outputs/NODE/; may be repeated")
    many("--checkpoints", metavar="PATH", help="an output that is also copied during the run")
    add("--checkpoint-every", type=duration, metavar="TIME", help="how often; default: 10m")
    about = "JSON, CSV or TensorBoard files that `results` reads"
    add("--summary", dest="summary_file", metavar="FILE", help=about)
    many("--scalars", metavar="NAME=TEXT", help="a printed number, as in 'loss=val loss {}'")
    add("--outputs-to", metavar="FOLDER", help="fetch to FOLDER/NODE/ instead")
    many("--notify", metavar="TARGET", help="tell a webhook (env:NAME) or a command of the end")
    _add_controller(parser, "keep the reconciler there; needs --hosts or --provider")
    add("-d", "--detach", action="store_true", help="start in the background, and return")
    add("--no-wait", action="store_true", help="with -d: do not wait for the nodes to start")
    add("--name", help="the name of the run; default: a new one")
    _add_resuming(parser, "with --name: run")
    add("--failed", action="store_true", help="like --resume, but only after an earlier run")
    add("--metrics", metavar="ADDRESS", help="serve Prometheus metrics, as at 127.0.0.1:9464")
    add = parser.add_mutually_exclusive_group().add_argument
    add("-q", "--quiet", action="store_true", help="only the output, and failures")
    add("-v", "--verbose", action="count", default=0, help="also events and the log")
    parser.set_defaults(
        once=True,
        logs=True,
        drain_timeout=DRAIN_TIMEOUT,
        **dict.fromkeys(("watch", "service", "keep", "handed_over", "only_takes_over"), False),
        **dict.fromkeys(("timeout", "unattended", "run", "report_to", "finish", "pass_of")),
        **dict.fromkeys(("trace", "log_file")),
    )


def _add_exec_verbs(verb: _AddVerb, data: Parser) -> None:
    run = Parser(add_help=False)
    run_of_cp = Parser(add_help=False)
    for parser, names in (run, ["-r", "--run"]), (run_of_cp, ["--run"]):
        add = parser.add_argument
        add(*names, help="the name of the run; default: this project's")
        add("-q", "--quiet", action="store_true", help="show only errors and failures")
    work = Parser(add_help=False)
    about = f"at most N nodes of a group at a time; default: {PARALLEL}"
    work.add_argument("--parallel", type=positive, metavar="N", help=about)
    about = "give up on a node after this time; default: never"
    work.add_argument("--timeout", type=duration, metavar="TIME", help=about)

    does = "run a command or a shell in a node or group"
    new = verb("exec", does, "worker-0 -- nvidia-smi -L", data, run, work)
    new.usage, new.takes_command = "%(prog)s [OPTIONS] [RUN] NODE [-- COMMAND ...]", True
    about = "a node or group, then `--` and the command; default: a shell"
    new.add_argument("names", nargs="*", metavar="NODE", help=about)
    add = new.add_mutually_exclusive_group().add_argument
    add("-t", "--tty", action="store_true", default=None, help="use a terminal, even in a pipe")
    add("-T", "--no-tty", action="store_false", default=None, dest="tty", help="use no terminal")
    add = new.add_mutually_exclusive_group().add_argument
    add("-i", "--stdin", action="store_true", default=True, help="pass input on; the default")
    add("-n", "--no-stdin", action="store_false", dest="stdin", help="read no input")

    does = "copy files to or from a node or group"
    new = verb("cp", does, "worker-0:runs .", data, run_of_cp, work)
    about = "changes nothing; for those who are used to scp"
    new.add_argument("-r", "-R", action=_Ignored, nargs=0, default=argparse.SUPPRESS, help=about)
    new.usage = "%(prog)s [OPTIONS] SOURCE ... TARGET"
    about = "local, or NODE:PATH, which begins in the node's folder; folders are copied whole"
    new.add_argument("names", nargs="*", metavar="PATH", help=about)

    does = "reach ports of a node from this machine"
    new = verb("port-forward", does, "worker-0 8888 16006:6006", data, run)
    new.usage = "%(prog)s [OPTIONS] [RUN] NODE [LOCAL:]PORT ..."
    about = "the node, then its ports; LOCAL is the same number by default, and 0 is any free one"
    new.add_argument("names", nargs="*", metavar="NODE PORT", help=about)


def _add_bench(parser: Parser) -> None:
    add = parser.add_argument
    about = "cluster sizes to measure; default: 1000 10000 100000"
    add("--nodes", type=_nodes, metavar="N", nargs="+", default=list(BENCH_NODES), help=about)
    about = f"only these measures: {', '.join(MEASURES)}; or local, which starts 100 real nodes"
    known = MEASURES + NAMED_ONLY
    add("--only", choices=known, metavar="MEASURE", nargs="+", default=list(MEASURES), help=about)
    add("--quick", action="store_true", help="repeat less often, for rough figures within seconds")
    about = "also measure Ray's autoscaler and Dask's SpecCluster, if installed"
    add("--peers", action="store_true", help=about)
    add("--profile", action="store_true", help="also profile one event in the largest cluster")


def _add_controller(parser: Parser, does: str) -> None:
    about = f"an SSH host: {does}"
    parser.add_argument("-H", "--controller", type=host, metavar="HOST", help=about)


def _add_file(parser: Parser, name: str, **rest: Any) -> None:  # noqa: ANN401  # argparse's
    """Add an optional argument for a shape file."""
    about = f"a shape in TOML, YAML or JSON; default: {PROJECT_FILE}"
    parser.add_argument(name, metavar="[FILE]", help=about, **rest).required = False


class _UnusedParser(Parser):
    """Stands in for the parser of a subcommand that was not chosen, and drops its arguments."""

    def __init__(self) -> None:
        pass  # The base class searches the disk for translations.

    def _drop(self, *_given: object, **_named: object) -> Any:  # noqa: ANN401  # as each of these
        return self

    add_argument = add_argument_group = add_mutually_exclusive_group = set_defaults = _drop


class _Ignored(argparse.Action):
    def __call__(self, *_given: object, **_named: object) -> None:
        pass


# argparse shows the name of such a function in its message about a wrong value.


def duration(text: str) -> timedelta:
    """Parse a duration with units, such as "2m", or in seconds, such as "120"."""
    return parse_text(text)


def unattended(text: str) -> Unattended:
    """Parse the option that says how long nodes keep running without a reconciler: a duration, or
    the word "finish".
    """
    return FINISH if text == FINISH else parse_text(text)


def operation(text: str) -> str:
    """Normalize an operation id, typed as `3,1` or `op(3,1)`, to `op(3,1)`.  Raises ValueError."""
    match = re.fullmatch(r"(?:op)?\(?(\d{1,20}),\s*(\d{1,20})\)?", text.strip())
    if match is None:
        raise ValueError
    return f"op({int(match[1])},{int(match[2])})"


def host(text: str) -> str:
    """Return the text unchanged if it is a valid SSH host name, or else raise ValueError."""
    from cluster_reconciler.executors.providers.remote.transport import host_names  # noqa: PLC0415

    host_names.parse_host(text)
    return text


def _name(text: str) -> str:
    if not text:  # An unset shell variable must not start the jobs on this machine.
        raise argparse.ArgumentTypeError("expected a name, found nothing")
    return text


def count(text: str) -> int:
    """Parse a non-negative integer."""
    if not text.isdecimal():
        raise ValueError
    return int(text)


def positive(text: str) -> int:
    """Parse a positive integer."""
    if not text.isdecimal() or not int(text):
        raise ValueError
    return int(text)


def _nodes(text: str) -> int:
    if not (text.isascii() and text.isdigit()) or not 1 <= int(text) <= BENCH_NODES_MAX:
        raise argparse.ArgumentTypeError(
            f"expected a number from 1 to {BENCH_NODES_MAX}, found {text!r}"
        )
    return int(text)
