"""Formats runs, nodes and events for people."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from itertools import groupby
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.cli.output import aligned_table, highlight, sanitize_line
from cluster_reconciler.actors.interfaces.cli.results import SEE_NODE, duration_text, result_lines
from cluster_reconciler.actors.interfaces.cli.running.uncollected import uncollected_jobs
from cluster_reconciler.actors.runs.control.api import costs
from cluster_reconciler.actors.runs.control.api.jobs import (
    NOTHING_TO_RUN,
    ends_for_lack_of_jobs,
    failover_text,
    job_counts_text,
    job_nodes,
    notable_missing_outputs,
    open_matrix_lines,
    relative_if_under_cwd,
    uses_provider_lists,
)
from cluster_reconciler.actors.runs.control.api.reports import (
    GroupView,
    LogLine,
    NodeView,
    RunEvent,
    RunInfo,
    RunStatus,
    SpendView,
    UsageView,
)
from cluster_reconciler.actors.runs.control.api.short_status import (
    count_jobs_by_state,
    node_views_with_names,
    unlisted_tasks,
)
from cluster_reconciler.actors.runs.control.api.stale_jobs import unwritten_outputs_note
from cluster_reconciler.actors.runs.control.client.reader import LAST_LINES
from cluster_reconciler.actors.runs.control.client.selection import (
    current_directory,
    hint,
    locate_run_files,
)
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.system.text import counted, printable, short_name_list, size_text
from cluster_reconciler.executors.providers.state_dir import RENTALS, default_state_dir
from cluster_reconciler.executors.support.durations import FINISH, format_duration, format_seconds
from cluster_reconciler.executors.support.text import join_first_few, shortened
from cluster_reconciler.messages import WaitKind
from cluster_reconciler.messages.matrix import row_text
from cluster_reconciler.messages.money import dollars
from cluster_reconciler.messages.uncoded import gpu_device_list
lazy from cluster_reconciler.actors.interfaces.cli.columns import (
    ColumnRole,
    fit_table,
    node_table_columns,
)
lazy from cluster_reconciler.actors.interfaces.cli.running import ended_programs
lazy from cluster_reconciler.actors.runs.control.run_dir import recorded

_PROGRAM = "(Python program)"
_DEFAULT_DETAILS = ("gpus", "time_left", "directory", "container")
"""The provider details that `status NODE` shows without `--verbose`."""


def runs_table(runs: Sequence[RunInfo]) -> str:
    """Format the table that `ps` prints."""
    names = [run.name for run in runs]
    now = datetime.now(UTC)
    money = 2 * any(run.spend and costs.has_cost_or_budget(run.spend) for run in runs)
    rows = [
        (
            run.name if names.count(run.name) == 1 else run.id,
            run.state,
            _node_counts_text(run),
            *_cost_cells(run.spend)[:money],
            f"{run.pid or '-'} on {run.other_host}" if run.other_host else run.pid,
            _format_age(run.started_at, now),
            _unattended_text(run),
            run.file or _PROGRAM,
        )
        for run in runs
    ]
    columns = "NAME", "STATE", "NODES", *("PER HOUR", "SPENT")[:money], "PID", "AGE", "UNATTENDED"
    return format_table((*columns, "FILE"), rows)


def history_table(runs: Sequence[RunInfo]) -> str:
    """Format the table of current and ended runs that `ps --all` prints.

    The first column identifies each run uniquely, so the user can pass it to other subcommands.
    """
    names = [run.name for run in runs if not run.ended_at]
    is_priced = any(run.spend and costs.has_cost_or_budget(run.spend) for run in runs)
    rows = [
        (
            run.name if names.count(run.name) == 1 and not run.ended_at else run.id,
            f"ended {run.ended_at.astimezone():%F %R}" if run.ended_at else run.state,
            _node_counts_text(run),
            *_cost_cells(run.spend)[1:] * is_priced,
            join_first_few([*map(relative_if_under_cwd, run.outputs)], 1) or None,
            join_first_few([shortened(command, 100) for command in run.commands], 2, "; ") or None,
        )
        for run in runs
    ]
    return format_table(
        ("NAME", "STATE", "NODES", *["SPENT"] * is_priced, "OUTPUTS", "COMMAND"), rows
    )


def ps_warnings(runs: Sequence[RunInfo]) -> Iterator[str]:
    """Yield the warnings that `ps` prints with its table of runs.

    They report leftover or unmanaged machines that still cost money, and outdated job counts.
    """
    for run in runs:
        if run.succeeded + run.failed + run.cancelled < run.jobs:
            yield from out_of_date_warnings(run, "count of jobs")
        if (
            run.pid is None
            and not run.ended_at
            and (bills := costs.unattended_charges_text(run.spend, finishes_jobs=run.finishes_jobs))
        ):
            yield f"run {run.name} has no reconciler: {bills}; {_how_to_end_charges(run)}"
        elif run.pid is not None and run.left:
            yield f"run {run.name}: {_cleanup_retry_text(run)}"
        elif run.spend and (disks := [disk for disk in run.spend.disks if disk.is_stranded]):
            abandon = hint(RunFolder(Path(run.folder)), "down --abandon-outputs")
            yield (
                f"run {run.name} waits for stopped machines to start: "
                f"{costs.kept_disks_text(disks)}; {abandon} ends the run without those results"
            )


def _how_to_end_charges(run: RunInfo) -> str:
    """Return the commands that remove the rented machines of a run without a reconciler."""
    folder = RunFolder(Path(run.folder))
    down = f"{hint(folder, 'down')} fetches the outputs and removes the machines"
    if run.finishes_jobs and run.file and not folder.is_ending():
        return f"{hint(folder, 'wait')} collects the results, or {down} now"
    return down


def ended_program_warnings(run_id: int | None = None) -> Iterator[str]:
    """Yield warnings about rented machines that Python programs have left, of one run or of all."""
    if any((default_state_dir() / RENTALS).glob("*.json")):
        yield from ended_programs.left_machine_warnings(run_id)


def killed_program_warnings(run: RunInfo) -> list[str]:
    """Return the warnings for a run that looks ended, but whose program has left machines."""
    return [*ended_program_warnings(run.run_id)] if run.state == "ended" and run.run_id else []


def older_runs_hint() -> Iterator[str]:
    """Yield a hint if the current project has records of runs that `ps --all` does not list."""
    runs = recorded.past_runs(current_directory())
    if count := sum(isinstance(run, recorded.RecordedSource) for run in runs):
        yield f"this project's records have {counted(count, 'more run')}; see `results --all`"


def out_of_date_warnings(run: RunInfo, subject: str) -> Iterator[str]:
    """Yield a warning that what the user sees may be out of date, if the run's jobs are continuing
    while its reconciler is down.

    `subject` is what may be out of date, such as "log" or "count of jobs".
    """
    if run.state == "unattended" and run.finishes_jobs and run.file:
        folder = RunFolder(Path(run.folder))
        way = hint(folder, "down" if folder.is_ending() else "wait")
        yield (
            f"run {run.name} has no reconciler, so its {subject} may be out of date; "
            f"{way} updates it"
        )


def _cleanup_retry_text(run: RunInfo) -> str:
    return f"{counted(run.left, 'machine')} not removed yet; the reconciler keeps trying"


def _cost_cells(spend: SpendView | None) -> tuple[str | None, str | None]:
    """Format a run's (hourly cost, total spend) for `ps`, or return Nones if it has no prices."""
    if spend is None or not costs.has_cost_or_budget(spend):
        return None, None
    limit = "" if spend.budget_total is None else f" of {dollars(spend.budget_total)}"
    spent = "up to " * costs.is_upper_bound(spend) + dollars(spend.total) + limit
    return dollars(spend.per_hour) + ("+?" if spend.unpriced else ""), spent


def cost_lines(status: RunStatus) -> list[str]:
    """Return a list with one line about the run's spending, or an empty list if it has no
    prices.
    """
    spend = status.run.spend
    if spend is None or not costs.has_cost_or_budget(spend):
        return []
    return [printable(costs.cost_line(spend, has_list=uses_provider_lists(status)))]


def idle_machine_lines(status: RunStatus) -> list[str]:
    """Return a line about any idle machines that are kept for reuse after the run's jobs have
    ended.
    """
    down = hint(locate_run_files(status.run), "down") if status.is_warm else ""
    text = costs.idle_machines_text(status, down)
    return [printable(text)] if text else []


def power_off_advice_lines(status: RunStatus) -> list[str]:
    """Return lines that explain what happens to the run if this computer is turned off.

    If the run has no reconciler, the lines instead say where uncollected results are stored.
    """
    if status.finished and status.ends_with_jobs:
        return []
    if status.leaving is None:
        return [] if status.finished else [*map(printable, status.results_wait)]
    lines = status.leaving.lines
    # If it will become safe to turn this computer off, suggest a command that waits until then.
    # The reconciler cannot write this hint, because it does not know whether `-r NAME` is needed.
    if status.leaving.safe in {"soon", "later"}:
        wait = hint(locate_run_files(status.run), "wait --can-leave")
        lines = (f"{lines[0]}; {wait} returns when it is safe", *lines[1:])
    return [*map(printable, lines)]


def power_off_advice_summary(status: RunStatus) -> list[str]:
    """Return at most one line that says whether this computer can safely be turned off.

    The line includes the details only if results or money are at risk.
    """
    lines = power_off_advice_lines(status)
    return ["; ".join(lines)] if lines and is_power_off_risky(status) else lines[:1]


def is_power_off_risky(status: RunStatus) -> bool:
    """Return whether turning this computer off or logging out could lose results or cost money."""
    leaving = status.leaving
    loses_work = leaving and (leaving.lose_outputs or leaving.ends_at_logout)
    return bool(loses_work or status.results_wait or status.run.spend)


def _node_counts_text(run: RunInfo) -> str:
    """Summarize a run's nodes for `ps`, such as "2/3" or "4 running, 7/20 succeeded"."""
    if run.left and run.pid is not None:
        return f"{run.left} left, retrying"
    if not run.jobs:
        return f"{_count_or_question_mark(run.running)}/{_count_or_question_mark(run.wanted)}"
    failed = f", {run.failed} failed" if run.failed else ""
    given_up = {"pruned": run.pruned, "cancelled": run.cancelled - run.pruned}
    cancelled = "".join(f", {count} {word}" for word, count in given_up.items() if count)
    running = "" if run.ended_at else f"{_count_or_question_mark(run.running)} running, "
    spare = f", {counted(run.spare, 'idle machine')}" if run.spare else ""
    return f"{running}{run.succeeded}/{run.jobs} succeeded{failed}{cancelled}{spare}"


def run_summary_line(status: RunStatus) -> str:
    """Return a one-line summary, such as `run training: 2 of 3 nodes are running`."""
    run = status.run
    if states := count_jobs_by_state(status):
        services = [node.state == "running" for node in status.nodes if node.is_service]
        text = job_counts_text(states, run.incomplete)
        if waiting := len(uncollected_jobs(status)):
            settled = (
                names
                for node, names in node_views_with_names(status)
                if node.is_job and node.result
            )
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


def status_lines(
    status: RunStatus, width: int | None = None, *, verbose: bool = False
) -> Iterator[str]:
    """Yield the output of `status`: the run's summary, its groups and its nodes.

    `width` is that of the terminal, if there is one.
    """
    yield run_summary_line(status)
    yield from cost_lines(status)
    yield from idle_machine_lines(status)
    yield from map(printable, _failure_lines(status))
    if status.run.state == "ended":
        yield from _tables_of_ended_run(status, width)
    else:
        yield from map(printable, _reconciler_lines(status))
        yield from power_off_advice_lines(status) if verbose else power_off_advice_summary(status)
        yield from map(printable, open_matrix_lines(status))
        yield from map(printable, _unapplied_change_lines(status))
        yield from _warning_lines_beside_table(status)
        yield from _idle_node_warning_lines(status.nodes)
        yield from _group_and_provider_tables(status)
        yield from _node_tables(status, width)
    yield from _unlisted_tasks_section(status)


def _failure_lines(status: RunStatus) -> Iterator[str]:
    """Yield the lines of `status` that report problems.

    These are an early end of the run, leftover machines, the first failure, and unfetched outputs.
    """
    run = status.run
    if run.state != "running":
        if status.refusal:
            yield status.refusal
        if why := costs.why_out_of_budget(status):
            yield why
        if run.left and run.pid:
            yield _cleanup_retry_text(run)
    if status.failure:
        yield f"first failure: {status.failure}"
    yield from status.unfetched


def _reconciler_lines(status: RunStatus) -> Iterator[str]:
    """Yield the lines of `status` that describe the run's shape file and reconciler.

    They give the reconciler's pid.  If the reconciler runs as Slurm jobs, they name the next pass.
    """
    run = status.run
    file, unattended = run.file or _PROGRAM, _unattended_text(run)
    if unattended == FINISH and any(node.is_service for node in status.nodes):
        limit = _unattended_text(replace(run, finishes_jobs=False))
        unattended += f" for jobs, {limit} for services"
    if not run.next_pass:
        yield f"file {file}, pid {run.pid or 'none'}, unattended {unattended}"
        return
    yield f"file {file}, unattended {unattended}"
    if status.finished and not status.ends_with_jobs:
        down = hint(locate_run_files(run), "down")
        yield f"all jobs have ended, but the run stays up; {down} ends it"
    yield f"the reconciler's next pass: {run.next_pass}"


def _unapplied_change_lines(status: RunStatus) -> Iterator[str]:
    """Yield lines on differences from the shape file, and on nodes with old code or inputs."""
    for text in status.differences:
        yield f"differs from the file: {text}"
    old: list[str] = []
    for node, names in node_views_with_names(status):
        if node.has_old_code and node.result != "succeeded":
            old += names
    if old:
        yield f"nodes with older code: {join_first_few(old, 10)}"
    yield from status.outdated_inputs


def _tables_of_ended_run(status: RunStatus, width: int | None) -> Iterator[str]:
    """Yield the lines of `status` that list an ended run's providers and job results."""
    if _has_provider_lists(status):
        yield from ("", _providers_table(status))
    if job_nodes(status):
        yield from ("", *result_lines(status, condensed=False, width=width))


def _group_and_provider_tables(status: RunStatus) -> Iterator[str]:
    """Yield the table of groups for `status`, then a table of any provider lists."""
    rows = []
    for group in status.groups:
        running = "?" if status.run.running is None else group.running
        rows.append(
            (group.group, f"{running}/{group.count - group.stopped}", _provider_names_text(group))
        )
    yield from ("", format_table(("GROUP", "RUNNING", "PROVIDER"), rows), "")
    if _has_provider_lists(status):
        yield from (_providers_table(status), "")


def _node_tables(status: RunStatus, width: int | None) -> Iterator[str]:
    """Yield the lines of two tables for `status`: first the ended jobs, then all other nodes."""
    ended = tuple(node for node in status.nodes if node.result)
    going = [node for node in status.nodes if not node.result]
    if ended:
        yield from result_lines(
            replace(status, nodes=ended), condensed=False, width=width, others=going
        )
    if ended and going:
        yield ""
    if going or not ended:
        yield from node_table_lines(
            going, status.at, with_provider=uses_provider_lists(status), width=width, others=ended
        )


def _has_provider_lists(status: RunStatus) -> bool:
    return any(group.providers for group in status.groups)


def _provider_names_text(group: GroupView) -> str:
    return ", ".join(entry.provider for entry in group.providers) or group.provider


def _providers_table(status: RunStatus) -> str:
    """Format a table with a line for each provider of each group that lists providers."""
    tasks = Counter[tuple[str, str, str]]()
    for node, names in node_views_with_names(status):
        tasks[node.group, node.provider, node.state] += len(names)
    entries = [(group, entry) for group in status.groups for entry in group.providers]
    is_live = any(entry.state for _, entry in entries)
    states = ["running", "succeeded"] if is_live else ["succeeded", "failed"]
    if not any(group.is_job for group, _ in entries):
        states = [state for state in states if state == "running"]
    rows = []
    for group, entry in entries:
        counts = {state: tasks[group.group, entry.provider, state] for state in states}
        # A service has no succeeded or failed tasks, so fill in only its "running" column.
        if not group.is_job:
            counts = {state: n for state, n in counts.items() if state == "running"}
        rows.append((group.group, entry.provider, *map(counts.get, states), entry.text))
    return format_table(
        ("GROUP", "PROVIDER", *map(str.upper, states), "STATE" if is_live else ""), rows
    )


def _unlisted_tasks_section(status: RunStatus) -> Iterator[str]:
    """Yield the footer of a shortened `status`: counts of omitted tasks, and how to see them."""
    if unlisted := [*unlisted_task_lines(status)]:
        way = hint(locate_run_files(status.run), "status", unlisted_tasks(status)[0].like.group)
        yield from ("", *unlisted, printable(f"{way} lists all tasks of that group"))


def unlisted_task_lines(status: RunStatus) -> Iterator[str]:
    """Summarize the tasks that a shortened status omits, with one line per group and state.

    An example is "not listed: 90 tasks of train, queued".  Different errors or reasons for waiting
    get separate lines.
    """
    counts = Counter[tuple[str, str, str | None, str]]()
    for tasks in unlisted_tasks(status):
        like = tasks.like
        state = f"{like.state} but stale" if like.stale else like.state
        remark = f": {like.error}" if like.error else ""
        if notable_missing_outputs(like):
            remark += f", with missing outputs: {', '.join(like.missing_outputs)}"
        if like.unwritten_outputs:
            remark += f", and {unwritten_outputs_note(like.unwritten_outputs)}"
        counts[like.group, state, like.waits_for, remark] += len(tasks.names)
    for (group, state, waits_for, remark), count in counts.items():
        waiting = "waiting" if count == 1 else "each waiting"
        wait = f", {waiting} for {waits_for}" if waits_for else ""
        yield printable(f"not listed: {counted(count, 'task')} of {group}, {state}{wait}{remark}")


def node_table_lines(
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
        | {"TIME LEFT": n.details.get("time_left"), "CHECKPOINT": _checkpoint_age(n, now)}
        | {"RUNS ON": n.runs_on, "VALUES": row_text(n.values) if n.values and not width else None}
        for n in nodes
    ]
    titles = [key for key in (optional[0] if nodes else ()) if any(row[key] for row in optional)]
    cells = []
    for node, more in zip(nodes, optional, strict=True):
        fixed = node.node, node.state, node.restarts, _format_age(node.started_at, now), node.host
        cells.append((*fixed, *map(more.get, titles), _wait_reason_text(node, now)))
    columns = "NODE", "STATE", "RESTARTS", "AGE", "HOST", *titles, "WAITS FOR"
    if width is None:
        heading, *rows = format_table(columns, cells).split("\n")
        below = []
    else:
        roles = {
            "AGE": ColumnRole.URGENT,
            "SILENT": ColumnRole.URGENT,
            "WAITS FOR": ColumnRole.NOTE,
        }
        values = [node.values for node in nodes]
        whole = node_table_columns(
            columns, _cells_as_text(cells), values, roles, [n.values for n in others]
        )
        fitted = fit_table(whole, width, SEE_NODE)
        heading, *rows = fitted.lines
        below = fitted.below
    yield heading
    for node, row in zip(nodes, rows, strict=True):
        yield row
        if node.error:
            yield f"    {printable(node.error)}"
        if failover := failover_text(node.failover, is_job=node.is_job):
            yield printable(f"    {failover}")
        if node.is_idle:
            yield f"    {_idle_text(node)}"
    yield from below


def _last_failure_text(node: NodeView, now: datetime) -> str | None:
    """Describe the node's latest failure, such as "2m ago: exited with code 1".

    Return None for a job whose final result is "failed".
    """
    if node.result == "failed":
        return None
    if node.last_failure:
        return f"{_format_age(node.last_failure_at, now)} ago: {node.last_failure}"
    return None if node.pruned else node.error


def single_node_status_lines(
    status: RunStatus, *, verbose: bool = False, complete: Callable[[str], str] = str
) -> Iterator[str]:
    """Yield the output of `status NODE`, for a status that holds a single node.

    `complete` adds the run to suggested commands.  The node's own output does not pass through it.
    """
    yield from map(complete, _node_detail_lines(status, verbose=verbose))
    yield from _output_lines(status.output, status.nodes[0].attempt)


def _node_detail_lines(status: RunStatus, *, verbose: bool) -> Iterator[str]:
    """Yield the warnings and the "label: value" lines that `status NODE` shows for one node."""
    node, now = status.nodes[0], status.at
    usage = node.usage or UsageView()
    cells = _usage_cells(node)
    facts = {
        "node": node.node,
        "values": row_text(node.values),
        "state": node.shown_state,
        "waits for": _wait_reason_text(node, now),
        "age": None if node.result else _format_age(node.started_at, now),
        "restarts": str(node.restarts),
        "exit code": None if node.exit_code is None else str(node.exit_code),
        "duration": None if node.duration is None else duration_text(node.duration),
        "outputs": node.outputs and relative_if_under_cwd(node.outputs),
        "checkpoint": node.checkpoint and relative_if_under_cwd(node.checkpoint),
        "saved": _checkpoint_age(node, now),
        "missing outputs": ", ".join(notable_missing_outputs(node)),
        "wrote nothing to": ", ".join(node.unwritten_outputs),
        "code": "older than `copy` or the image's tag" if node.has_old_code else "",
        "command": "older than its group's" if node.has_old_command else "",
        "stale": "; ".join(node.stale or ()),
        "remarks": "; ".join(node.remarks),
        "cause": node.error if node.result else None,
        "last failure": _last_failure_text(node, now),
        "failover": failover_text(node.failover, is_job=node.is_job),
        "provider": node.provider,
        "runs on": node.runs_on,
        "host": node.host,
        "price": None if node.price is None else f"{dollars(node.price)} per hour",
        "address": node.address,
        "service address": node.service_address,
        "ports": ", ".join(node.ports),
        "cpu": cells["CPU"] and f"{cells['CPU']} of a core",
        "memory": cells["MEMORY"],
        "gpu use": _gpu_percent_text(usage),
        "gpu memory": None if usage.gpu_memory is None else size_text(usage.gpu_memory),
        "idle": _idle_text(node) if node.is_idle else None,
        "silent": cells["SILENT"],
    }
    details = {"machine": node.machine, **node.details}
    shown = (key for key in details if verbose or key in _DEFAULT_DETAILS)
    facts |= {key.replace("_", " "): details[key] for key in shown}
    yield from warning_lines(status)
    yield from map(printable, status.outdated_inputs)
    yield from _idle_node_warning_lines([node])
    yield from (printable(f"{key + ':':<16} {text}") for key, text in facts.items() if text)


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
        yield from (f"  {sanitize_line(text)}" for text in texts)
        repeats = 0


def event_line(event: RunEvent, *, dated: bool = False, verbose: bool = False) -> str:
    """Format an event with its local time.  `verbose` adds a failure's command and output."""
    text = event.text + event.details * verbose
    at = event.at.astimezone().strftime("%F %T" if dated else "%T")
    return printable(f"{at} {event.node or 'cluster'} {text}")


def warning_lines(status: RunStatus) -> Iterator[str]:
    """Yield a printable line for each warning in the status."""
    return (printable(f"warning: {text}") for text in status.warnings)


def _warning_lines_beside_table(status: RunStatus) -> Iterator[str]:
    """Yield the warnings, without the cause of a failure that the table of nodes shows too."""
    failing = [node for node in status.nodes if node.is_service and node.error]
    for line in warning_lines(status):
        shown = (printable(f": {node.error}; see `logs {node.node}`") for node in failing)
        ending = next(filter(line.endswith, shown), "")
        yield line.removesuffix(ending) + ending[ending.rfind("; see") :]


def highlight_loss_and_cost_lines(
    text: str, status: RunStatus, complete: Callable[[str], str]
) -> str:
    """Highlight the lines in the output of `status` that concern lost results or spending.

    `complete` adds the run's name to suggested commands, as has already been done in `text`.
    """
    urgent = {*warning_lines(status), *_warning_lines_beside_table(status)}
    urgent.update(idle_machine_lines(status))
    urgent.update(map(printable, (*status.unfetched, *status.outdated_inputs)))
    if is_power_off_risky(status):
        urgent.update(power_off_advice_summary(status))
    urgent = {*map(complete, urgent)}
    return "\n".join(highlight(line) if line in urgent else line for line in text.split("\n"))


def format_table(columns: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Format the rows as an aligned table, showing None as a dash."""
    return aligned_table(columns, _cells_as_text(rows))


def _cells_as_text(rows: Sequence[Sequence[object]]) -> list[list[str]]:
    return [["-" if cell is None else printable(str(cell)) for cell in row] for row in rows]


def _checkpoint_age(node: NodeView, now: datetime) -> str | None:
    return f"{_format_age(node.checkpoint_at, now)} ago" if node.checkpoint_at else None


def _wait_reason_text(node: NodeView, now: datetime) -> str:
    """Describe what the node is waiting for, and for how long at most."""
    limit = f", at most {_format_age(now, node.until)}" if node.until else ""
    if not node.waits_for:
        return ""
    # Add one for the coming restart, to match the number in the failure event.  `node.restarts`
    # does not include that restart yet.
    number = f" (restart {node.restarts + 1})" if node.wait_kind == WaitKind.RESTART else ""
    return f"{node.waits_for}{number}{limit}"


def _unattended_text(run: RunInfo) -> str:
    """Format how long the run's nodes may keep running without a reconciler."""
    if run.state in {"needs upgrade", "damaged"}:
        return "?"
    if run.finishes_jobs:
        return FINISH
    if run.unattended_left is None:
        return format_seconds(run.unattended) if run.unattended >= 1 else "0s"
    return f"{format_seconds(run.unattended_left)} left" if run.unattended_left else "over"


def _count_or_question_mark(number: int | None) -> str:
    return "?" if number is None else str(number)


def _format_age(since: datetime | None, now: datetime) -> str | None:
    """Format the time from `since` to `now`, such as "2m", or return None if `since` is None."""
    return None if since is None else format_seconds((now - since).total_seconds())


def _usage_cells(node: NodeView) -> dict[str, str | None]:
    """Return the node's resource usage by column title.  One core is 100%, as in `top`."""
    usage = node.usage or UsageView()
    # Show only the GPUs' device numbers, because the model name would fill the line.
    devices = gpu_device_list(node.details.get("gpus", ""))
    return {
        "CPU": None if usage.cpu is None else f"{usage.cpu:.0%}",
        "MEMORY": None if usage.memory is None else size_text(usage.memory),
        "GPUS": ": ".join(filter(None, (devices, _gpu_percent_text(usage)))) or None,
        "SILENT": None if node.is_idle else _time_since_output_text(usage),
    }


def _time_since_output_text(usage: UsageView) -> str | None:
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
    silence = _time_since_output_text(usage)
    silent = f", no output for {silence}" if silence else ""
    return f"{'CPU' if usage.gpu is None else 'GPU'} idle for {span}{silent}{price}"


def _idle_node_warning_lines(nodes: Sequence[NodeView]) -> Iterator[str]:
    """Yield a warning that names any nodes doing no work, with their cost and how to stop them."""
    if not (idle := [node for node in nodes if node.is_idle]):
        return
    prices = [node.price for node in idle if node.price is not None]
    cost = f" ({dollars(sum(prices))} per hour)" if prices else ""
    name, them = (idle[0].node, "it") if len(idle) == 1 else ("NODE", "them")
    # Suggest `cancel` for jobs, because a job that is only stopped keeps the run from finishing.
    if all(node.is_job for node in idle):
        remedy = f"end {them} with `cancel {name}`"
    elif any(node.is_job for node in idle):
        remedy = "end a job with `cancel NODE`, and free another node with `stop NODE`"
    else:
        remedy = f"free {them} with `stop {name}`"
    yield printable(
        f"idle: {short_name_list([node.node for node in idle])}{cost}; "
        f"check `logs {name}`, or {remedy}"
    )


def _gpu_percent_text(usage: UsageView) -> str | None:
    return None if usage.gpu is None else f"{usage.gpu:.0f}%"
