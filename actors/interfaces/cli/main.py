"""The entry point: parses the command line, runs a subcommand, and reports errors in one line."""

import atexit
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import redirect_stderr, suppress
from functools import partial
from importlib import import_module
lazy from importlib.metadata import version

from cluster_reconciler.actors.interfaces.cli import exit_codes
from cluster_reconciler.actors.interfaces.cli.arguments import Options, Verb, make_parser
from cluster_reconciler.actors.interfaces.cli.output import (
    Output,
    as_json,
    open_missing_std_streams,
)
from cluster_reconciler.actors.interfaces.cli.usage import PROGRAM, VERBS, WrongUsage
lazy from cluster_reconciler.actors.interfaces.cli.controller.route import (
    forwarding_handler,
    report_startup_error,
)
lazy from cluster_reconciler.actors.runs.control.client import launch, standby
lazy from cluster_reconciler.actors.runs.control.errors import RequestRefused
lazy from cluster_reconciler.executors.providers import extras
lazy from cluster_reconciler.executors.providers.state_dir import foreign_state_refusal
lazy from cluster_reconciler.executors.redaction import secret_words

_MODULES = {
    **dict.fromkeys(("ps", "status", "logs", "events", "wait", "down", "fetch"), "running.command"),
    **dict.fromkeys(("apply", "scale", "restart", "stop", "start", "results"), "running.command"),
    **dict.fromkeys(("trace", "replay"), "trace.command"),
    **dict.fromkeys(("doctor", "offers"), "preflight"),
    "init": "init.command",
    "up": "up.command",
    "cancel": "running.command",
    "gc": "running.gc",
    "hosts": "running.hosts",
    "exec": "exec.commands",
    "cp": "exec.files",
    "port-forward": "exec.ports",
}
"""Maps each subcommand to the module that implements it, unless the module has the same name.

Only the chosen subcommand's module is imported, so that the program starts quickly.
"""
_WITHOUT_STATE = {"schema", "validate", "trace", "replay"}
"""The subcommands that work even if the state directory belongs to an untrusted user."""


def main(
    arguments: Sequence[str] | None = None,
    *,
    exit_now: Callable[[int], object] | None = None,
    imported: Callable[[], object] = bool,
    choose: Callable[[Options], Verb | None] | None = None,
    may_fork: bool = False,
) -> int:
    """Run the command-line program with `arguments` (by default `sys.argv`), and return its exit
    code.

    The other parameters are optional hooks:

    - `exit_now(code)`, such as `os._exit`, ends the process without Python's slow shutdown.
    - `imported()` is called once the subcommand's module has been imported.
    - `choose(options)` may return a function to run in place of the subcommand.  The default
      forwards the subcommand to a controller host if the run is managed there.

    With `may_fork`, `up -d` forks its reconciler, and this function returns in that process too.
    """
    words = list(sys.argv[1:] if arguments is None else arguments)
    open_missing_std_streams()
    output = Output(colour="--no-color" not in words)
    try:
        rerun = partial(main, exit_now=exit_now, imported=imported) if may_fork else None
        code = _parse_and_run(
            words, output, imported, choose or partial(_forwarding_handler, words), rerun
        )
    except SystemExit:
        # Report success, because argparse raises SystemExit after printing the help.
        return exit_codes.DONE
    except WrongUsage as wrong:
        output.inform(str(wrong))
        if "--json" in words:
            output.data(as_json(wrong.args[0]))
        return exit_codes.INVALID
    except KeyboardInterrupt:
        return exit_codes.signal_exit_code(signal.SIGINT)
    except Exception as error:
        # Print one line instead of a traceback, unless `-vv` was given.
        output.inform(_describe_unexpected_error(error))
        if "-vv" in words or "-vvv" in words:
            raise
        return exit_codes.LEFT_OR_DIED
    if output.failure is not None and code != exit_codes.LEFT_OR_DIED:
        is_closed = isinstance(output.failure, BrokenPipeError)
        code = exit_codes.READER_GONE if is_closed else exit_codes.LEFT_OR_DIED
    if output.passes_code_on and exit_now is not None:
        exit_now(code)
    if output.last_step is not None:
        output.last_step()
        if exit_now is not None and code != exit_codes.signal_exit_code(signal.SIGINT):
            exit_now(code)
    if output.exits_quickly and exit_now is not None and code == exit_codes.DONE:
        _exit_quickly(exit_now)
    return code


def _describe_unexpected_error(error: Exception) -> str:
    if cause := extras.missing_dependency_message(error):
        return f"{cause}; {extras.reinstall_advice()}"
    return f"internal error: {type(error).__name__}: {error}; please report it"


def _parse_and_run(
    words: list[str],
    output: Output,
    imported: Callable[[], object],
    choose: Callable[[Options], Verb | None],
    run_in_fork: Callable[[list[str]], int] | None,
) -> int:
    """Parse the command line `words`, run the subcommand, and return the exit code.

    `main` describes the hooks `imported` and `choose`.  `run_in_fork` runs the reconciler in the
    process that `up -d` forks.
    """
    if words[:1] == ["help"]:
        # Put `--help` directly after the subcommand's name.  At the end of the line, `init` and
        # `run` would treat it as part of the user's command.
        topics = [word for word in words if word != "help" and not word.startswith("-")]
        words = [*topics[:1], "--help", *words]
    parser = make_parser(only=words[0] if words and words[0] in VERBS else None)
    for subparser in (parser, *parser.verbs.values()):
        subparser.color = "--no-color" not in words
    options = parser.parse_args(words, Options())
    if options.version:
        output.data(f"{PROGRAM} {version(PROGRAM)} (Python {sys.version.split()[0]})")
    elif options.completion:
        output.data(parser.completion_script(options.completion))
    elif options.verb is None:
        parser.error(f"expected a subcommand: {', '.join(parser.verbs)}")
    elif conflict := _option_conflict_error(options):
        parser.error(conflict)
    elif options.verb not in _WITHOUT_STATE and (refusal := foreign_state_refusal()):
        return report_startup_error(RequestRefused(refusal), options, output)
    else:
        forwarding = choose(options)
        verb = forwarding or _import_local_handler(options.verb, options)
        call = partial(_call_subcommand, verb, options, output, imported)
        # Let `status` and `results` exit without Python's shutdown, which takes 5 % of their time.
        # That is safe, because these subcommands write no file at exit.
        output.exits_quickly = not forwarding and options.verb in {"status", "results"}
        # Fork the background reconciler only for `up -d`, and not for `run -d`.  A fork keeps its
        # parent's command line, so secrets in the arguments of `run` would stay visible in `ps`.
        if run_in_fork and not forwarding and options.verb == "up" and options.detach:
            return _call_with_forked_reconciler(call, run_in_fork, output)
        return call()
    return exit_codes.DONE


def _option_conflict_error(options: Options) -> str:
    """Return the error for options that do not work together, or "" if there are none."""
    if options.disk and (options.machines or options.forget):
        return "--disk cannot be combined with --machine or --forget; run `gc` separately for each"
    if options.verb not in {"up", "run"}:
        return ""
    if options.no_wait and not options.detach:
        return "--no-wait needs -d, which keeps the run in the background"
    if options.rerun and options.failed:
        return "--rerun with --failed: leave out --failed, since the failed jobs run anyway"
    # `up -d` passes `--service` and `--report-to` to its background reconciler.  Allow `--rerun` in
    # that case, because nothing restarts that process automatically.
    is_users_service = options.verb == "up" and options.service and options.report_to is None
    if options.rerun and is_users_service:
        return "--rerun with --service would repeat the jobs at each restart; use -d"
    return ""


def _forwarding_handler(words: list[str], options: Options) -> Verb | None:
    """Return the function that forwards this subcommand to a controller, or None to run it here."""
    may_involve_controller = "run" in options or options.verb in {"ps", "gc", "doctor", "offers"}
    if not may_involve_controller:
        return None
    return forwarding_handler(words, options)


def _call_subcommand(
    verb: Verb, options: Options, output: Output, imported: Callable[[], object]
) -> int:
    """Run the subcommand's function `verb`, and return its exit code.

    First call `imported`, which tells the program that the subcommand's modules are loaded.
    """
    imported()
    # Make Ctrl-C raise KeyboardInterrupt again.  `program.py` removed Python's SIGINT handler at
    # startup, so that Ctrl-C during the imports would just end the process.
    if signal.getsignal(signal.SIGINT) == signal.SIG_DFL:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    return verb(options, output)


def _call_with_forked_reconciler(
    call: Callable[[], int], run_in_fork: Callable[[list[str]], int], output: Output
) -> int:
    """Fork a process that waits to become the run's reconciler, and run `call` in the parent."""
    # This dummy call compiles the regular expressions that mask secrets.  Doing so before the fork
    # saves the parent and the child from each compiling them.
    secret_words.mask_secret_arguments(["word"])
    if order := standby.fork_standby():
        # Set `sys.stderr` to None during the import, so that loguru does not add its default log
        # handler.  Adding that handler is slow, and `up` would remove it anyway.
        with redirect_stderr(None):
            import_module("loguru")
        return run_in_fork(launch.background_reconciler_args(*order))
    # Let this parent process exit without Python's shutdown.  The shutdown writes to memory that is
    # shared with the forked reconciler, which forces the kernel to copy those pages.
    output.exits_quickly = True
    try:
        return call()
    finally:
        standby.stop_unused_standby()


def _exit_quickly(exit_now: Callable[[int], object]) -> None:
    """Run the `atexit` handlers, then exit with code 0 without the rest of Python's shutdown.

    The log and plug-ins rely on those handlers.

    Return if buffered output cannot be written, so that Python reports it as usual.
    """
    atexit._run_exitfuncs()
    with suppress(OSError, ValueError):
        sys.stdout.flush()
        sys.stderr.flush()
        exit_now(exit_codes.DONE)


def _import_local_handler(name: str, options: Options) -> Verb:
    """Import and return the function that runs the subcommand `name` on this machine."""
    module_name = "up.detached" if name == "up" and options.detach else _MODULES.get(name, name)
    module = import_module(f"cluster_reconciler.actors.interfaces.cli.{module_name}")
    verb: Verb = getattr(module, name.replace("-", "_"))
    return verb
