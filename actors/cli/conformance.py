"""`doctor --conformance`: tests a provider on real machines, within a spending limit."""

import shlex
import signal
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress

from msgspec.structs import replace

from cluster_reconciler.actors.checks.conformance import (
    TIME_LIMIT,
    ConformanceReport,
    Prepared,
    prepare,
)
from cluster_reconciler.actors.cli import exit_codes
from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.cli.conformance_file import ReportFile
from cluster_reconciler.actors.cli.log import logging_to
from cluster_reconciler.actors.cli.output import Output, as_json
from cluster_reconciler.actors.cli.signals import on_signals
from cluster_reconciler.actors.cli.up.consent import agree
from cluster_reconciler.actors.cli.usage import PROGRAM
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.service.chosen_provider import load_for_run
from cluster_reconciler.actors.shapes.faults import format_faults
from cluster_reconciler.actors.system.text import counted, printable
from cluster_reconciler.executors.conformance.paid_run import Verdict, laws_in_order
from cluster_reconciler.executors.conformance.paid_trial import USED_UP
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import ShapeError
from cluster_reconciler.messages.money import dollars, expected_dollars


def conformance(options: Options, output: Output) -> int:
    """Run `doctor --conformance`, which tests a provider on real machines.

    Return exit code 1 if a check fails or a machine is left behind, and 6 if the spending limit
    stopped the checks.
    """
    with logging_to(output), ExitStack() as lasting:
        report = _report(options, output, lasting)
        if options.json:
            output.data(as_json(report))
        elif report.laws:
            output.data("\n".join(map(printable, _summary(report))))
        else:
            faults = format_faults(report.faults, sources=False)
            output.inform("\n".join(faults) or printable(report.error or ""))
    return report.exit_code


def _report(options: Options, output: Output, lasting: ExitStack) -> ConformanceReport:
    loading = load_for_run(options.file, options.provider)
    refused = ConformanceReport(loading.file, faults=loading.faults, exit_code=exit_codes.INVALID)
    if not options.conformance or options.spend is None:
        return replace(refused, error="a test with real machines needs --conformance and --spend")
    if expected := expected_dollars(options.spend):
        return replace(refused, error=f"--spend must be {expected}")
    if loading.loaded is None:
        return refused
    try:
        if not (laws := laws_in_order(options.laws, options.first_law)):
            raise RequestRefused("each --law comes before that of --from; give only one of them")
        limit = options.timeout or TIME_LIMIT
        prepared = prepare(
            loading.loaded, options.group, options.spend, laws, limit, entry=options.provider
        )
        agree(prepared.quote, Options(yes=options.yes, quiet=False), output)
    except (RequestRefused, ShapeError, ProviderError, ValueError) as error:
        return replace(refused, error=str(error))
    return _run(prepared, laws, options, output, lasting)


def _run(
    prepared: Prepared, laws: Sequence[str], options: Options, output: Output, lasting: ExitStack
) -> ConformanceReport:
    """Test a provider with the conformance checks named in `laws`, printing each result.  Return
    the full report.

    The signal handlers that this installs remain until the caller closes `lasting`.  The caller can
    therefore print which machines are left without being interrupted by Ctrl-C.
    """
    run = prepared.run
    file = ReportFile(f"kind {prepared.kind}", *prepared.quote.lines[:2])
    verdicts: list[Verdict] = []
    signals: list[int] = []

    def came(number: signal.Signals, count: int) -> None:
        signals.append(number)
        run.stop(f"it was ended by {number.name}")
        if count == 1 and is_running:
            with suppress(RuntimeError):  # The signal has interrupted a write.
                output.inform("destroying its machines; a second Ctrl-C leaves them")
        elif number != signal.SIGHUP and is_running:  # A closed terminal may send two.
            raise KeyboardInterrupt

    is_running = True
    lasting.enter_context(on_signals(came))
    with suppress(KeyboardInterrupt):
        for verdict in run.verdicts(laws):
            verdicts.append(verdict)
            file.add(*_lines(verdict))
            (output.inform if options.json else output.data)("\n".join(_lines(verdict)))
            if output.failure is not None:
                run.stop("its output cannot be written")
    is_running, report = False, prepared.report(options.file, laws, verdicts)
    if report.left or report.error or any(verdict.result == "broken" for verdict in verdicts):
        code = exit_codes.LEFT_OR_DIED
    elif signals:
        code = exit_codes.after_signal(signals[0])
    elif len(verdicts) < len(laws):
        code = exit_codes.BUDGET_SPENT if run.stopped == USED_UP else exit_codes.LEFT_OR_DIED
    else:
        code = exit_codes.DONE
    file.add(*_summary(replace(report, file="FILE")), f"exit code {code}")
    if file.fault:
        output.inform(f"the report cannot be written: {file.fault}")
    return replace(report, exit_code=code, report_file=None if file.fault else str(file.path))


def _lines(verdict: Verdict) -> Iterator[str]:
    so_far = f" ({verdict.seconds:.0f} s, {dollars(verdict.spent)} so far)"
    yield f"  {verdict.result:<7}  {verdict.law}{'' if verdict.result == 'skipped' else so_far}"
    for line in verdict.text.splitlines():
        yield f"           {printable(line)}"


def _summary(report: ConformanceReport) -> Iterator[str]:
    rest = [verdict.law for verdict in report.laws if verdict.result == "not run"]
    yield from (f"  not run  {law}" for law in rest)
    if rest:
        yield f"stopped: {report.stopped}; to go on, add --from {rest[0]}"
    counts = Counter(verdict.result for verdict in report.laws)
    results = ", ".join(f"{number} {result}" for result, number in counts.items())
    yield f"{results}; {counted(report.machines, 'machine')} for about {dollars(report.spent)}"
    if report.error:
        yield report.error
    if report.left:
        remove = f"{PROGRAM} gc {shlex.quote(report.file)}"
        yield f"may be left, and billed: {', '.join(report.left)}; run `{remove}`"
    elif not report.error:
        yield "no machine is left"
    if report.report_file:
        yield f"for a bug report, without secrets and addresses: {report.report_file}"
