"""`doctor` and `offers`: whether a file's providers are ready, and what its groups would cost."""

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from threading import Timer

from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.exit_codes import DONE, INVALID, LEFT_OR_DIED
from cluster_reconciler.actors.interfaces.cli.log import log_to_stderr
from cluster_reconciler.actors.interfaces.cli.output import Output, aligned_table, as_json
from cluster_reconciler.actors.interfaces.cli.usage import PROGRAM, UsageFault, WrongUsage
from cluster_reconciler.actors.runs.control import PROJECT_FILE
from cluster_reconciler.actors.runs.doctor.doctor import (
    DoctorReport,
    diagnose,
    format_rounded_duration,
)
from cluster_reconciler.actors.runs.manager.chosen_provider import load_shape_with_provider
from cluster_reconciler.actors.runs.prices.estimates import describe_wait
from cluster_reconciler.actors.runs.prices.offers import (
    ANSWER_TIMEOUT,
    GroupOffers,
    OffersReport,
    offers_for,
)
from cluster_reconciler.actors.runs.shape_files.faults import format_faults
from cluster_reconciler.actors.runs.shape_files.syntax.reading import SUFFIXES
from cluster_reconciler.actors.system.text import counted, printable
from cluster_reconciler.executors.renting import Finding
from cluster_reconciler.messages import ShapeError
from cluster_reconciler.messages.money import dollars
lazy from cluster_reconciler.actors.interfaces.cli.conformance import conformance

_WAIT_NOTICE_AFTER_S = 5.0
_COLOURS = {"ok": "\x1b[32m", "warning": "\x1b[33m", "error": "\x1b[31m"}

_PRICE_DISCLAIMER = (
    "Prices can change before a machine is rented. They include its disk, and leave out traffic, "
    "taxes and whatever else is not billed by the hour."
)


def doctor(options: Options, output: Output) -> int:
    """Check that the providers in a shape file are ready for use, and return the exit code: 1 if a
    check fails, and 2 if the file is invalid.
    """
    if options.conformance or options.spend or options.group or options.laws or options.first_law:
        return conformance(options, output)
    loading = load_shape_with_provider(options.file, options.provider)
    report = DoctorReport(loading.file, ok=False, faults=loading.faults, exit_code=INVALID)
    if loading.loaded is not None:
        loaded = replace(loading.loaded, warnings=loading.cautions)
        with _slow_provider_notice(output):
            timeout = options.timeout or ANSWER_TIMEOUT
            report = diagnose(loaded, timeout=timeout, notify=options.sends_notice)
        report = replace(report, exit_code=DONE if report.ok else LEFT_OR_DIED)
    if options.json:
        output.data(as_json(report))
    else:
        faults = format_faults(report.faults, sources=output.stdout_is_terminal)
        output.report("\n".join(faults or _doctor_lines(report, colours=output.stdout_has_colour)))
    return report.exit_code


@contextmanager
def _slow_provider_notice(output: Output) -> Iterator[None]:
    """Wrap a block that queries providers: print a "waiting" notice if it takes long.

    Warnings that providers log are hidden meanwhile, because the final report includes them.
    """
    note = Timer(
        _WAIT_NOTICE_AFTER_S, output.inform, ["waiting for the providers to answer; Ctrl-C is safe"]
    )
    try:
        with log_to_stderr(output):
            note.start()
            yield
    finally:
        note.cancel()


def _finding_lines(findings: Sequence[Finding], *, colours: bool) -> Iterator[str]:
    """Yield a line for the result of each check, followed by a line with any advice."""
    for finding in findings:
        level = (
            f"{_COLOURS[finding.level]}{finding.level:<7}\x1b[m"
            if colours
            else f"{finding.level:<7}"
        )
        yield f"  {level}  {printable(finding.topic)}: {printable(finding.text)}"
        if finding.advice:
            yield f"           -> {printable(finding.advice)}"


def _doctor_lines(report: DoctorReport, *, colours: bool) -> Iterator[str]:
    """Yield the output of `doctor`: the checks of each provider and of the file, and a total."""
    parts = {}
    for check in report.providers:
        kind = "" if check.kind == check.provider else f" ({check.kind})"
        parts[f"provider {check.provider}{kind}"] = check.findings
    for title, findings in (parts | {report.file: report.findings}).items():
        if findings:
            yield printable(title)
            yield from _finding_lines(findings, colours=colours)
    levels = Counter(
        finding.level for section in (*parts.values(), report.findings) for finding in section
    )
    counts = [counted(levels[level], level) for level in ("error", "warning") if levels[level]]
    yield f"{', '.join(counts) or 'all checks passed'}; nothing was rented or started"


def offers(options: Options, output: Output) -> int:
    """List the rentable machines that fit each group of a shape file, with their prices.

    Return exit code 1 if a group cannot be rented, and 2 if the file is invalid.
    """
    first = options.names[0] if options.names else ""
    is_file = first.lower().endswith(SUFFIXES) or os.sep in first
    loading = load_shape_with_provider(first if is_file else PROJECT_FILE, options.provider)
    report = OffersReport(loading.file, faults=loading.faults, exit_code=INVALID)
    if loading.loaded is not None:
        groups = options.names[is_file:]
        limit = options.limit or None
        timeout = options.timeout or ANSWER_TIMEOUT
        try:
            with _slow_provider_notice(output):
                report = offers_for(
                    loading.loaded, groups, limit=limit, is_whole=not limit, timeout=timeout
                )
        except ShapeError as error:
            usage = UsageFault(printable(error.reason), f"{PROGRAM} offers --help", "offers")
            raise WrongUsage(usage) from None
        is_refused = any(finding.level == "error" for finding in report.findings)
        fails = is_refused or report.groups_whose_search_failed()
        report = replace(report, exit_code=LEFT_OR_DIED if fails else DONE)
    if options.json:
        output.data(as_json(report))
    elif report.faults:
        output.report("\n".join(format_faults(report.faults, sources=output.stdout_is_terminal)))
    else:
        output.report("\n".join(_offers_report_lines(report, colours=output.stdout_has_colour)))
        if any(group.offers for group in report.groups):
            output.inform(_PRICE_DISCLAIMER)
    return report.exit_code


def _offers_report_lines(report: OffersReport, *, colours: bool) -> Iterator[str]:
    """Yield the output of the `offers` subcommand: machines by group, total cost and budget."""
    if all(group.prices == "free" for group in report.groups):
        names = ", ".join(dict.fromkeys(group.provider for group in report.groups))
        where = f": these nodes run on {names}, at no price" if names else ""
        yield printable(f"nothing to rent{where}")
        return
    for group in report.groups:
        if group.prices != "free" or group.wait is not None:
            yield from _group_offer_lines(group)
            yield ""
    if report.per_hour is None:
        yield "in all: not known"
    else:
        most = "up to " if report.has_provider_lists else ""
        per_day = dollars(24 * report.per_hour)
        yield f"in all: {most}{dollars(report.per_hour)} an hour, {per_day} a day"
    if (budget := report.budget) is None:
        yield "budget: none, so nothing limits the bill"
    else:
        limits = [f"{dollars(budget.per_hour)} an hour"] if budget.per_hour else []
        limits += [f"{dollars(budget.total)} in total"] if budget.total else []
        lasts = (
            "" if report.lasts is None else f", which lasts {format_rounded_duration(report.lasts)}"
        )
        yield f"budget: {' and '.join(limits)}{lasts}"
    yield from _finding_lines(report.findings, colours=colours)


def _group_offer_lines(group: GroupOffers) -> Iterator[str]:
    """Yield a heading for one group, and a table of the machines that it could rent."""
    machines = f"{counted(group.machines, 'machine')} from {group.provider}"
    head = f"{group.group}: {machines}"
    if group.wait is not None:
        when = describe_wait(timedelta(seconds=group.wait))
        if group.prices == "free":
            yield printable(f"{group.group}: on {group.provider} {when}, at no price")
            return
        head = f"{group.group}: up to {machines} {when}"
    if not group.offers:
        yield printable(head)
        yield printable(f"  {group.error or 'this provider shows no offers and no prices'}")
        return
    price = "an unknown price" if group.per_hour is None else f"{dollars(group.per_hour)} an hour"
    yield printable(f"{head}, for {price}")
    rows = [
        {
            "RENT": str(offer.machines or ""),
            "PER HOUR": "unknown" if offer.price is None else dollars(offer.price),
            "MACHINE": offer.machine,
            "PLACE": offer.place,
            "SPOT": "yes" if offer.is_spot else "",
            **{name.upper(): text for name, text in offer.details.items()},
            "HOST": offer.host,
            "OFFER": offer.id,
        }
        for offer in group.offers
    ]
    used = {name for row in rows for name in row if row[name]}
    columns = [name for name in dict.fromkeys(n for row in rows for n in row) if name in used]
    cells = [[printable(row.get(name, "")) for name in columns] for row in rows]
    yield from (
        f"  {line}" for line in aligned_table([*map(printable, columns)], cells).split("\n")
    )
    if more := group.found - len(rows):
        # Say "at least", because the search may have stopped early to save a provider's search
        # quota.
        yield f"  and at least {more} more; --limit 0 shows all"
