"""Formats runs, nodes and events for people."""

from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from itertools import groupby
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.cli.output import aligned, harmless
from cluster_reconciler.actors.cli.results import SEE_NODE, duration_text, result_lines
from cluster_reconciler.actors.cli.running.uncollected import uncollected
from cluster_reconciler.actors.control.api import costs
from cluster_reconciler.actors.control.api.jobs import (
    NOTHING_TO_RUN,
    ends_for_lack_of_jobs,
    failover_text,
    jobs_of,
    lists_providers,
    open_lines,
    short_path,
    tally,
)
from cluster_reconciler.actors.control.api.reports import (
    GroupView,
    LogLine,
    NodeView,
    RunEvent,
    RunInfo,
    RunStatus,
    SpendView,
    UsageView,
)
from cluster_reconciler.actors.control.api.short_status import all_nodes, job_states, unlisted_in
from cluster_reconciler.actors.control.api.stale_jobs import unwritten_note
from cluster_reconciler.actors.control.client.reader import LAST_LINES
from cluster_reconciler.actors.control.client.selection import current_directory, files_of, hint
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.system.text import counted, listed, printable, size_text
from cluster_reconciler.executors.durations import FINISH, format_duration
from cluster_reconciler.executors.text import shortened, some
from cluster_reconciler.messages import WaitKind
from cluster_reconciler.messages.matrix import row_text
from cluster_reconciler.messages.money import dollars
from cluster_reconciler.messages.uncoded import devices_in

_PROGRAM = "(Python program)"
_DEFAULT_DETAILS = ("gpus", "time_left", "directory", "container")
"""The provider details that `status NODE` shows without `--verbose`."""


def runs_table(runs: Sequence[RunInfo]) -> str:
    """Format the table that `ps` prints."""
    names = [run.name for run in runs]
    now = datetime.now(UTC)
    money = 2 * any(run.spend and costs.is_priced(run.spend) for run in runs)
    rows = [
        (
            run.name if names.count(run.name) == 1 else run.id,
            run.state,
            _nodes_of(run),
            *_money(run.spend)[:money],
            f"{run.pid or '-'} on {run.other_host}" if run.other_host else run.pid,
            _age(run.started_at, now),
            _unattended(run),
            run.file or _PROGRAM,
        )
        for run in runs
    ]
    columns = "NAME", "STATE", "NODES", *("PER HOUR", "SPENT")[:money], "PID", "AGE", "UNATTENDED"
    return table((*columns, "FILE"), rows)


def history_table(runs: Sequence[RunInfo]) -> str:
    """Format the table of current and ended runs that `ps --all` prints.

    The first column identifies each run uniquely, so the user can pass it to other subcommands.
    """
    names = [run.name for run in runs if not run.ended_at]
    is_priced = any(run.spend and costs.is_priced(run.spend) for run in runs)
    rows = [
        (
            run.name if names.count(run.name) == 1 and not run.ended_at else run.id,
            f"ended {run.ended_at.astimezone():%F %R}" if run.ended_at else run.state,
            _nodes_of(run),
            *_money(run.spend)[1:] * is_priced,
            some([*map(short_path, run.outputs)], 1) or None,
            some([shortened(command, 100) for command in run.commands], 2, "; ") or None,
        )
        for run in runs
    ]
    return table(("NAME", "STATE", "NODES", *["SPENT"] * is_priced, "OUTPUTS", "COMMAND"), rows)


def run_notes(runs: Sequence[RunInfo]) -> Iterator[str]:
    """Yield the warnings that `ps` prints with its table: that leftover or unmanaged machines still
    cost money, or that a run's job counts may be out of date.
    """
    for run in runs:
        if run.succeeded + run.failed + run.cancelled < run.jobs:
            yield from behind_lines(run, "count of jobs")
        if run.pid is None and not run.ended_at and (bills := costs.billing_text(run.spend)):
            yield f"run {run.name} has no reconciler: {bills}"
        elif run.pid is not None and run.left:
            yield f"run {run.name}: {_keeps_trying(run)}"


def record_notes() -> Iterator[str]:
    """Yield a hint if the current project has records of runs that `ps --all` does not list."""
    from cluster_reconciler.actors.control.run_dir import recorded  # noqa: PLC0415  # slow

    runs = recorded.past_runs(current_directory())
    if count := sum(isinstance(run, recorded.RecordedSource) for run in runs):
        yield f"this project's records have {counted(count, 'more run')}; see `results --all`"


def behind_lines(run: RunInfo, subject: str) -> Iterator[str]:
    """Yield a warning that what the user sees may be out of date, if the run's jobs are continuing
    while its reconciler is down.

    `subject` is what may be out of date, such as "log" or "count of jobs".
    """
    if run.state == "unattended" and run.finishes_jobs and run.file:
        folder = RunFolder(Path(run.folder))
        way = hint(folder, "down" if folder.is_ending() else "wait")
        yield f"run {run.name} has no reconciler, so its {subject} may be behind; {way} updates it"


def _keeps_trying(run: RunInfo) -> str:
    return f"{counted(run.left, 'machine')} not removed yet; the reconciler keeps trying"


def _money(spend: SpendView | None) -> tuple[str | None, str | None]:
    if spend is None or not costs.is_priced(spend):
        return None, None
    limit = "" if spend.budget_total is None else f" of {dollars(spend.budget_total)}"
    return dollars(spend.per_hour) + ("+?" if spend.unpriced else ""), dollars(spend.total) + limit


def cost_lines(status: RunStatus) -> list[str]:
    """Return a list with one line about the run's spending, or an empty list if it has no
    prices.
    """
    spend = status.run.spend
    if spend is None or not costs.is_priced(spend):
        return []
    return [printable(costs.cost_line(spend, has_list=lists_providers(status)))]


def warm_lines(status: RunStatus) -> list[str]:
    """Return a line about any idle machines that are kept for reuse after the run's jobs have
    ended.
    """
    down = hint(files_of(status.run), "down") if status.is_warm else ""
    text = costs.warm_text(status, down)
    return [printable(text)] if text else []


def leaving_lines(status: RunStatus) -> list[str]:
    """Return what happens if the user leaves now or, without a reconciler, where results wait."""
    if status.finished and status.ends_with_jobs:
        return []
    if status.leaving is None:
        return [] if status.finished else [*map(printable, status.results_wait)]
    lines = status.leaving.lines
    if status.leaving.safe in {"soon", "later"}:  # Only the client knows if the run needs its name.
        wait = hint(files_of(status.run), "wait --can-leave")
        lines = (f"{lines[0]}; {wait} returns when it is safe", *lines[1:])
    return [*map(printable, lines)]


def _nodes_of(run: RunInfo) -> str:
    if run.left and run.pid is not None:
        return f"{run.left} left, retrying"
    if not run.jobs:
        return f"{_known(run.running)}/{_known(run.wanted)}"
    failed = f", {run.failed} failed" if run.failed else ""
    given_up = {"pruned": run.pruned, "cancelled": run.cancelled - run.pruned}
    cancelled = "".join(f", {count} {word}" for word, count in given_up.items() if count)
    running = "" if run.ended_at else f"{_known(run.running)} running, "
    spare = f", {counted(run.spare, 'idle machine')}" if run.spare else ""
    return f"{running}{run.succeeded}/{run.jobs} succeeded{failed}{cancelled}{spare}"


def headline(status: RunStatus) -> str:
    """Return a one-line summary, such as `run training: 2 of 3 nodes are running`."""
    run = status.run
    if states := job_states(status):
        services = [node.state == "running" for node in status.nodes if node.is_service]
        text = tally(states, run.incomplete)
        if waiting := len(uncollected(status)):
            settled = (names for node, names in all_nodes(status) if node.is_job and node.result)
            ended = waiting + sum(map(len, settled))
            text = f"{ended} of {counted(states.total(), 'job')} ended, {waiting} not collected yet"
        if run.state != "running":
            text = f"{run.state}; {text}"
        elif services:
            text += f"; {sum(services)} of {len(services)} other nodes are running"
        return printable(f"run {run.name}: {text}")
    if ends_for_lack_of_jobs(status):
        return printable(f"run {run.name}: {run.state}; {NOTHING_TO_RUN}")
    if run.state != "running":
        return printable(f"run {run.name}: {run.state}")
    stopped = sum(group.stopped for group in status.groups)
    text = f"run {run.name}: {run.running} of {run.wanted} nodes are running"
    return printable(f"{text}, {stopped} stopped" if stopped else text)


def status_lines(status: RunStatus, width: int | None = None) -> Iterator[str]:
    """Yield the output of `status`: the run's summary, its groups and its nodes.

    `width` is that of the terminal, if there is one.
    """
    yield headline(status)
    yield from cost_lines(status)
    yield from warm_lines(status)
    yield from map(printable, _failure_lines(status))
    if status.run.state == "ended":
        yield from _tables_of_ended_run(status, width)
    else:
        yield from map(printable, _reconciler_lines(status))
        yield from leaving_lines(status)
        yield from map(printable, open_lines(status))
        yield from map(printable, _difference_lines(status))
        yield from warning_lines(status)
        yield from _idle_lines(status.nodes)
        yield from _group_tables(status)
        yield from _node_tables(status, width)
    yield from _unlisted_part(status)


def _failure_lines(status: RunStatus) -> Iterator[str]:
    """Yield what has cut the run short or holds up its end, what failed, and what is unfetched."""
    run = status.run
    if run.state != "running":
        if status.refusal:
            yield status.refusal
        if why := costs.why_out_of_budget(status):
            yield why
        if run.left and run.pid:
            yield _keeps_trying(run)
    if status.failure:
        yield f"first failure: {status.failure}"
    yield from status.unfetched


def _reconciler_lines(status: RunStatus) -> Iterator[str]:
    """Yield the run's file, and its reconciler's pid or, if Slurm runs that, its next pass."""
    run = status.run
    file = run.file or _PROGRAM
    if not run.next_pass:
        yield f"file {file}, pid {run.pid or 'none'}, unattended {_unattended(run)}"
        return
    yield f"file {file}, unattended {_unattended(run)}"
    if status.finished and not status.ends_with_jobs:
        down = hint(files_of(run), "down")
        yield f"all jobs have ended, but --keep holds the run; {down} ends it"
    yield f"the reconciler's next pass: {run.next_pass}"


def _difference_lines(status: RunStatus) -> Iterator[str]:
    """Yield how the run differs from its file, and which of its nodes have older code."""
    for text in status.differences:
        yield f"differs from the file: {text}"
    old: list[str] = []
    for node, names in all_nodes(status):
        if node.has_old_code and node.result != "succeeded":
            old += names
    if old:
        yield f"nodes with older code: {some(old, 10)}"


def _tables_of_ended_run(status: RunStatus, width: int | None) -> Iterator[str]:
    if _has_entries(status):
        yield from ("", _entries_table(status))
    if jobs_of(status):
        yield from ("", *result_lines(status, condensed=False, width=width))


def _group_tables(status: RunStatus) -> Iterator[str]:
    """Yield a table of the groups and one of their lists' entries, between empty lines."""
    rows = []
    for group in status.groups:
        running = "?" if status.run.running is None else group.running
        rows.append((group.group, f"{running}/{group.count - group.stopped}", _providers(group)))
    yield from ("", table(("GROUP", "RUNNING", "PROVIDER"), rows), "")
    if _has_entries(status):
        yield from (_entries_table(status), "")


def _node_tables(status: RunStatus, width: int | None) -> Iterator[str]:
    """Yield a table of the jobs that have ended, and one of the other nodes."""
    ended = tuple(node for node in status.nodes if node.result)
    going = [node for node in status.nodes if not node.result]
    if ended:
        yield from result_lines(
            replace(status, nodes=ended), condensed=False, width=width, others=going
        )
    if ended and going:
        yield ""
    if going or not ended:
        yield from nodes_lines(
            going, status.at, with_provider=lists_providers(status), width=width, others=ended
        )


def _has_entries(status: RunStatus) -> bool:
    return any(group.providers for group in status.groups)


def _providers(group: GroupView) -> str:
    return ", ".join(entry.provider for entry in group.providers) or group.provider


def _entries_table(status: RunStatus) -> str:
    """Format a table with a line for each entry of each group that lists providers."""
    tasks = Counter[tuple[str, str, str]]()
    for node, names in all_nodes(status):
        tasks[node.group, node.provider, node.state] += len(names)
    entries = [(group, entry) for group in status.groups for entry in group.providers]
    is_live = any(entry.state for _, entry in entries)
    states = ["running", "succeeded"] if is_live else ["succeeded", "failed"]
    if not any(group.is_job for group, _ in entries):
        states = [state for state in states if state == "running"]
    rows = []
    for group, entry in entries:
        counts = {state: tasks[group.group, entry.provider, state] for state in states}
        if not group.is_job:  # A service's nodes have no result.
            counts = {state: n for state, n in counts.items() if state == "running"}
        rows.append((group.group, entry.provider, *map(counts.get, states), entry.text))
    return table(("GROUP", "PROVIDER", *map(str.upper, states), "STATE" if is_live else ""), rows)


def _unlisted_part(status: RunStatus) -> Iterator[str]:
    if unlisted := [*unlisted_lines(status)]:
        way = hint(files_of(status.run), "status", unlisted_in(status)[0].like.group)
        yield from ("", *unlisted, printable(f"{way} lists all tasks of that group"))


def unlisted_lines(status: RunStatus) -> Iterator[str]:
    """Yield a line for each kind of task that the status only counts, with its wait or cause."""
    counts = Counter[tuple[str, str, str | None, str]]()
    for tasks in unlisted_in(status):
        like = tasks.like
        state = f"{like.state} but stale" if like.stale else like.state
        remark = f": {like.error}" if like.error else ""
        if like.missing_outputs:
            remark += f", with missing outputs: {', '.join(like.missing_outputs)}"
        if like.unwritten_outputs:
            remark += f", and {unwritten_note(like.unwritten_outputs)}"
        counts[like.group, state, like.waits_for, remark] += len(tasks.names)
    for (group, state, waits_for, remark), count in counts.items():
        waiting = "waiting" if count == 1 else "each waiting"
        wait = f", {waiting} for {waits_for}" if waits_for else ""
        yield printable(f"not listed: {counted(count, 'task')} of {group}, {state}{wait}{remark}")


def nodes_lines(
    nodes: Sequence[NodeView],
    now: datetime,
    *,
    with_provider: bool = False,
    others: Sequence[NodeView] = (),
    width: int | None = None,
) -> Iterator[str]:
    """Yield the lines of a table of the nodes.

    Failing nodes are listed first, and idle nodes second.  Each has an explanation below its row.
    `width` and `others` are as in `result_lines`.
    """
    nodes = sorted(nodes, key=lambda node: (not (node.error or node.failover), not node.is_idle))
    optional = [
        {"PROVIDER": n.provider if with_provider and n.provider else None}
        | _usage_cells(n)
        | {"TIME LEFT": n.details.get("time_left"), "CHECKPOINT": _saved(n, now)}
        | {"RUNS ON": n.runs_on, "VALUES": row_text(n.values) if n.values and not width else None}
        for n in nodes
    ]
    titles = [key for key in (optional[0] if nodes else ()) if any(row[key] for row in optional)]
    cells = []
    for node, more in zip(nodes, optional, strict=True):
        fixed = node.node, node.state, node.restarts, _age(node.started_at, now), node.host
        cells.append((*fixed, *map(more.get, titles), _wait(node, now)))
    columns = "NODE", "STATE", "RESTARTS", "AGE", "HOST", *titles, "WAITS FOR"
    if width is None:
        heading, *rows = table(columns, cells).split("\n")
        below = []
    else:
        from cluster_reconciler.actors.cli.columns import Role, fit, node_columns  # noqa: PLC0415

        roles = {"AGE": Role.URGENT, "SILENT": Role.URGENT, "WAITS FOR": Role.NOTE}
        values = [node.values for node in nodes]
        whole = node_columns(columns, _texts(cells), values, roles, [n.values for n in others])
        fitted = fit(whole, width, SEE_NODE)
        heading, *rows = fitted.lines
        below = fitted.below
    yield heading
    for node, row in zip(nodes, rows, strict=True):
        yield row
        if node.error:
            yield f"    {printable(node.error)}"
        if failover := failover_text(node.failover):
            yield printable(f"    {failover}")
        if node.is_idle:
            yield f"    {_idle_text(node)}"
    yield from below


def _last_failure(node: NodeView, now: datetime) -> str | None:
    """Return the node's latest failure, unless that is the cause of its result."""
    if node.result == "failed":
        return None
    if node.last_failure:
        return f"{_age(node.last_failure_at, now)} ago: {node.last_failure}"
    return None if node.pruned else node.error


def node_lines(status: RunStatus, *, verbose: bool = False) -> Iterator[str]:
    """Yield the output of `status NODE`, for a status that holds a single node."""
    node, now = status.nodes[0], status.at
    usage = node.usage or UsageView()
    cells = _usage_cells(node)
    facts = {
        "node": node.node,
        "values": row_text(node.values),
        "state": node.shown_state,
        "waits for": _wait(node, now),
        "age": None if node.result else _age(node.started_at, now),
        "restarts": str(node.restarts),
        "exit code": None if node.exit_code is None else str(node.exit_code),
        "duration": None if node.duration is None else duration_text(node.duration),
        "outputs": node.outputs and short_path(node.outputs),
        "checkpoint": node.checkpoint and short_path(node.checkpoint),
        "saved": _saved(node, now),
        "missing outputs": ", ".join(node.missing_outputs),
        "wrote nothing to": ", ".join(node.unwritten_outputs),
        "code": "older than `copy` or the image's tag" if node.has_old_code else "",
        "command": "older than its group's" if node.has_old_command else "",
        "stale": "; ".join(node.stale or ()),
        "remarks": "; ".join(node.remarks),
        "cause": node.error if node.result else None,
        "last failure": _last_failure(node, now),
        "failover": failover_text(node.failover),
        "provider": node.provider,
        "runs on": node.runs_on,
        "host": node.host,
        "price": None if node.price is None else f"{dollars(node.price)} per hour",
        "address": node.address,
        "ports": ", ".join(node.ports),
        "cpu": cells["CPU"] and f"{cells['CPU']} of a core",
        "memory": cells["MEMORY"],
        "gpu use": _gpu_percent(usage),
        "gpu memory": None if usage.gpu_memory is None else size_text(usage.gpu_memory),
        "idle": _idle_text(node) if node.is_idle else None,
        "silent": cells["SILENT"],
    }
    details = {"machine": node.machine, **node.details}
    shown = (key for key in details if verbose or key in _DEFAULT_DETAILS)
    facts |= {key.replace("_", " "): details[key] for key in shown}
    yield from warning_lines(status)
    yield from _idle_lines([node])
    yield from (printable(f"{key + ':':<16} {text}") for key, text in facts.items() if text)
    yield from _output_lines(status.output, node.attempt)


def _output_lines(output: Sequence[LogLine], attempt: int | None) -> Iterator[str]:
    """Format a node's recent output, with a heading for each start of its command.

    If consecutive starts printed the same lines, as in a crash loop, the lines are shown once with
    a count.  `attempt` is the node's current attempt id.  Output from other attempts is labelled as
    earlier.
    """
    by_start = groupby(output, lambda line: (line.attempt, line.life))
    starts = [(start, [line.text for line in lines]) for start, lines in by_start]
    repeats = 0
    for number, ((its_attempt, life), texts) in enumerate(starts):
        following = starts[number + 1][1] if number + 1 < len(starts) else []
        is_cut = number == 0 and len(output) >= LAST_LINES
        if texts == (following[-len(texts) :] if is_cut else following):
            repeats += 1
            continue
        heading = "last output"
        if following or its_attempt != attempt:
            heading = f"output of an earlier start (attempt {its_attempt}, start {life + 1})"
        if repeats:
            is_all_seen = repeats < number or len(output) < LAST_LINES
            least = "" if is_all_seen else "at least "
            heading += f", the same in {least}{counted(repeats, 'start')} before"
        yield f"{heading}:"
        yield from (f"  {harmless(text)}" for text in texts)
        repeats = 0


def event_line(event: RunEvent, *, dated: bool = False, verbose: bool = False) -> str:
    """Format an event with its local time.  `verbose` adds a failure's command and output."""
    text = event.text + event.details * verbose
    at = event.at.astimezone().strftime("%F %T" if dated else "%T")
    return printable(f"{at} {event.node or 'cluster'} {text}")


def warning_lines(status: RunStatus) -> Iterator[str]:
    """Yield a printable line for each warning in the status."""
    return (printable(f"warning: {text}") for text in status.warnings)


def table(columns: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Format the rows as an aligned table, showing None as a dash."""
    return aligned(columns, _texts(rows))


def _texts(rows: Sequence[Sequence[object]]) -> list[list[str]]:
    return [["-" if cell is None else printable(str(cell)) for cell in row] for row in rows]


def _saved(node: NodeView, now: datetime) -> str | None:
    return f"{_age(node.checkpoint_at, now)} ago" if node.checkpoint_at else None


def _wait(node: NodeView, now: datetime) -> str:
    limit = f", at most {_age(now, node.until)}" if node.until else ""
    if not node.waits_for:
        return ""
    # Show the same number as the failure event.  The RESTARTS column does not count it yet.
    number = f" (restart {node.restarts + 1})" if node.wait_kind == WaitKind.RESTART else ""
    return f"{node.waits_for}{number}{limit}"


def _unattended(run: RunInfo) -> str:
    if run.state in {"needs upgrade", "damaged"}:
        return "?"
    if run.finishes_jobs:
        return FINISH
    if run.unattended_left is None:
        return _span(run.unattended)
    return f"{_span(run.unattended_left)} left" if run.unattended_left else "over"


def _known(number: int | None) -> str:
    return "?" if number is None else str(number)


def _age(since: datetime | None, now: datetime) -> str | None:
    return None if since is None else _span(max(1, (now - since).total_seconds()))


def _span(seconds: float) -> str:
    return format_duration(timedelta(seconds=round(seconds))) if seconds >= 1 else "0s"


def _usage_cells(node: NodeView) -> dict[str, str | None]:
    """Return the node's resource usage by column title.  One core is 100%, as in `top`."""
    usage = node.usage or UsageView()
    devices = devices_in(node.details.get("gpus", ""))  # Their model would fill the line.
    return {
        "CPU": None if usage.cpu is None else f"{usage.cpu:.0%}",
        "MEMORY": None if usage.memory is None else size_text(usage.memory),
        "GPUS": ": ".join(filter(None, (devices, _gpu_percent(usage)))) or None,
        "SILENT": None if node.is_idle else _silence(usage),
    }


def _silence(usage: UsageView) -> str | None:
    """Return the time since the node last printed anything, such as "12m", or None if that is under
    five minutes.
    """
    minutes = (usage.silent_for or 0) // 60
    return format_duration(timedelta(minutes=minutes)) if minutes >= 5 else None


def _idle_text(node: NodeView) -> str:
    """Describe an idle node, such as `GPU idle for 12m, at $0.40 per hour`."""
    usage = node.usage or UsageView()
    span = format_duration(timedelta(minutes=(usage.idle_for or 0) // 60))
    price = "" if node.price is None else f", at {dollars(node.price)} per hour"
    silence = _silence(usage)
    silent = f", no output for {silence}" if silence else ""
    return f"{'CPU' if usage.gpu is None else 'GPU'} idle for {span}{silent}{price}"


def _idle_lines(nodes: Sequence[NodeView]) -> Iterator[str]:
    """Yield a warning that names any nodes doing no work, with their cost and how to stop them."""
    if not (idle := [node for node in nodes if node.is_idle]):
        return
    prices = [node.price for node in idle if node.price is not None]
    cost = f" ({dollars(sum(prices))} per hour)" if prices else ""
    name, them = (idle[0].node, "it") if len(idle) == 1 else ("NODE", "them")
    if all(node.is_job for node in idle):  # The run would wait for a job that is only stopped.
        remedy = f"end {them} with `cancel {name}`"
    elif any(node.is_job for node in idle):
        remedy = "end a job with `cancel NODE`, and free another node with `stop NODE`"
    else:
        remedy = f"free {them} with `stop {name}`"
    yield printable(
        f"idle: {listed([node.node for node in idle])}{cost}; check `logs {name}`, or {remedy}"
    )


def _gpu_percent(usage: UsageView) -> str | None:
    return None if usage.gpu is None else f"{usage.gpu:.0f}%"
