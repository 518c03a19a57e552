"""`restart --reconciler`: replaces a background reconciler, and leaves the nodes running."""

import sys
from functools import partial

from cluster_reconciler.actors.cli.arguments import Options, make_parser
from cluster_reconciler.actors.cli.log import logging_to
from cluster_reconciler.actors.cli.output import Output
from cluster_reconciler.actors.cli.running.reporting import print_summary, progress
from cluster_reconciler.actors.cli.up.consent import agree
from cluster_reconciler.actors.cli.up.metrics import metrics_address
from cluster_reconciler.actors.control.client.run import Run, connection_of
from cluster_reconciler.actors.control.client.selection import find_run, is_called
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.folder import run_folders
from cluster_reconciler.actors.service import run_identity
from cluster_reconciler.actors.shapes.faults import format_faults
from cluster_reconciler.actors.shapes.shape_file import LoadedShape, load
from cluster_reconciler.actors.start.replacement import Replacement
from cluster_reconciler.executors.providers import started_files


def restart_reconciler(options: Options, output: Output) -> int:
    """Check and quote a takeover, replace the reconciler, and wait as `up -d` does.

    Raises ControlError.  Until the user has agreed, the old reconciler is left alone.
    """
    run = Run(find_run(_run_name(options)), progress(options, output))
    folder = connection_of(run).folder
    replacement = Replacement(connection_of(run))
    successor = replacement.successor
    of_up = make_parser(only="up").parse_args(["up", *successor.options], Options())
    metrics_address(of_up)
    started_files.note_own_log()

    provider = folder.origin().default_provider
    loaded = _load(successor.file, provider)
    for caution in loaded.warnings:
        output.inform(str(caution))
    with logging_to(output):
        quote = replacement.check(loaded, of_up.unattended)
    ask = partial(agree, options=options, output=output)
    if quote is not None:
        ask(quote)
    if not run_identity.is_same(run_identity.settled(loaded), _load(loaded.file, provider)):
        raise RequestRefused(f"{loaded.file} has changed since it was checked; repeat the command")

    news = run.news()
    try:
        replacement.carry_out(quote, ask)
    except KeyboardInterrupt:
        output.inform_escaped(
            f"Ctrl-C came during the restart; if {run.hint('status')} shows no reconciler, "
            f"machines go on and may bill: take over with {replacement.start_command()}"
        )
        raise
    if not options.quiet and (pid := folder.pid()):
        output.inform(f"the reconciler was restarted, and is now process {pid}")
    try:
        if options.no_wait:
            status = run.status(details=False)
        else:
            status = run.wait_after(news, options.timeout)
    except KeyboardInterrupt:
        output.inform_escaped(f"Ctrl-C ends only the wait; {run.hint('status')} shows the run")
        raise
    return print_summary(status, options, output)


def _run_name(options: Options) -> str | None:
    """Return the name of the run, if one is given.  Raises RequestRefused for any other word."""
    if options.failed:
        raise RequestRefused("--reconciler with --failed: expected one of the two")
    name = options.run
    words = list(options.names)
    if name is None and words and any(is_called(folder, words[0]) for folder in run_folders()):
        name = words.pop(0)
    if words:
        raise RequestRefused(
            f"--reconciler restarts no node, and takes only the name of a run that is up; "
            f"leave out {words[0]}, or the option"
        )
    return name


def _load(file: str, provider: str) -> LoadedShape:
    loading = load(file, starts=True, provider=provider)
    if loading.loaded is None:
        raise RequestRefused("\n".join(format_faults(loading.faults, sources=sys.stderr.isatty())))
    return loading.loaded
