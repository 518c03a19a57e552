"""The arguments of the command line, with their help texts.  Nothing is opened or started here."""

import argparse
import re
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.interfaces.cli.usage import PROGRAM, SHELLS, Parser
from cluster_reconciler.actors.runs.control import PARALLEL, PROJECT_FILE
from cluster_reconciler.executors.support.durations import (
    DRAIN_TIMEOUT,
    FINISH,
    Unattended,
    parse_duration_text,
)
lazy from cluster_reconciler.executors.providers.remote.transport import host_names
lazy from cluster_reconciler.messages.start_mode import Mode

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

    # Options of `init`, `run` and `exec`.
    command: list[str]

    # Options of `run`.
    count: int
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
    allow: list[str]
    inherit_env: bool | None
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

    # Options of `init`.
    job: bool

    # Options of `up`.
    file: str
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

    # Options of the subcommands for a running cluster.
    run: str | None
    names: list[str]
    tail: int | None
    previous: bool
    all: bool
    timestamps: bool
    yes: bool
    """Whether to skip the confirmation prompt before renting machines, applying a change (`apply`),
    accepting edits (`accept`) or removing machines (`gc`).
    """
    undo: bool = False
    dry_run: bool
    no_restart: bool
    new_machine: bool = False
    reconciler: bool = False
    remove: list[str]
    no_wait: bool
    abandon_outputs: bool
    can_leave: bool = False
    force: bool

    # Options of `results`.
    sort: list[str] | None
    columns: list[str] | None
    mean_over: list[str] | None
    top: int | None = None
    descending: bool
    csv: bool

    # Options of `origin`.
    pins: bool = False

    # Options of `dashboard`.
    port: int
    open: bool

    # Options of `exec`.
    tty: bool | None
    """Whether `exec` allocates a terminal for the command.  If None, it does so only when `exec`
    itself runs in a terminal.
    """
    stdin: bool

    # Options of `validate` and `origin`.
    files: list[str]
    # Options of `gc`.
    machines: list[str]
    forget: list[str]
    disk: bool = False
    # Options of `validate`.
    against: str | None
    strict: bool

    # Options of `plan`.
    new: str
    old: str | None
    exit_code: bool

    # Options of `offers`.
    limit: int

    # Options of `doctor`.
    conformance: bool
    sends_notice: bool
    spend: float | None
    group: str | None
    laws: list[str]
    first_law: str | None

    # Options of `trace` and `replay`.
    log: Path
    node: str | None
    attempt: int | None
    operation: str | None
    follow: bool
    summary: bool
    timeline: Path | None
    until: int | None
    state: bool


Verb = Callable[[Options, Output], int]
"""A function that runs a subcommand, and returns its exit code."""


def make_parser(only: str | None = None) -> Parser:
    """Build the argument parser.  The parsed options name the chosen subcommand in `verb`.

    With `only`, the parser knows just that subcommand, and is much quicker to build.
    """
    about = "Run jobs and services on your own, shared or rented machines."
    parser = Parser(prog=PROGRAM, description=about, allow_abbrev=False)
    parser.add_argument("--version", action="store_true", help="print the version")
    parser.add_argument(
        "--completion", choices=SHELLS, help="print a completion script for this shell"
    )
    verbs = parser.add_subparsers(dest="verb", metavar="SUBCOMMAND")
    parser.verbs = verbs.choices
    data = Parser(add_help=False)
    data.add_argument("--json", action="store_true", help="print data as JSON")
    data.add_argument(
        "--no-color", action="store_true", help="turn off colours, as NO_COLOR=1 does"
    )

    def add_subcommand(name: str, does: str, example: str, *parents: Parser) -> Parser:
        """Create the parser of subcommand `name`, or a stub if only another one is needed.

        `does` is its help text, and `example` holds the arguments of its usage example.
        """
        if only not in {None, name}:
            return _NoOpParser()
        made = verbs.add_parser(name, help=does, parents=parents, allow_abbrev=False)
        made.description, made.epilog = does, f"example: {PROGRAM} {name} {example}"
        return made

    example = "--job --host gpu1 -- python train.py"
    _add_init_options(add_subcommand("init", f"write a first {PROJECT_FILE}", example))
    rent = Parser(add_help=False)
    rent.add_argument(
        "-y", "--yes", action="store_true", help="rent machines without asking for confirmation"
    )
    does = "run the services and jobs of a shape file"
    _add_up_options(add_subcommand("up", does, "jobs.toml --once --timeout 1m", data, rent))
    _add_run_options(
        add_subcommand("run", "run a command as a job", "-n 4 -- python train.py", data, rent)
    )
    _add_subcommands_for_existing_runs(add_subcommand, data)
    add = add_subcommand("dashboard", "serve a live page of your runs", "--open", data).add_argument
    add("-r", "--run", help="the run to show first; default: this project's run")
    add(
        "--port",
        type=count,
        default=0,
        metavar="N",
        help="the port to listen on at 127.0.0.1; default: any free port",
    )
    add("--open", action="store_true", help="also open the page in your browser")
    _add_exec_subcommands(add_subcommand, data)

    new = add_subcommand(
        "origin", "show how fetched outputs were produced", "outputs/train-0", data
    )
    new.add_argument(
        "files", nargs="+", metavar="FOLDER", help="a node's folder of outputs, or a file in it"
    )
    new.add_argument(
        "--pins", action="store_true", help="print the job's package versions, for pip or conda"
    )

    new = add_subcommand(
        "validate", "check shape files for errors", "new.toml --against old.toml", data
    )
    _add_file_argument(new, "files", nargs="+", default=[PROJECT_FILE])
    new.add_argument(
        "--against",
        metavar="OLD",
        help="also check that FILE can be applied to a run of the file OLD",
    )
    new.add_argument("--strict", action="store_true", help="treat warnings as errors")
    _add_provider_option(new)

    new = add_subcommand("plan", "show what a change would do", "new.toml --from old.toml", data)
    _add_file_argument(new, "new", default=PROJECT_FILE)
    new.add_argument(
        "--from", dest="old", metavar="OLD", help="the earlier shape file to compare with"
    )
    about = "read the run's trace from this file, to show pending restarts"
    new.add_argument("--trace", type=Path, metavar="LOG", help=about)
    new.add_argument("--exit-code", action="store_true", help="exit with 3 if anything changes")
    _add_resume_options(new, "plan")
    _add_provider_option(new)

    _add_offers_and_doctor(add_subcommand, data)

    _add_trace_subcommands(add_subcommand, data)
    add_subcommand("schema", "print the JSON schema of a shape file", "> cluster.schema.json")
    if only is None:
        parser.group_subcommands_in_help()
    return parser


def _add_init_options(parser: Parser) -> None:
    add = parser.add_argument
    many = partial(add, action="append", default=[])
    add(
        "--job",
        action="store_true",
        help="write a job with one node, not a service; --outputs implies this",
    )
    about = "run on this SSH host, with the project's packages; may be repeated"
    many("--host", dest="hosts", metavar="HOST", help=about)
    about = "send this file or folder to each node, even if Git ignores it; may be repeated"
    many("--inputs", metavar="[NAME=]PATH", help=about)
    many(
        "--outputs",
        metavar="PATH",
        help="a file or folder to fetch, which a job must write; may be repeated",
    )
    add(
        "command",
        nargs=argparse.REMAINDER,
        metavar="COMMAND",
        help="the command that each node runs",
    )


def _add_provider_option(
    group: _Group, about: str = "use this provider for the groups that do not set one"
) -> None:
    group.add_argument("--provider", type=_parse_nonempty_name, metavar="NAME", help=about)


def _add_resume_options(group: _Group, does: str) -> None:
    """Add `--resume`, `--stale` and `--rerun`.  `does` is the verb for the help of `--resume`."""
    add = group.add_argument
    add("--resume", action="store_true", help=f"{does} only the jobs that are not done")
    add(
        "--stale",
        action="store_true",
        help="like --resume, but also repeat jobs with stale results",
    )
    about = (
        "like --resume, but also repeat this job, group or setting (such as lr=0.1), and the jobs "
        "that depend on it; may be repeated"
    )
    add("--rerun", action="append", default=[], metavar="JOB", help=about)


def start_mode_from_options(options: Options) -> Mode:
    """Translate `--resume`, `--stale` and similar options into the rule for which jobs to run."""
    if options.stale:
        return Mode.STALE
    if options.rerun:
        return Mode.RESUME
    if options.failed:
        return Mode.FAILED
    return Mode.RESUME if options.resume else Mode.PLAIN


def background_reconciler_flags(options: Options, provider: str | None) -> list[str]:
    """Return the command-line flags that `up` passes on to its background reconciler.

    Paths are made absolute.  `--keep` is left out, because the run itself stores that setting.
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


def _add_up_options(parser: Parser) -> None:
    _add_file_argument(parser, "file", default=PROJECT_FILE)
    group = parser.add_argument_group("how and where to run")
    add = group.add_argument
    mode = group.add_mutually_exclusive_group().add_argument
    mode("-d", "--detach", action="store_true", help="start in the background, and return")
    mode(
        "--service",
        action="store_true",
        help="like -d, but stay in the foreground, as systemd expects",
    )
    mode(
        "--once",
        action="store_true",
        help="start all nodes, let any jobs finish, show the outcome, stop the nodes, and exit",
    )
    add("--no-wait", action="store_true", help="with -d: do not wait for the nodes to start")
    add("--watch", action="store_true", help="apply the file whenever it is saved")
    keep = "keep the run up when all jobs have ended; not with --once"
    add("--keep", action="store_true", help=keep)
    _add_provider_option(group)

    group = parser.add_argument_group("after an earlier run")
    add = group.add_argument
    _add_resume_options(group, "run")
    add("--failed", action="store_true", help="like --resume, but fail if there is no earlier run")
    add("-r", "--run", help="take over the named run, which another project started")

    add = parser.add_argument_group("time limits").add_argument
    start = "how long to wait for nodes to start or jobs to end; with -d, only for the start"
    stop = "how long to wait for nodes to stop; default: 2m, or longer if stop_time needs it"
    add("--timeout", type=duration, metavar="TIME", help=start)
    add("--drain-timeout", type=duration, metavar="TIME", default=DRAIN_TIMEOUT, help=stop)
    alone = (
        "how long nodes keep running without a reconciler, or `finish`; default: started jobs "
        "finish, and services get 1h with -d"
    )
    add("--unattended", type=unattended, metavar="TIME", help=alone)

    add = parser.add_argument
    add("--report-to", type=int, help=argparse.SUPPRESS)
    add("--handed-over", action="store_true", help=argparse.SUPPRESS)
    add("--only-takes-over", action="store_true", help=argparse.SUPPRESS)
    add("--pass-of", type=Path, help=argparse.SUPPRESS)
    add("--finish", type=Path, help=argparse.SUPPRESS)

    group = parser.add_argument_group("what to show and record")
    add = group.add_argument
    add(
        "--trace",
        type=Path,
        metavar="LOG",
        help="record a trace in this file, for `trace` and `replay`",
    )
    add(
        "--log",
        dest="log_file",
        metavar="FILE",
        help="also write the reconciler's log to this file",
    )
    add(
        "--metrics",
        metavar="ADDRESS",
        help="serve Prometheus metrics at this address, such as 127.0.0.1:9464",
    )
    add("--logs", action="store_true", help="show the nodes' output, prefixed with their names")
    add = group.add_mutually_exclusive_group().add_argument
    add("-q", "--quiet", action="store_true", help="show only errors and failures")
    more = "also show the nodes' output and the reconciler's log; -vvv adds the mailbox log"
    add("-v", "--verbose", action="count", default=0, help=more)


def _add_trace_subcommands(verb: _AddVerb, data: Parser) -> None:
    log = Parser(add_help=False)
    log.add_argument("log", metavar="LOG", type=Path, help="a file that `up --trace` has written")
    log.add_argument("--node", help="show only this node, such as worker-1")
    add = verb("trace", "show a recorded trace", "run.jsonl --follow", data, log).add_argument
    add("--attempt", type=int, metavar="N", help="show only this attempt")
    add(
        "--operation",
        type=operation,
        metavar="OP",
        help="show only this operation; 3,1 is the first operation of attempt 3",
    )
    add("--follow", action="store_true", help="keep printing as the file grows, until Ctrl-C")
    add("--summary", action="store_true", help="show attempts, retries and the slowest calls")
    add("--timeline", type=Path, metavar="FILE", help="write a timeline that Perfetto opens")

    add = verb(
        "replay",
        "replay a trace, and check that the decisions match",
        "run.jsonl --state",
        data,
        log,
    ).add_argument
    add("--until", type=int, metavar="SEQ", help="stop after the message with this sequence number")
    add("--state", action="store_true", help="print the state at the end, or at --until")


def _add_offers_and_doctor(verb: _AddVerb, data: Parser) -> None:
    """Add the `offers` and `doctor` subcommands, which query the providers named in a
    shape file.
    """
    asks = Parser(add_help=False)
    waits = "how long a provider may take to answer; default: 1m"
    asks.add_argument("--timeout", type=duration, metavar="TIME", help=waits)
    _add_provider_option(asks)
    does = "list suitable machines to rent, with their prices"
    add = verb("offers", does, "train.toml worker --limit 20", data, asks).add_argument
    about = (
        f"the groups to list, optionally after a shape file; default: all groups of {PROJECT_FILE}"
    )
    add("names", nargs="*", metavar="GROUP", help=about)
    about = "how many offers to list for each group, or 0 for all; default: 10"
    add("--limit", type=count, default=10, metavar="N", help=about)
    new = verb("doctor", "check the providers of a file, without renting", "train.toml", data, asks)
    _add_file_argument(new, "file", default=PROJECT_FILE)
    about = "send a test notification to each `notify` target in the file"
    new.add_argument("--notify", dest="sends_notice", action="store_true", help=about)
    add = new.add_argument_group("a test with real machines, which costs money").add_argument
    about = "rent machines with a group's settings, and run the provider conformance tests"
    add("--conformance", action="store_true", help=about)
    add(
        "--spend",
        type=float,
        metavar="DOLLARS",
        help="the spending limit, which --conformance requires",
    )
    add(
        "--group",
        metavar="NAME",
        help="the group to test; default: the only group that rents machines",
    )
    about = "run only this conformance test; may be repeated"
    add("--law", dest="laws", action="append", default=[], metavar="NAME", help=about)
    add(
        "--from", dest="first_law", metavar="LAW", help="skip the conformance tests before this one"
    )
    add("-y", "--yes", action="store_true", help="rent machines without asking for confirmation")


def _add_subcommands_for_existing_runs(verb: _AddVerb, data: Parser) -> None:
    def add_subcommand_for_run(
        name: str, does: str, example: str, names: str = "", about: str = ""
    ) -> Parser:
        # Add a subcommand that acts on an existing run, with the arguments that select the run.
        made = verb(name, does, example, data)
        about = (
            f"{about}; to choose a run, put its name first"
            if about
            else "the run's name; default: this project's run"
        )
        made.add_argument("names", nargs="*", metavar=names or "RUN", help=about)
        made.add_argument("-r", "--run", help="the name of the run; default: this project's run")
        return made

    def add_wait_options(made: Parser, default: str = "10m", *, changes: bool = True) -> Parser:
        # Add `--timeout` and `--quiet`, and also `--no-wait` if the subcommand `changes` a run.
        add = made.add_argument
        add(
            "--timeout", type=duration, metavar="TIME", help=f"how long to wait; default: {default}"
        )
        add("-q", "--quiet", action="store_true", help="show no progress")
        if changes:
            add("--no-wait", action="store_true", help="return as soon as the change is accepted")
        return made

    nodes, file = ("NODE", "nodes or groups"), ("FILE", "the shape file, by default the run's own")
    _add_ps_options(verb("ps", "list the runs of this machine", "--json", data))
    new = add_subcommand_for_run(
        "status",
        "show groups and nodes, or one node",
        "worker-1",
        "NODE",
        "a node to show in detail",
    )
    new.add_argument("-w", "--watch", action="store_true", help="keep showing changes until Ctrl-C")
    about = "also show the machine id and provider details"
    new.add_argument("-v", "--verbose", action="count", default=0, help=about)
    logs = add_subcommand_for_run("logs", "show the output of nodes", "worker -f --tail 20", *nodes)
    _add_logs_options(logs)
    events = add_subcommand_for_run("events", "show what happened, when and why", "-f", *nodes)
    events.add_argument("-v", "--verbose", action="count", default=0, help="also show minor events")
    for new in logs, events:
        new.add_argument("-f", "--follow", action="store_true", help="keep printing until Ctrl-C")
        new.add_argument("-n", "--tail", type=count, metavar="N", help="show only the last N lines")
    rows = nodes[0], "nodes, groups, or settings such as lr=0.1"
    _add_results_options(
        add_subcommand_for_run("results", "show a table of the jobs' metrics", "--sort loss", *rows)
    )
    _add_accept_options(
        add_subcommand_for_run(
            "accept",
            "declare that edits of the code do not affect results",
            "trial",
            "JOB",
            "jobs, groups, or settings such as lr=0.1; default: all jobs",
        )
    )
    add = add_wait_options(
        add_subcommand_for_run("apply", "change a run to match a file", "new.toml", *file)
    ).add_argument
    add("-y", "--yes", action="store_true", help="do not ask for confirmation")
    add("--dry-run", action="store_true", help="only show the plan")
    add(
        "--no-restart",
        action="store_true",
        help="let started jobs finish with their old code and settings",
    )
    add("--keep", action="store_true", help="keep the run up when all jobs have ended")
    new = add_wait_options(
        add_subcommand_for_run(
            "scale",
            "set the number of nodes in a group",
            "worker=5",
            "GROUP=N",
            "groups and their new sizes",
        )
    )
    about = "remove this node instead of the group's last node; may be repeated"
    new.add_argument("--remove", action="append", default=[], metavar="NODE", help=about)
    new.add_argument(
        "-y", "--yes", action="store_true", help="rent machines without asking for confirmation"
    )
    _add_restart_options(
        add_wait_options(
            add_subcommand_for_run(
                "restart", "restart services a few at a time, or run jobs again", "worker", *nodes
            )
        )
    )
    add_wait_options(
        add_subcommand_for_run(
            "stop", "remove nodes and their machines until `start`", "worker-1", *nodes
        )
    )
    about = "jobs, groups, or settings such as lr=1e-6; each setting narrows the choice"
    add_wait_options(
        add_subcommand_for_run(
            "cancel", "cancel jobs, and let the rest of the run continue", "lr=1e-6", "JOB", about
        )
    )
    add_wait_options(
        add_subcommand_for_run(
            "start", "start stopped or cancelled nodes again", "worker-1", *nodes
        )
    )
    new = add_subcommand_for_run("wait", "wait until nodes run, or jobs have ended", "--timeout 5m")
    add_wait_options(new, "10m, but no limit for jobs", changes=False).add_argument(
        "--can-leave",
        action="store_true",
        help="wait only until it is safe to turn this computer off",
    )
    add_subcommand_for_run(
        "fetch", "download a run's outputs from its controller", "training"
    ).add_argument("-q", "--quiet", action="store_true", help="show only errors")
    new = add_subcommand_for_run("down", "stop all nodes and end the run", "training")
    about = "remove machines even if their outputs are not fetched"
    add_wait_options(new, "depends on stop_time", changes=False).add_argument(
        "--abandon-outputs", action="store_true", help=about
    )
    does = "show the SSH hosts, or take some out of use"
    about = (
        "`drain HOST` moves work off a host, `gone HOST` declares that a host is off, and `resume "
        "HOST` puts a host back in use; `resume` alone tries failed logins again"
    )
    _add_hosts_options(
        add_wait_options(
            add_subcommand_for_run("hosts", does, "drain gpu3", "ACTION HOST", about),
            "no limit for `drain`",
        )
    )
    _add_gc_options(
        verb("gc", "find orphaned machines, or free disk space", "old.toml --yes", data)
    )


def _add_accept_options(parser: Parser) -> None:
    add = parser.add_argument
    add("-y", "--yes", action="store_true", help="do not ask for confirmation")
    add("--undo", action="store_true", help="withdraw the latest acceptance of these jobs")


def _add_restart_options(parser: Parser) -> None:
    add = parser.add_argument
    add("--failed", action="store_true", help="restart only the jobs that have failed")
    about = "restart services on new machines with the current inputs; only their outputs are kept"
    add("--new-machine", action="store_true", help=about)
    about = "restart the background reconciler with the edited file, instead of nodes"
    add("--reconciler", action="store_true", help=about)
    add(
        "-y",
        "--yes",
        action="store_true",
        help="with --new-machine or --reconciler: rent without asking",
    )


def _add_logs_options(logs: Parser) -> None:
    about = "show the output from before the last restart"
    logs.add_argument("-p", "--previous", action="store_true", help=about)
    about = "also show earlier tries, and the runs that `up --resume` has continued"
    logs.add_argument("--all", action="store_true", help=about)
    logs.add_argument("-t", "--timestamps", action="store_true", help="show the time of each line")


def _add_results_options(parser: Parser) -> None:
    add = parser.add_argument
    more = partial(add, action="append")
    add("-a", "--all", action="store_true", help="compare all runs of this project")
    more(
        "--sort", metavar="COLUMN", help="sort by this column, smallest first; repeat to break ties"
    )
    add("--descending", action="store_true", help="with --sort: put the largest value first")
    add("--top", type=positive, metavar="N", help="show only the first N rows, after any sorting")
    more(
        "--columns", metavar="A,B", help="show only these columns, such as loss.min; wildcards work"
    )
    more(
        "--mean-over",
        metavar="SETTING",
        help="average rows that differ only in this setting, such as seed",
    )
    add("--csv", action="store_true", help="print the table as CSV")


def _add_hosts_options(parser: Parser) -> None:
    about = "with `drain`: stop running jobs too, and restart them on other hosts"
    parser.add_argument("--force", action="store_true", help=about)


def _add_ps_options(parser: Parser) -> None:
    about = "also list ended runs, with their commands and outputs"
    parser.add_argument("-a", "--all", action="store_true", help=about)
    _add_controller_option(parser, "list the runs of this controller")


def _add_gc_options(parser: Parser) -> None:
    add = parser.add_argument
    add("files", nargs="*", metavar="FILE", help="also search the providers of this shape file")
    add("-y", "--yes", action="store_true", help="remove the orphaned machines that are found")
    about = "list disk usage instead of machines; --yes removes unused environments and caches"
    add("--disk", action="store_true", help=about)
    _add_provider_option(parser)
    about = "remove these machines, which have the file's run name but another owner"
    add("--machine", dest="machines", nargs="+", default=[], metavar="ID", help=about)
    about = "stop checking these SSH hosts for old nodes, or these controllers for runs"
    add("--forget", nargs="+", default=[], metavar="HOST", help=about)


def _add_run_options(parser: Parser) -> None:
    """Add the options of the `run` subcommand.  Most mirror a group setting of the shape file."""
    add = parser.add_argument
    add("command", nargs=argparse.REMAINDER, metavar="COMMAND", help="a program and its arguments")
    add("-n", "--count", type=count, default=1, metavar="N", help="the number of nodes; default: 1")
    about = "run as a gang, with RANK, WORLD_SIZE and MASTER_ADDR"
    add("--together", action="store_true", help=about)
    add("--parallel", type=count, metavar="N", help="run at most N nodes at a time")
    add(
        "--gpu",
        metavar="MODEL:N",
        help="the GPUs to reserve for each node, such as 1, A100 or A100:2",
    )
    add("--ignore-gpu-use", action="store_true", help="also use GPUs that other programs are using")
    add(
        "--retries",
        type=count,
        default=0,
        metavar="N",
        help="how many times to retry a failed job; default: 0",
    )
    add(
        "--time-limit",
        type=duration,
        metavar="TIME",
        help="stop and fail a try that runs longer than this",
    )
    many = partial(add, action="append", default=[])
    about = "run one task for each combination of values; write '$NAME' in the command to use one"
    many("--matrix", metavar="NAME=A,B", help=about)
    many(
        "-e",
        "--env",
        metavar="NAME[=TEXT]",
        help="set an environment variable; NAME alone passes on your value",
    )
    many("--secret", metavar="NAME", help="pass on an environment variable, and mask its value")
    many("--env-file", metavar="FILE", help="read environment variables from this .env file")
    add(
        "--inherit-env",
        action=argparse.BooleanOptionalAction,
        help="pass on your whole environment; default: yes, for nodes on this machine",
    )
    many(
        "--allow",
        metavar="HAZARD",
        help="run in spite of this hazard, whose name the refusal gives",
    )
    many(
        "--hosts",
        metavar="HOST,...",
        help="run one node on each SSH host, in a copy of the current folder",
    )
    _add_provider_option(
        parser, f"run on this provider from {PROJECT_FILE}, or on a kind such as slurm"
    )
    add("--copy", metavar="FOLDER", help="run each node in its own copy of this folder")
    add("--setup", metavar="LINE", help="run this shell command first, once on each machine")
    add(
        "--reuse",
        action="store_true",
        help="with --hosts: run tasks one after another on machines that are set up once",
    )
    warm = "with --reuse and --name: keep idle machines this long for the next run"
    add("--idle-timeout", type=duration, metavar="TIME", help=warm)
    add(
        "--setup-time", type=duration, metavar="TIME", help="the time limit of --setup; default: 1h"
    )
    many(
        "--inputs",
        metavar="[NAME=]PATH",
        help="send this file or folder to each node; may be repeated",
    )
    many(
        "--outputs",
        metavar="PATH",
        help="fetch this file or folder to outputs/NODE/; may be repeated",
    )
    many("--checkpoints", metavar="PATH", help="like --outputs, but also copied while the job runs")
    add(
        "--checkpoint-every",
        type=duration,
        metavar="TIME",
        help="how often to copy checkpoints; default: 10m",
    )
    about = "the JSON, CSV or TensorBoard files from which `results` reads metrics"
    add("--summary", dest="summary_file", metavar="FILE", help=about)
    many(
        "--scalars",
        metavar="NAME=TEXT",
        help="read a metric from printed lines, as in 'loss=val loss {}'",
    )
    add("--outputs-to", metavar="FOLDER", help="fetch outputs to FOLDER/NODE/; default: outputs")
    many(
        "--notify",
        metavar="TARGET",
        help="notify this webhook (env:NAME) or command when the run ends",
    )
    _add_controller_option(
        parser, "run the reconciler on this controller, with --hosts or --provider"
    )
    add("-d", "--detach", action="store_true", help="start in the background, and return")
    add("--no-wait", action="store_true", help="with -d: do not wait for the nodes to start")
    add("--name", help="the name of the run; default: a generated name")
    _add_resume_options(parser, "with --name: run")
    add("--failed", action="store_true", help="like --resume, but fail if there is no earlier run")
    add(
        "--metrics",
        metavar="ADDRESS",
        help="serve Prometheus metrics at this address, such as 127.0.0.1:9464",
    )
    add = parser.add_mutually_exclusive_group().add_argument
    add("-q", "--quiet", action="store_true", help="show only the nodes' output, and failures")
    add(
        "-v",
        "--verbose",
        action="count",
        default=0,
        help="also show events and the reconciler's log",
    )
    parser.set_defaults(
        once=True,
        logs=True,
        drain_timeout=DRAIN_TIMEOUT,
        **dict.fromkeys(("watch", "service", "keep", "handed_over", "only_takes_over"), False),
        **dict.fromkeys(("timeout", "unattended", "run", "report_to", "finish", "pass_of")),
        **dict.fromkeys(("trace", "log_file")),
    )


def _add_exec_subcommands(verb: _AddVerb, data: Parser) -> None:
    """Add the subcommands that access a running node: `exec`, `cp` and `port-forward`."""
    run = Parser(add_help=False)
    run_of_cp = Parser(add_help=False)
    for parser, names in (run, ["-r", "--run"]), (run_of_cp, ["--run"]):
        add = parser.add_argument
        add(*names, help="the name of the run; default: this project's run")
        add("-q", "--quiet", action="store_true", help="show only errors and failures")
    work = Parser(add_help=False)
    about = f"work on at most N nodes of a group at a time; default: {PARALLEL}"
    work.add_argument("--parallel", type=positive, metavar="N", help=about)
    about = "the time limit for each node; default: none"
    work.add_argument("--timeout", type=duration, metavar="TIME", help=about)

    does = "run a command or a shell in a node or group"
    new = verb("exec", does, "worker-0 -- nvidia-smi -L", data, run, work)
    new.usage, new.takes_command = "%(prog)s [OPTIONS] [RUN] NODE [-- COMMAND ...]", True
    about = "a node or group, then `--` and the command; default: a shell"
    new.add_argument("names", nargs="*", metavar="NODE", help=about)
    add = new.add_mutually_exclusive_group().add_argument
    add(
        "-t", "--tty", action="store_true", default=None, help="allocate a terminal, even in a pipe"
    )
    add(
        "-T",
        "--no-tty",
        action="store_false",
        default=None,
        dest="tty",
        help="do not allocate a terminal",
    )
    add = new.add_mutually_exclusive_group().add_argument
    add(
        "-i",
        "--stdin",
        action="store_true",
        default=True,
        help="pass stdin to the command (the default)",
    )
    add("-n", "--no-stdin", action="store_false", dest="stdin", help="do not read stdin")

    does = "copy files to or from a node or group"
    new = verb("cp", does, "worker-0:runs .", data, run_of_cp, work)
    about = "ignored; accepted for compatibility with scp"
    new.add_argument(
        "-r", "-R", action=_IgnoredFlag, nargs=0, default=argparse.SUPPRESS, help=about
    )
    new.usage = "%(prog)s [OPTIONS] SOURCE ... TARGET"
    about = "a local path, or NODE:PATH relative to the node's folder; folders are copied whole"
    new.add_argument("names", nargs="*", metavar="PATH", help=about)

    does = "forward local ports to a node"
    new = verb("port-forward", does, "worker-0 8888 16006:6006", data, run)
    new.usage = "%(prog)s [OPTIONS] [RUN] NODE [LOCAL:]PORT ..."
    about = "the node, then each port as PORT or LOCAL:PORT; a LOCAL of 0 picks a free port"
    new.add_argument("names", nargs="*", metavar="NODE PORT", help=about)


def _add_controller_option(parser: Parser, does: str) -> None:
    about = f"{does}; HOST is an SSH host"
    parser.add_argument("-H", "--controller", type=host, metavar="HOST", help=about)


def _add_file_argument(parser: Parser, name: str, **rest: Any) -> None:  # noqa: ANN401  # as in argparse
    """Add an optional argument for a shape file."""
    about = f"a shape file in TOML, YAML or JSON; default: {PROJECT_FILE}"
    parser.add_argument(name, metavar="[FILE]", help=about, **rest).required = False


class _NoOpParser(Parser):
    """Stands in for the parser of a subcommand that was not chosen, and drops its arguments."""

    def __init__(self) -> None:
        # Skip the base class's constructor, which wastes time searching the disk for translations.
        pass

    def _ignore_call(self, *_given: object, **_named: object) -> Any:  # noqa: ANN401  # types vary
        """Ignore a parser call such as `add_argument`, and return `self` to allow more calls."""
        return self

    add_argument = add_argument_group = add_mutually_exclusive_group = set_defaults = _ignore_call


class _IgnoredFlag(argparse.Action):
    """An argparse action for a flag that is accepted but has no effect."""

    def __call__(self, *_given: object, **_named: object) -> None:
        pass


# The parsers below are named with nouns, because argparse shows their names in its errors, as in
# "invalid duration value".


def duration(text: str) -> timedelta:
    """Parse a duration with units, such as "2m", or in seconds, such as "120"."""
    return parse_duration_text(text)


def unattended(text: str) -> Unattended:
    """Parse the option that says how long nodes keep running without a reconciler: a duration, or
    the word "finish".
    """
    return FINISH if text == FINISH else parse_duration_text(text)


def operation(text: str) -> str:
    """Normalize an operation id, typed as `3,1` or `op(3,1)`, to `op(3,1)`.  Raises ValueError."""
    match = re.fullmatch(r"(?:op)?\(?(\d{1,20}),\s*(\d{1,20})\)?", text.strip())
    if match is None:
        raise ValueError
    return f"op({int(match[1])},{int(match[2])})"


def host(text: str) -> str:
    """Parse an SSH host name for argparse.  Raises ValueError if the name is invalid."""
    host_names.parse_host(text)
    return text


def _parse_nonempty_name(text: str) -> str:
    """Parse a name on the command line, which must not be empty."""
    # Reject an empty name.  Otherwise `--provider "$UNSET"` would count as no provider, and the
    # jobs would start on this machine.
    if not text:
        raise argparse.ArgumentTypeError("expected a name, found nothing")
    return text


def count(text: str) -> int:
    """Parse a non-negative integer for argparse, which shows this function's name in errors."""
    if not text.isdecimal():
        raise ValueError
    return int(text)


def positive(text: str) -> int:
    """Parse a positive integer."""
    if not text.isdecimal() or not int(text):
        raise ValueError
    return int(text)
