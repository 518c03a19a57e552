"""The subcommand `hosts`: shows the hosts of a run, and takes them out of use."""

from collections import Counter
from collections.abc import Iterator, Sequence

from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.cli.exit_codes import DONE
from cluster_reconciler.actors.cli.output import Output, as_json
from cluster_reconciler.actors.cli.running.reporting import progress, reported
from cluster_reconciler.actors.cli.running.tables import table
from cluster_reconciler.actors.control.api import protocol
from cluster_reconciler.actors.control.api.host_reports import HostList, HostView
from cluster_reconciler.actors.control.client import hosts as control
from cluster_reconciler.actors.control.client.connection import Connection
from cluster_reconciler.actors.control.client.hosts import waiting_for_capacity
from cluster_reconciler.actors.control.client.selection import current_project, find_run, hint
from cluster_reconciler.actors.control.errors import NoAnswer, NotUp, RequestRefused
from cluster_reconciler.actors.control.run_dir.archive import is_archived
from cluster_reconciler.actors.control.run_dir.stored import RunFiles, as_folder
from cluster_reconciler.actors.service.given_up import check_given_up
from cluster_reconciler.actors.system.text import counted, printable
from cluster_reconciler.executors.fleet import HostGpu
from cluster_reconciler.executors.text import nearest, some

_ELSEWHERE = {
    "cordon": "drain",
    **dict.fromkeys(("uncordon", "undrain", "enable", "up"), "resume"),
    **dict.fromkeys(("down", "dead", "rm", "remove"), "gone"),
}
"""Maps words that other tools use, such as `cordon`, to the equivalent action of the `hosts`
subcommand, for "did you mean" hints.
"""

Request = protocol.Hosts | protocol.MarkHosts


@reported
def hosts(options: Options, output: Output) -> int:
    """List hosts or change their state.  This works even without a reconciler or a run."""
    name, request = _parsed(options)
    folder = _folder(name)
    listing = HostList(())
    try:
        if folder is None or as_folder(folder).pid() is None:
            listing = _alone(request, folder, options, output)
        else:
            listing = _of_reconciler(
                request, Connection(folder, progress(options, output)), options
            )
        if options.json:
            output.data(as_json(listing))
        elif isinstance(request, protocol.Hosts):
            output.data("\n".join(host_lines(listing.hosts)))
        elif not options.quiet:
            output.data(
                "\n".join(printable(_outcome(host, folder)) for host in listing.of_marked())
            )
    finally:  # Also if the run has no hosts any more.
        if folder is not None and isinstance(request, protocol.Hosts):
            output.inform_escaped(*check_given_up(as_folder(folder), listing.hosts))
    if isinstance(request, protocol.MarkHosts) and not options.quiet and folder is not None:
        output.inform_escaped(*_what_is_left(folder, request))
    return DONE


def _parsed(options: Options) -> tuple[str | None, Request]:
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
        near = _ELSEWHERE.get(action) or nearest(action, [*control.ACTIONS])
        meant = f" (did you mean {near}?)" if near else ""
        raise RequestRefused(f"expected drain, gone or resume, found {action}{meant}")
    if options.force and action != "drain":
        raise RequestRefused("--force goes only with `hosts drain`")
    if action is None:
        return name, protocol.Hosts()
    if not words[1:]:
        raise RequestRefused(f"a host is missing, as in `hosts {action} gpu1`")
    return name, protocol.MarkHosts(tuple(words[1:]), control.ACTIONS[action], options.force)


def _folder(name: str | None) -> RunFiles | None:
    """Return the run's folder, or None if the current project has no current or ended run."""
    try:
        return find_run(name, ended=True)
    except NotUp:
        if name is not None or current_project() is None:
            raise
        return None


def _of_reconciler(request: Request, run: Connection, options: Options) -> HostList:
    if isinstance(request, protocol.Hosts):
        return control.ask(run, request)
    try:
        return control.set_cordon(run, request, wait=not options.no_wait, timeout=options.timeout)
    except KeyboardInterrupt:
        run.progress(control.note(f"Ctrl-C ends only the wait; {run.hint('hosts')} shows more"))
        raise


def _alone(request: Request, files: RunFiles | None, options: Options, output: Output) -> HostList:
    # ruff: noqa: PLC0415  # these are slow to import, and a reconciler's answer needs none
    from cluster_reconciler.actors.cli.log import logging_to
    from cluster_reconciler.actors.service.hosts import answer_alone

    is_up = files is not None and not is_archived(files)
    with logging_to(output, quiet=False):
        listing = answer_alone(request, files)
    if files is None or not is_up or isinstance(request, protocol.Hosts):
        return listing
    run = Connection(files, progress(options, output))
    if run.folder.pid() is not None:  # It has just started, perhaps before the mark was stored.
        return _of_reconciler(request, run, options)
    if request.mark == "drained" and not options.no_wait and (left := control.not_empty(listing)):
        raise NoAnswer(f"{left}, which only a reconciler moves; {run.no_reconciler_message()}")
    return listing


def _outcome(host: HostView, files: RunFiles | None) -> str:
    resume = hint(files, "hosts resume", host.name) if files else f"`hosts resume {host.name}`"
    if host.state == "gone":
        return f"{host.name} is declared gone; if it returns, its old nodes are ended"
    if host.state == "draining":
        return f"{host.name} gets no new nodes, and still has {some(host.nodes)}"
    if host.state != "drained":
        silent = f", but does not answer: {host.cause}" if host.cause else ""
        if host.name == host.provider:  # An entry of a list, whose failed tasks stay failed.
            return f"{host.name} is in use{silent}; `restart --failed` repeats the failed jobs"
        return f"{host.name} is in use{silent}"
    if host.cause:
        empty = "gets no new nodes, and does not answer"
    elif host.others:
        empty = f"has no node of this run, but other runs hold {counted(host.others, 'place')}"
    else:
        empty = "is empty"
    return f"{host.name} {empty}; {resume} takes it back into use"


def _what_is_left(files: RunFiles, request: protocol.MarkHosts) -> Iterator[str]:
    """Yield a warning if the run cannot fully act on a change made with the `hosts` subcommand.

    That happens if the run's reconciler is not running, or if some services now fit on no host.
    Lack of room is not reported after `hosts resume`, because the services have not tried the
    resumed host yet.
    """
    run = Connection(files, None)
    if run.has_ended():
        return
    if (status := control.status_of(run)) is None:
        if not run.has_ended():
            yield run.no_reconciler_message()
    elif request.mark and status.run.state == "running" and (nodes := waiting_for_capacity(status)):
        yield f"no host has room for {some(nodes)} now; {run.hint('status')} tells more"


def host_lines(views: Sequence[HostView]) -> Iterator[str]:
    """Yield a table of the hosts without empty columns, with each host's error below its row."""
    several = len({host.provider for host in views}) > 1
    cells: dict[str, list[str | None]] = {
        "HOST": [host.name for host in views],
        "PROVIDER": [host.provider if several else None for host in views],
        "STATE": [host.state for host in views],
        "SLOTS": [_slots(host) for host in views],
        "GPUS": [_gpus(host.gpus) for host in views],
        "LABELS": [",".join(host.labels) or None for host in views],
        "NODES": [_nodes(host) for host in views],
    }
    shown = {key: column for key, column in cells.items() if any(column) or key == "NODES"}
    heading, *rows = table([*shown], [*zip(*shown.values(), strict=True)]).split("\n")
    yield heading
    for host, row in zip(views, rows, strict=True):
        yield row
        if host.cause:
            yield f"    {printable(host.cause)}"
        if host.kept_outputs:
            yield printable(f"    keeps outputs that were not fetched: {some(host.kept_outputs)}")


def _slots(host: HostView) -> str:
    """Format how many of a host's slots (places for nodes) are in use, such as `2/4`.

    Nodes that reserve GPUs instead of a slot are counted separately: `2/4 +1 on GPUs`.
    """
    if host.cause:
        return f"?/{host.slots}"
    beside = len({*host.nodes, *host.kept_for}) + host.others - host.slots_taken
    slots = f"{host.slots_taken}/{host.slots}"
    return f"{slots} +{beside} on GPUs" if beside > 0 and host.gpus else slots


def _gpus(gpus: Sequence[HostGpu]) -> str | None:
    """Summarize a host's GPUs by model, such as `4 x A100 (1 free)`."""
    free = Counter(gpu.model for gpu in gpus if not gpu.used_by)
    models = Counter(gpu.model for gpu in gpus).items()
    return ", ".join(f"{count} x {model} ({free[model]} free)" for model, count in models) or None


def _nodes(host: HostView) -> str | None:
    kept = (f"{node} (restarting)" for node in host.kept_for if node not in host.nodes)
    others = [f"{host.others} of other runs"] if host.others else []
    return ", ".join([*host.nodes, *kept, *others]) or None
