"""`restart --reconciler`: replaces a background reconciler, and leaves the nodes running."""

import sys
from functools import partial

from cluster_reconciler.actors.interfaces.cli.arguments import Options, make_parser
from cluster_reconciler.actors.interfaces.cli.log import log_to_stderr
from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.interfaces.cli.running.reporting import (
    print_summary,
    progress_printer,
)
from cluster_reconciler.actors.interfaces.cli.suggestions import CommandSuggestions
from cluster_reconciler.actors.interfaces.cli.up.consent import confirm_price
from cluster_reconciler.actors.interfaces.cli.up.metrics import metrics_address
from cluster_reconciler.actors.runs.control.client.run import Run, connection_of
from cluster_reconciler.actors.runs.control.client.selection import find_run, matching_runs
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.folder import active_run_folders
from cluster_reconciler.actors.runs.manager import run_identity
from cluster_reconciler.actors.runs.shape_files.faults import format_faults, shown_at_start
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape, load
from cluster_reconciler.actors.runs.start.replacement import ReconcilerReplacement
from cluster_reconciler.executors.providers import started_files


def restart_reconciler(options: Options, output: Output) -> int:
    """Run `restart --reconciler`, which replaces the reconciler process and keeps the nodes.

    The old reconciler keeps running until the shape file is checked and the user has accepted any
    price quote.  Afterwards, wait for the nodes as `up -d` does.  Raises ControlError.
    """
    run = Run(find_run(_parse_run_name(options)), progress_printer(options, output))
    folder = connection_of(run).folder
    output.complete_commands = CommandSuggestions(folder).add_run_to_commands
    replacement = ReconcilerReplacement(connection_of(run))
    successor = replacement.successor
    of_up = make_parser(only="up").parse_args(["up", *successor.options], Options())
    metrics_address(of_up)
    started_files.exclude_own_log_from_code()

    provider = folder.origin().default_provider
    loaded = _load_valid_shape(successor.file, provider)
    output.alert(*map(str, shown_at_start(loaded.warnings)))
    with log_to_stderr(output):
        quote = replacement.check_takeover(loaded, of_up.unattended)
    ask = partial(confirm_price, options=options, output=output)
    if quote is not None:
        ask(quote)
    if not run_identity.is_unedited_file(
        run_identity.normalize_for_storage(loaded), _load_valid_shape(loaded.file, provider)
    ):
        raise RequestRefused(f"{loaded.file} has changed since it was checked; repeat the command")

    news = run.news()
    try:
        replacement.swap_reconciler(quote, ask)
    except KeyboardInterrupt:
        output.inform_escaped(
            f"Ctrl-C came during the restart; if {run.hint('status')} shows no reconciler, "
            "machines keep running and may be billed: take over with "
            f"{replacement.start_command_hint()}"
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


def _parse_run_name(options: Options) -> str | None:
    """Return the run name given to `restart --reconciler`, or None if there is none.

    Raises RequestRefused for `--failed`, and for any other positional argument.
    """
    if options.failed:
        raise RequestRefused("--reconciler cannot be combined with --failed")
    name = options.run
    words = list(options.names)
    if name is None and words and matching_runs(active_run_folders(), words[0]):
        name = words.pop(0)
    if words:
        raise RequestRefused(
            f"unexpected argument {words[0]}: --reconciler accepts only the name of a run that is "
            f"up; leave out {words[0]} to restart the reconciler, "
            "or leave out --reconciler to restart nodes"
        )
    return name


def _load_valid_shape(file: str, provider: str) -> LoadedShape:
    loading = load(file, starts=True, provider=provider)
    if loading.loaded is None:
        raise RequestRefused("\n".join(format_faults(loading.faults, sources=sys.stderr.isatty())))
    return loading.loaded
