"""The entry point: parses the command line, runs a subcommand, and reports errors in one line."""

import atexit
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import redirect_stderr, suppress
from functools import partial
from importlib import import_module

from cluster_reconciler.actors.cli import exit_codes
from cluster_reconciler.actors.cli.arguments import Options, Verb, make_parser
from cluster_reconciler.actors.cli.output import Output, as_json, prepare_streams
from cluster_reconciler.actors.cli.usage import PROGRAM, VERBS, WrongUsage
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.executors.node import trust
from cluster_reconciler.executors.providers.state_dir import foreign_state_refusal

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
"""The subcommands that also work if the state directory is foreign."""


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
    prepare_streams()
    output = Output(colour="--no-color" not in words)
    try:
        rerun = partial(main, exit_now=exit_now, imported=imported) if may_fork else None
        code = _run(words, output, imported, choose or partial(_forwarding, words), rerun)
    except SystemExit:  # argparse has printed the help.
        return exit_codes.DONE
    except WrongUsage as wrong:
        output.inform(str(wrong))
        if "--json" in words:
            output.data(as_json(wrong.args[0]))
        return exit_codes.INVALID
    except KeyboardInterrupt:
        return exit_codes.after_signal(signal.SIGINT)
    except Exception as error:  # users get one line, not a traceback
        output.inform(_text_of(error))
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
        if exit_now is not None and code != exit_codes.after_signal(signal.SIGINT):
            exit_now(code)
    if output.exits_quickly and exit_now is not None and code == exit_codes.DONE:
        _exit_quickly(exit_now)
    return code


def _text_of(error: Exception) -> str:
    from cluster_reconciler.executors.providers import extras  # noqa: PLC0415  # slow

    if cause := extras.missing_dependency(error):
        return f"{cause}; {extras.reinstall_advice()}"
    return f"internal error: {type(error).__name__}: {error}; please report it"


def _run(
    words: list[str],
    output: Output,
    imported: Callable[[], object],
    choose: Callable[[Options], Verb | None],
    run_in_fork: Callable[[list[str]], int] | None,
) -> int:
    if words[:1] == ["help"]:
        # `--help` comes before the other words, or `init` and `run` would take it for a command's.
        topics = [word for word in words if word != "help" and not word.startswith("-")]
        words = [*topics[:1], "--help", *words]
    parser = make_parser(only=words[0] if words and words[0] in VERBS else None)
    for subparser in (parser, *parser.verbs.values()):
        subparser.color = "--no-color" not in words
    options = parser.parse_args(words, Options())
    if options.version:
        from importlib.metadata import version  # noqa: PLC0415  # slow, and only needed here

        output.data(f"{PROGRAM} {version(PROGRAM)} (Python {sys.version.split()[0]})")
    elif options.completion:
        output.data(parser.completion(options.completion))
    elif options.verb is None:
        parser.error(f"expected a verb: {', '.join(parser.verbs)}")
    elif conflict := _conflict_in(options):
        parser.error(conflict)
    elif options.verb not in _WITHOUT_STATE and (refusal := _state_refusal(options)):
        from cluster_reconciler.actors.cli.controller.route import report  # noqa: PLC0415  # slow

        return report(RequestRefused(refusal), options, output)
    else:
        forwarding = choose(options)
        verb = forwarding or _own_verb(options.verb, options)
        call = partial(_call, verb, options, output, imported)
        # These write no file late, and freeing their modules would take a twentieth of their time.
        output.exits_quickly = not forwarding and options.verb in {"status", "results"}
        # Not for `run`: `ps` would show its command line, which may hold secrets, until the end.
        if run_in_fork and not forwarding and options.verb == "up" and options.detach:
            return _with_standby(call, run_in_fork, output)
        return call()
    return exit_codes.DONE


def _conflict_in(options: Options) -> str:
    """Return the error for options that do not work together, or "" if there are none."""
    if options.disk and (options.machines or options.forget):
        return "--disk touches no machine; use --machine and --forget without it"
    if options.verb not in {"up", "run"}:
        return ""
    if options.no_wait and not options.detach:
        return "--no-wait needs -d, which keeps the run in the background"
    if options.rerun and options.failed:
        return "--rerun with --failed: leave out --failed, since the failed jobs run anyway"
    # `up -d` also launches a service, but only once.
    is_users_service = options.verb == "up" and options.service and options.report_to is None
    if options.rerun and is_users_service:
        return "--rerun with --service would repeat the jobs at each restart; use -d"
    return ""


def _forwarding(words: list[str], options: Options) -> Verb | None:
    """Return the function that forwards this subcommand to a controller, or None to run it here."""
    may_involve_controller = "run" in options or options.verb in {"ps", "gc", "doctor", "offers"}
    if not may_involve_controller:
        return None
    from cluster_reconciler.actors.cli.controller.route import verb_for  # noqa: PLC0415  # slow

    return verb_for(words, options)


def _call(verb: Verb, options: Options, output: Output, imported: Callable[[], object]) -> int:
    imported()
    if signal.getsignal(signal.SIGINT) == signal.SIG_DFL:  # See `program`.
        signal.signal(signal.SIGINT, signal.default_int_handler)
    return verb(options, output)


def _with_standby(
    call: Callable[[], int], run_in_fork: Callable[[list[str]], int], output: Output
) -> int:
    """Call the subcommand with a standby process at hand, which runs the reconciler if needed."""
    from cluster_reconciler.actors.control.client import launch, standby  # noqa: PLC0415  # slow
    from cluster_reconciler.executors.redaction import secret_words  # noqa: PLC0415  # slow

    # Both processes mask secrets.  A call before the fork compiles the patterns for that only once.
    secret_words.words_without_secrets(["word"])
    if order := standby.fork():
        # Without a stderr, loguru adds no default sink, which is slow and which `up` would remove.
        with redirect_stderr(None):
            import_module("loguru")
        return run_in_fork(launch.service_words(*order))
    # Python's own shutdown would copy every page that this process shares with the reconciler.
    output.exits_quickly = True
    try:
        return call()
    finally:
        standby.dismiss()


def _exit_quickly(exit_now: Callable[[int], object]) -> None:
    """Exit with success, after the parts of Python's shutdown that the log and plug-ins rely on.

    Return if buffered output cannot be written, so that Python reports it as usual.
    """
    atexit._run_exitfuncs()
    with suppress(OSError, ValueError):
        sys.stdout.flush()
        sys.stderr.flush()
        exit_now(exit_codes.DONE)


def _state_refusal(options: Options) -> str:
    """Return the message that refuses a foreign state directory, or "" if it may be used."""
    if (refusal := foreign_state_refusal()) and (run := getattr(options, "pass_of", None)):
        from cluster_reconciler.executors.providers.slurm import chain  # noqa: PLC0415  # slow

        # Such a job cannot be told what the user trusts, and its `up` has accepted the directory.
        if chain.is_pass_of_earlier_release():
            trust.extend(str(run.parent.parent))
            return foreign_state_refusal()
    return refusal


def _own_verb(name: str, options: Options) -> Verb:
    module_name = "up.detached" if name == "up" and options.detach else _MODULES.get(name, name)
    module = import_module(f"cluster_reconciler.actors.cli.{module_name}")
    verb: Verb = getattr(module, name.replace("-", "_"))
    return verb
