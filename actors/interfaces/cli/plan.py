"""The subcommand `plan`: compares two shape files and prints what would change.  Starts nothing."""

from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.exit_codes import HAS_CHANGES, INVALID
from cluster_reconciler.actors.interfaces.cli.output import Output, as_json
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.runs.shape_files import plans, shape_file
from cluster_reconciler.actors.runs.shape_files.comparison import (
    describe_change,
    describe_node_changes,
    plan_shape_file_changes,
)
from cluster_reconciler.actors.runs.shape_files.faults import format_faults, shown_at_start
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.messages.start_mode import Mode
lazy from cluster_reconciler.actors.interfaces.cli.plan_jobs import resume_hints, with_job_plans
lazy from cluster_reconciler.actors.interfaces.cli.trace.pending_restarts import (
    with_pending_restarts,
)
lazy from cluster_reconciler.actors.runs.control.client.connection import Connection
lazy from cluster_reconciler.actors.runs.control.client.selection import hint
lazy from cluster_reconciler.actors.runs.control.run_dir.folder import folders_with_id
lazy from cluster_reconciler.actors.runs.control.run_dir.projects import canonical_path
lazy from cluster_reconciler.actors.runs.manager.chosen_provider import load_shape_with_provider

_COLOURS = {"+": "\x1b[32m", "-": "\x1b[31m", "~": "\x1b[33m"}


def plan(options: Options, output: Output) -> int:
    """Print what would change between the old and the new shape file, and return the exit code.

    The code is 2 if either file is invalid, and 3 if `--exit-code` was given and there are changes.
    """
    resumes = options.resume or options.stale or options.rerun
    if resumes and (options.old or options.trace):
        flags = "--rerun compares" if options.rerun else "--resume and --stale compare"
        output.inform(
            f"{flags} the shape file with the recorded results; leave out --from and --trace"
        )
        return INVALID
    old, new = _load_old_and_new(options)
    new = new.with_hazards_as_faults()
    report = plan_shape_file_changes(old, new)
    if options.trace is not None and report.valid:
        report = with_pending_restarts(report, options.trace)
    progress: list[str] = []
    if resumes and new.loaded is not None:
        mode = Mode.STALE if options.stale else Mode.RESUME
        try:
            report, progress = with_job_plans(
                report, new.loaded, mode, options.rerun, output.inform_escaped
            )
        except RequestRefused as refused:
            output.inform_escaped(str(refused))
            return INVALID
    if not report.valid:
        report = replace(report, exit_code=INVALID)
    elif options.exit_code and report.changed:
        report = replace(report, exit_code=HAS_CHANGES)
    if options.json:
        output.data(as_json(report))
        return report.exit_code
    output.alert(*map(str, shown_at_start(report.warnings)))
    lines = format_faults(report.faults, sources=output.stdout_is_terminal)
    lines = lines or progress or list(_plan_lines(report))
    if output.stdout_has_colour:
        lines = [f"{_COLOURS.get(line[0], '')}{line}\x1b[m" for line in lines]
    output.report("\n".join(lines))
    if old is None and new.loaded is not None:
        output.inform(new.loaded.where_groups_run())
    if old is None and not progress and new.loaded is not None:
        _warn_if_run_is_up(new.loaded, output)
        if new.loaded.shape.rows:
            output.inform_escaped(*resume_hints(new.loaded, output.inform_escaped))
    return report.exit_code


def _load_old_and_new(options: Options) -> tuple[shape_file.Loading | None, shape_file.Loading]:
    """Load the old shape file, if one is given, and the new one."""
    if options.old:
        old = shape_file.load(options.old, provider=options.provider)
        return old, shape_file.load(options.new, provider=options.provider)
    return None, load_shape_with_provider(options.new, options.provider)


def _warn_if_run_is_up(loaded: shape_file.LoadedShape, output: Output) -> None:
    """Suggest `apply --dry-run` if this shape file already has an active run.

    `plan` itself ignores running nodes.  Also warn about nodes with outdated inputs.
    """
    for folder in folders_with_id(loaded.shape.run_id):
        if folder.is_up() and Path(canonical_path(loaded.file)) in folder.origin().files:
            compare = hint(folder, "apply --dry-run", loaded.file)
            cause = f"run {StoredSource(folder).info().name} is up, but this plan assumes a new run"
            output.inform_escaped(f"{cause}; {compare} compares the file with the run")
            output.alert(*Connection(folder, None).outdated_input_warnings())


def _plan_lines(report: plans.PlanReport) -> Iterator[str]:
    """Yield the output of `plan`: a summary, and the nodes and settings that would change."""
    yield f"run {report.name or report.run_id}: {report.summary}"
    yield from describe_node_changes(report)
    for node in report.waiting:
        yield printable(f"! {node.node}: {node.cause}; waits for {node.waits_for}")
    for setting in report.settings:
        later = setting.takes_effect == "at_a_new_start"
        yield f"~ {describe_change(setting)}{' (when `up` is started again)' if later else ''}"
    if report.refused_providers:
        names = printable(", ".join(report.refused_providers))
        yield f"a running `up` has no provider {names}: it needs `restart --reconciler`"
    if not report.changed:
        yield "no changes"
