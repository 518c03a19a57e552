"""The subcommand `hosts`: shows the hosts of a run, and takes them out of use."""

from collections import Counter
from collections.abc import Iterator, Sequence

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.exit_codes import DONE
from cluster_reconciler.actors.interfaces.cli.output import Output, as_json
from cluster_reconciler.actors.interfaces.cli.running.reporting import (
    progress_printer,
    with_error_reporting,
)
from cluster_reconciler.actors.interfaces.cli.running.tables import format_table
from cluster_reconciler.actors.interfaces.cli.suggestions import CommandSuggestions
from cluster_reconciler.actors.runs.control.api import protocol
from cluster_reconciler.actors.runs.control.api.host_reports import HostList, HostView
from cluster_reconciler.actors.runs.control.client import hosts as control
from cluster_reconciler.actors.runs.control.client.connection import Connection
from cluster_reconciler.actors.runs.control.client.hosts import services_awaiting_capacity
from cluster_reconciler.actors.runs.control.client.selection import (
    current_project_file,
    find_run,
    hint,
)
from cluster_reconciler.actors.runs.control.errors import NoAnswer, NotUp, RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.archive import is_archived
from cluster_reconciler.actors.runs.control.run_dir.stored import RunFiles, as_folder
from cluster_reconciler.actors.runs.manager.given_up import clean_up_abandoned_nodes
from cluster_reconciler.actors.system.text import counted, printable
from cluster_reconciler.executors.fleet import HostGpu
from cluster_reconciler.executors.support.text import closest_match, join_first_few
lazy from cluster_reconciler.actors.interfaces.cli.log import log_to_stderr
lazy from cluster_reconciler.actors.runs.manager.hosts import answer_hosts_without_reconciler

_ACTION_SYNONYMS = {
    "cordon": "drain",
    **dict.fromkeys(("uncordon", "undrain", "enable", "up"), "resume"),
    **dict.fromkeys(("down", "dead", "rm", "remove"), "gone"),
}
"""Maps words that other tools use, such as `cordon`, to the equivalent action of the `hosts`
subcommand, for "did you mean" hints.
"""
_ONLY_LOGINS = "failed logins are tried again; to put a host back into use, add its name"

Request = protocol.Hosts | protocol.MarkHosts


@with_error_reporting
def hosts(options: Options, output: Output) -> int:
    """List hosts or change their state.  This works even without a reconciler or a run."""
    name, request = _parse_arguments(options)
    folder = _find_run_files(name)
    if folder is not None:
        output.complete_commands = CommandSuggestions(folder).add_run_to_commands
    listing = HostList(())
    try:
        if folder is None or as_folder(folder).pid() is None:
            listing = _list_or_mark_hosts_directly(request, folder, options, output)
        else:
            listing = _list_or_mark_via_reconciler(
                request, Connection(folder, progress_printer(options, output)), options
            )
        if options.json:
            output.data(as_json(listing))
        elif isinstance(request, protocol.Hosts):
            output.report(output.complete_commands("\n".join(host_lines(listing.hosts))))
        elif not options.quiet:
            lines = (
                printable(_describe_host_change(host, folder)) for host in listing.changed_hosts()
            )
            output.report(output.complete_commands("\n".join(lines) or _ONLY_LOGINS))
    finally:
        # Report nodes that were abandoned on hosts.  Do this in `finally`, because the listing
        # above raises an error if the run has no hosts left.
        if folder is not None and isinstance(request, protocol.Hosts):
            output.inform_escaped(*clean_up_abandoned_nodes(as_folder(folder), listing.hosts))
    if isinstance(request, protocol.MarkHosts) and not options.quiet and folder is not None:
        output.inform_escaped(*_pending_change_warnings(folder, request))
    return DONE


def _parse_arguments(options: Options) -> tuple[str | None, Request]:
    """Parse the arguments of the `hosts` subcommand into (run name, request to list or change
    hosts).
    """
    name = options.run
    words = list(options.names)
    is_action = bool(words) and words[0] in control.ACTIONS
    if name is None and words and not is_action and {*words[1:2]} <= control.ACTIONS.keys():
        name = words.pop(0)
    action = words[0] if words else None
    if action is not None and action not in control.ACTIONS:
        near = _ACTION_SYNONYMS.get(action) or closest_match(action, [*control.ACTIONS])
        meant = f" (did you mean {near}?)" if near else ""
        raise RequestRefused(f"expected drain, gone or resume after `hosts`, found {action}{meant}")
    if options.force and action != "drain":
        raise RequestRefused("--force can only be used with `hosts drain`")
    if action is None:
        return name, protocol.Hosts()
    if not words[1:] and action != "resume":
        raise RequestRefused(f"missing host name; example: `hosts {action} gpu1`")
    return name, protocol.MarkHosts(tuple(words[1:]), control.ACTIONS[action], options.force)


def _find_run_files(name: str | None) -> RunFiles | None:
    """Return the run's folder, or None if the current project has no current or ended run."""
    try:
        return find_run(name, ended=True)
    except NotUp:
        if name is not None or current_project_file() is None:
            raise
        return None


def _list_or_mark_via_reconciler(request: Request, run: Connection, options: Options) -> HostList:
    """Ask the reconciler to list hosts or to change their state, and return the list of hosts."""
    if isinstance(request, protocol.Hosts):
        return control.send_hosts_request(run, request)
    try:
        return control.set_host_availability(
            run, request, wait=not options.no_wait, timeout=options.timeout
        )
    except KeyboardInterrupt:
        run.progress(
            control.progress_event(
                "stopped waiting, but Ctrl-C does not undo the change to the hosts; "
                f"run {run.hint('hosts')} to see the progress"
            )
        )
        raise


def _list_or_mark_hosts_directly(
    request: Request, files: RunFiles | None, options: Options, output: Output
) -> HostList:
    """List hosts or change their state directly through the providers, as no reconciler runs."""
    is_up = files is not None and not is_archived(files)
    with log_to_stderr(output, quiet=False):
        listing = answer_hosts_without_reconciler(request, files)
    if files is None or not is_up or isinstance(request, protocol.Hosts):
        return listing
    run = Connection(files, progress_printer(options, output))
    # If a reconciler has started in the meantime, send it the request too.  It may have missed the
    # change that was just saved.
    if run.folder.pid() is not None:
        return _list_or_mark_via_reconciler(request, run, options)
    if (
        request.mark == "drained"
        and not options.no_wait
        and (left := control.remaining_nodes_text(listing))
    ):
        raise NoAnswer(
            f"the drain cannot finish: {left}, and moving nodes needs a running reconciler; "
            f"{run.no_reconciler_message()}"
        )
    return listing


def _describe_host_change(host: HostView, files: RunFiles | None) -> str:
    """Describe a host's state after the user has taken it out of use, or put it back."""
    resume = hint(files, "hosts resume", host.name) if files else f"`hosts resume {host.name}`"
    if host.state == "gone":
        return f"{host.name} is declared gone; if it returns, its old nodes are ended"
    if host.state == "draining":
        return f"{host.name} gets no new nodes, and still has {join_first_few(host.nodes)}"
    if host.state != "drained":
        silent = f", but does not answer: {host.cause}" if host.cause else ""
        # The `hosts` subcommand also accepts a provider's name.  Resuming a provider does not retry
        # the tasks that failed on it, so suggest `restart --failed`.
        if host.name == host.provider:
            return f"{host.name} is in use{silent}; `restart --failed` repeats the failed jobs"
        return f"{host.name} is in use{silent}"
    if host.cause:
        empty = "gets no new nodes, and does not answer"
    elif host.others:
        empty = f"has no node of this run, but other runs hold {counted(host.others, 'slot')}"
    else:
        empty = "is empty"
    return f"{host.name} {empty}; {resume} puts it back into use"


def _pending_change_warnings(files: RunFiles, request: protocol.MarkHosts) -> Iterator[str]:
    """Yield a warning if the run cannot fully act on a change made with the `hosts` subcommand.

    That happens if the run's reconciler is not running, or if some services now fit on no host.
    Lack of capacity is not reported after `hosts resume`, because the services have not tried the
    resumed host yet.
    """
    run = Connection(files, None)
    if run.has_ended():
        return
    if (status := control.live_status(run)) is None:
        if not run.has_ended():
            yield run.no_reconciler_message()
    elif (
        request.mark
        and status.run.state == "running"
        and (nodes := services_awaiting_capacity(status))
    ):
        yield (
            f"no host has capacity for {join_first_few(nodes)} now; "
            f"{run.hint('status')} shows details"
        )


def host_lines(views: Sequence[HostView]) -> Iterator[str]:
    """Yield a table of the hosts without empty columns, with each host's error below its row."""
    several = len({host.provider for host in views}) > 1
    cells: dict[str, list[str | None]] = {
        "HOST": [host.name for host in views],
        "PROVIDER": [host.provider if several else None for host in views],
        "STATE": [host.state for host in views],
        "SLOTS": [_slots_text(host) for host in views],
        "GPUS": [_gpus_text(host.gpus) for host in views],
        "LABELS": [",".join(host.labels) or None for host in views],
        "NODES": [_nodes_on_host_text(host) for host in views],
    }
    shown = {key: column for key, column in cells.items() if any(column) or key == "NODES"}
    heading, *rows = format_table([*shown], [*zip(*shown.values(), strict=True)]).split("\n")
    yield heading
    for host, row in zip(views, rows, strict=True):
        yield row
        if host.cause:
            yield f"    {printable(host.cause)}"
        if host.kept_outputs:
            yield printable(
                f"    keeps outputs that were not fetched: {join_first_few(host.kept_outputs)}"
            )


def _slots_text(host: HostView) -> str:
    """Format how many of a host's slots (places for nodes) are in use, such as `2/4`.

    Nodes that reserve GPUs instead of a slot are counted separately: `2/4 +1 on GPUs`.
    """
    if host.cause:
        return f"?/{host.slots}"
    own = {*host.nodes, *host.kept_for} - {*host.downloading}
    beside = len(own) + host.others - host.slots_taken
    slots = f"{host.slots_taken}/{host.slots}"
    return f"{slots} +{beside} on GPUs" if beside > 0 and host.gpus else slots


def _gpus_text(gpus: Sequence[HostGpu]) -> str | None:
    """Summarize a host's GPUs by model, such as `4 x A100 (1 free)`."""
    free = Counter(gpu.model for gpu in gpus if not gpu.used_by)
    models = Counter(gpu.model for gpu in gpus).items()
    return ", ".join(f"{count} x {model} ({free[model]} free)" for model, count in models) or None


def _nodes_on_host_text(host: HostView) -> str | None:
    kept = (f"{node} (restarting)" for node in host.kept_for if node not in host.nodes)
    others = [f"{host.others} of other runs"] if host.others else []
    nodes = (f"{node} (downloading)" if node in host.downloading else node for node in host.nodes)
    return ", ".join([*nodes, *kept, *others]) or None
