"""The subcommand `accept`: declares that edits of the code do not affect an ended run's results."""

from collections.abc import Hashable, Iterable, Iterator, Sequence
from contextlib import closing

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.exit_codes import DONE, INVALID
from cluster_reconciler.actors.interfaces.cli.output import Output, as_json
from cluster_reconciler.actors.interfaces.cli.running.command import (
    confirm,
    parse_run_and_arguments,
)
from cluster_reconciler.actors.interfaces.cli.running.reporting import with_error_reporting
from cluster_reconciler.actors.reports.acceptances import (
    AcceptanceView,
    AcceptedResults,
    AcceptReport,
    RefusedResults,
)
from cluster_reconciler.actors.reports.staleness import stale_reason_text
from cluster_reconciler.actors.runs.control.client.run import Run, connection_of
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.stored import saved_status_source
from cluster_reconciler.actors.runs.resume.accepting import EndedRunResults, Proposal
from cluster_reconciler.actors.system.text import counted, printable
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages.addresses import natural_sort_key
from cluster_reconciler.messages.records import JobRecord

_MIXED_CODE = "continued from files that older code wrote"


@with_error_reporting
def accept(options: Options, output: Output) -> int:
    """Accept the edits for the chosen results.  Return 2 if any of those stays stale."""
    run, words = parse_run_and_arguments(options, output, results=True)
    if not run.has_ended():
        raise RequestRefused(f"cannot accept edits, because {_refusal_of_active_run(run)}")
    with closing(EndedRunResults(connection_of(run).current_files(), words)) as results:
        if options.undo:
            report = _withdraw(results, options, output)
        else:
            report = _accept(run, results, options, output)
    if options.json:
        output.data(as_json(report))
    return INVALID if report.refused else DONE


def _refusal_of_active_run(run: Run) -> str:
    """Say why a run that has not ended is refused, and what to do."""
    groups = saved_status_source(connection_of(run).current_files()).last_status().groups
    if groups and not any(group.is_job for group in groups):
        return f"run {run.name} has no jobs; name the run that has the results with `-r`"
    return f"run {run.name} has not ended; let it finish, or end it with {run.hint('down')}"


def _accept(run: Run, results: EndedRunResults, options: Options, output: Output) -> AcceptReport:
    """Show the edits, ask for confirmation, and record the acceptance."""
    proposal = results.propose()
    report = AcceptReport(accepted=_by_acceptance(proposal.accepted), refused=_refusals(proposal))
    output.inform_escaped(*results.warnings, *(_refusal_line(run, one) for one in report.refused))
    if not report.accepted:
        cause = "" if report.refused else ": no chosen job has a result that is marked stale"
        output.inform(f"nothing was accepted{cause}")
        return report
    text = "\n".join(_edit_lines(report.accepted))
    if not options.json:
        output.data(text)
    if proposal.named_despite_mixed_code:
        nodes = join_first_few(proposal.named_despite_mixed_code)
        output.inform_escaped(
            f"warning: {nodes} {_MIXED_CODE}; accept only if those files were correct"
        )
    if not options.yes:
        question = "would these jobs give the same results with these edits?"
        confirm(question, text, "nothing was accepted", options, output)
    results.accept(proposal, output.inform_escaped)
    count = counted(len(proposal.accepted), "result")
    undo = run.hint("accept --undo")
    output.inform_escaped(f"accepted the edits for {count}; {undo} withdraws that")
    if any(map(results.is_unreplaced, proposal.accepted)):
        output.inform("the last `up` was to repeat some of these results; `up --stale` keeps them")
    return report


def _withdraw(results: EndedRunResults, options: Options, output: Output) -> AcceptReport:
    """Withdraw the latest acceptance, and show the edits that it covered."""
    jobs = results.withdraw(output.inform_escaped)
    report = AcceptReport(withdrawn=_by_acceptance(jobs))
    output.inform_escaped(*results.warnings)
    if not options.json:
        output.data("\n".join(_edit_lines(report.withdrawn)))
    output.inform(f"withdrew the acceptance of these edits for {counted(len(jobs), 'result')}")
    return report


def _nodes_by[Key: Hashable](
    pairs: Iterable[tuple[Key, JobRecord]],
) -> list[tuple[Key, tuple[str, ...]]]:
    """Return each distinct key with the sorted names of its jobs."""
    nodes: dict[Key, list[str]] = {}
    for key, job in pairs:
        nodes.setdefault(key, []).append(job.node)
    return [(key, (*sorted(names, key=natural_sort_key),)) for key, names in nodes.items()]


def _by_acceptance(jobs: Iterable[JobRecord]) -> tuple[AcceptedResults, ...]:
    """Group the jobs that have the same last acceptance."""
    alike = _nodes_by((job.made_from.accepted[-1], job) for job in jobs)
    return tuple(AcceptedResults(nodes, AcceptanceView.of(last)) for last, nodes in alike)


def _refusals(proposal: Proposal) -> tuple[RefusedResults, ...]:
    """Group the results that stay stale for the same reasons."""
    reasons = ((causes, job) for job, causes in proposal.refused)
    return (
        *(
            RefusedResults(nodes, "other_change", tuple(map(stale_reason_text, causes)))
            for causes, nodes in _nodes_by(reasons)
        ),
        *(
            RefusedResults(nodes, "mixed_code", (cause,))
            for cause, nodes in _nodes_by((_MIXED_CODE, job) for job in proposal.mixed_code)
        ),
    )


def _refusal_line(run: Run, refused: RefusedResults) -> str:
    """Say why these results stay stale, and what to do about it."""
    nodes, reasons = join_first_few(refused.nodes), join_first_few(refused.reasons, 3, "; ")
    if refused.cause == "mixed_code":
        return (
            f"not accepted: {nodes} {reasons}; run `up --stale` to start from scratch, or, if "
            f"those files were correct, name each job, as in {run.hint('accept', refused.nodes[0])}"
        )
    return (
        f"not accepted: {nodes} would still be stale ({reasons}); only edits of the code can be "
        "accepted, and earlier steps must be up to date"
    )


def _edit_lines(accepted: Sequence[AcceptedResults]) -> Iterator[str]:
    """Yield the names of each set of jobs, followed by the edited files."""
    for results in accepted:
        yield printable(f"{join_first_few(results.nodes)}:")
        yield from (printable(f"  {line}") for line in results.acceptance.file_lines())
