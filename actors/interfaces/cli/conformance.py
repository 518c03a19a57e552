"""`doctor --conformance`: tests a provider on real machines, within a spending limit."""

import shlex
import signal
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress

from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.cli import exit_codes
from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.conformance_file import RedactedReportWriter
from cluster_reconciler.actors.interfaces.cli.log import log_to_stderr
from cluster_reconciler.actors.interfaces.cli.output import Output, as_json
from cluster_reconciler.actors.interfaces.cli.signals import on_signals
from cluster_reconciler.actors.interfaces.cli.up.consent import confirm_price
from cluster_reconciler.actors.interfaces.cli.usage import PROGRAM
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.doctor.conformance import (
    TIME_LIMIT,
    ConformanceReport,
    PreparedConformanceChecks,
    prepare_checks,
)
from cluster_reconciler.actors.runs.manager.chosen_provider import load_shape_with_provider
from cluster_reconciler.actors.runs.shape_files.faults import format_faults
from cluster_reconciler.actors.system.text import counted, printable
from cluster_reconciler.executors.conformance.paid_run import LawResult, laws_in_order
from cluster_reconciler.executors.conformance.paid_trial import USED_UP
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import ShapeError
from cluster_reconciler.messages.money import amount_hint_if_invalid, dollars


def conformance(options: Options, output: Output) -> int:
    """Run `doctor --conformance`, which tests a provider on real machines.

    Return exit code 1 if a check fails or a machine is left behind, and 6 if the spending limit
    stopped the checks.
    """
    with log_to_stderr(output), ExitStack() as lasting:
        report = _confirm_and_run_checks(options, output, lasting)
        if options.json:
            output.data(as_json(report))
        elif report.laws:
            output.data("\n".join(map(printable, _conformance_summary_lines(report))))
        else:
            faults = format_faults(report.faults, sources=False)
            output.inform("\n".join(faults) or printable(report.error or ""))
    return report.exit_code


def _confirm_and_run_checks(
    options: Options, output: Output, lasting: ExitStack
) -> ConformanceReport:
    """Have the user confirm the cost of testing a provider on rented machines, then test it."""
    loading = load_shape_with_provider(options.file, options.provider)
    refused = ConformanceReport(loading.file, faults=loading.faults, exit_code=exit_codes.INVALID)
    if not options.conformance or options.spend is None:
        return replace(refused, error="a test with real machines needs --conformance and --spend")
    if expected := amount_hint_if_invalid(options.spend):
        return replace(refused, error=f"--spend must be {expected}")
    if loading.loaded is None:
        return refused
    try:
        if not (laws := laws_in_order(options.laws, options.first_law)):
            raise RequestRefused(
                "no test is left to run: --from skips every test that --law selects; "
                "give only one of the two options"
            )
        limit = options.timeout or TIME_LIMIT
        prepared = prepare_checks(
            loading.loaded, options.group, options.spend, laws, limit, entry=options.provider
        )
        confirm_price(prepared.quote, Options(yes=options.yes, quiet=False), output)
    except (RequestRefused, ShapeError, ProviderError, ValueError) as error:
        return replace(refused, error=str(error))
    return _run_conformance_checks(prepared, laws, options, output, lasting)


def _run_conformance_checks(
    prepared: PreparedConformanceChecks,
    laws: Sequence[str],
    options: Options,
    output: Output,
    lasting: ExitStack,
) -> ConformanceReport:
    """Test a provider with the conformance checks named in `laws`, printing each result.  Return
    the full report.

    The signal handlers that this installs remain until the caller closes `lasting`.  The caller can
    therefore print which machines are left without being interrupted by Ctrl-C.
    """
    run = prepared.run
    file = RedactedReportWriter(f"kind {prepared.kind}", *prepared.quote.lines[:2])
    verdicts: list[LawResult] = []
    signals: list[int] = []

    def on_signal(number: signal.Signals, count: int) -> None:
        """Stop the provider's tests on a signal, and abort their cleanup on a second signal."""
        signals.append(number)
        run.stop(f"it was ended by {number.name}")
        if count == 1 and is_running:
            # Printing raises RuntimeError if the signal has interrupted another write.
            with suppress(RuntimeError):
                output.inform("destroying the test's machines; a second Ctrl-C leaves them running")
        # A second signal aborts the cleanup, except SIGHUP, which a closed terminal may send twice.
        elif number != signal.SIGHUP and is_running:
            raise KeyboardInterrupt

    is_running = True
    lasting.enter_context(on_signals(on_signal))
    with suppress(KeyboardInterrupt):
        for verdict in run.run_laws(laws):
            verdicts.append(verdict)
            file.add(*_format_check_result(verdict))
            (output.inform if options.json else output.data)(
                "\n".join(_format_check_result(verdict))
            )
            if output.failure is not None:
                run.stop("its output cannot be written")
    is_running, report = False, prepared.build_report(options.file, laws, verdicts)
    if report.left or report.error or any(verdict.result == "broken" for verdict in verdicts):
        code = exit_codes.LEFT_OR_DIED
    elif signals:
        code = exit_codes.signal_exit_code(signals[0])
    elif len(verdicts) < len(laws):
        code = exit_codes.BUDGET_SPENT if run.stopped == USED_UP else exit_codes.LEFT_OR_DIED
    else:
        code = exit_codes.DONE
    file.add(*_conformance_summary_lines(replace(report, file="FILE")), f"exit code {code}")
    if file.fault:
        output.inform(f"the report cannot be written: {file.fault}")
    return replace(report, exit_code=code, report_file=None if file.fault else str(file.path))


def _format_check_result(verdict: LawResult) -> Iterator[str]:
    """Yield the lines that show one provider test's outcome, with the time and cost so far."""
    so_far = f" ({verdict.seconds:.0f} s, {dollars(verdict.spent)} so far)"
    yield f"  {verdict.result:<7}  {verdict.law}{'' if verdict.result == 'skipped' else so_far}"
    for line in verdict.text.splitlines():
        yield f"           {printable(line)}"


def _conformance_summary_lines(report: ConformanceReport) -> Iterator[str]:
    """Yield the last lines of `doctor --conformance`: test counts, cost and leftover machines."""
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
        yield (
            f"these machines may still exist and be billed: {', '.join(report.left)}; "
            f"run `{remove}`"
        )
    elif not report.error:
        yield "no machine is left"
    if report.report_file:
        yield f"for a bug report, without secrets and addresses: {report.report_file}"
