"""Checks whether the providers of a file are ready for its groups.  Rents and starts nothing."""

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Literal

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import RunInfo
from cluster_reconciler.actors.prices.offers import (
    ANSWER_TIMEOUT,
    OffersReport,
    cause_of,
    offers_for,
    providers_of,
)
from cluster_reconciler.actors.runtime.errors import StartFailed
from cluster_reconciler.actors.runtime.takeover.leases import begin_call
from cluster_reconciler.actors.service.notify.delivery import deliver, name_of
from cluster_reconciler.actors.service.notify.notification import Alert, notification_of
from cluster_reconciler.actors.shapes.checks.notify import TARGETS_MAX, url_of
from cluster_reconciler.actors.shapes.faults import Fault, Unresolved, format_path
from cluster_reconciler.actors.shapes.schema.notify_targets import EXAMPLE, NotifyTarget
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.durations import format_duration
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.paths import full_reference
from cluster_reconciler.executors.provider import Provider, ProviderError
from cluster_reconciler.executors.providers.extras import require
from cluster_reconciler.executors.redaction import secret_references
from cluster_reconciler.executors.redaction.secret_references import ReferenceUnresolved
from cluster_reconciler.executors.redaction.secret_words import without_secrets
from cluster_reconciler.executors.renting import Finding
from cluster_reconciler.messages import RunNodeGroupSpec
from cluster_reconciler.messages.money import dollars
from cluster_reconciler.messages.uncoded import is_about_offers, split_cause

_ADVICE = "check the provider's table and its account"


class ProviderCheck(Struct, frozen=True):
    """The findings of `doctor` for one provider and its groups."""

    provider: str
    kind: str
    findings: tuple[Finding, ...]


class DoctorReport(Struct, frozen=True, tag_field="type", tag="doctor"):
    """The report that `doctor --json` prints.  Its fields are a stable interface for scripts."""

    file: str
    ok: bool
    """Whether the checks found no error."""
    providers: tuple[ProviderCheck, ...] = ()
    findings: tuple[Finding, ...] = ()
    """The results of checks on the shape file as a whole, such as its budget, rather than on one
    provider.
    """
    faults: tuple[Fault, ...] = ()
    exit_code: int = 0


def diagnose(
    loaded: LoadedShape, *, timeout: timedelta = ANSWER_TIMEOUT, notify: bool = False
) -> DoctorReport:
    """Check all providers of the shape file concurrently, allowing `timeout` for each call.

    With `notify`, also send a test notification to each webhook or command that the file
    configures.
    """
    secrets: list[str] = []
    groups: dict[str, list[RunNodeGroupSpec]] = {name: [] for name in loaded.providers}
    for group in loaded.shape.groups:
        groups[group.provider].append(group)
    by_provider: dict[str, list[Finding]] = {
        name: [*_extras(entry), *_secrets("secrets", loaded.file, _of_provider(entry), secrets)]
        for name, entry in loaded.providers.items()
    }
    with providers_of(loaded, _without_errors(by_provider), timeout) as (made, errors):
        for name, error in errors.items():
            by_provider[name].append(_finding("provider", "error", error, "correct its table"))
        for name, findings in _diagnoses(made, groups, timeout):
            by_provider[name] += findings
        usable = {name: made[name] for name in _without_errors(by_provider)}
        rented = [group.group_id for name in usable for group in groups[name]]
        prices = offers_for(loaded, rented, providers=usable, timeout=timeout) if rented else None
    for name, provider_groups in groups.items():
        by_provider[name] += _offers(prices, name, by_provider[name])
        by_provider[name] += _secrets("env", loaded.file, _of_groups(provider_groups), secrets)
    is_whole = len(rented) == len(loaded.shape.groups)
    general = [
        *_warnings(loaded, by_provider),
        *(_money(prices, is_whole=is_whole) if prices else ()),
    ]
    general += _try_targets(loaded, sends=notify)
    checks = tuple(
        ProviderCheck(name, entry.kind, _masked(by_provider[name], secrets))
        for name, entry in loaded.providers.items()
    )
    is_ok = len(_without_errors(by_provider)) == len(by_provider) and all(
        finding.level != "error" for finding in general
    )
    return DoctorReport(loaded.file, is_ok, checks, _masked(general, secrets))


def _without_errors(by_provider: Mapping[str, Sequence[Finding]]) -> list[str]:
    """Return the names of the providers that have no error among their findings."""
    return [
        name
        for name in by_provider
        if all(finding.level != "error" for finding in by_provider[name])
    ]


def _finding(topic: str, level: Literal["warning", "error"], message: str, advice: str) -> Finding:
    """Build a finding from a "cause; remedy" message, using `advice` if it has no remedy."""
    cause, remedy = split_cause(message)
    return Finding(topic, level, cause, remedy or advice)


def _masked(findings: Sequence[Finding], secrets: Sequence[str]) -> tuple[Finding, ...]:
    mask = partial(secret_references.mask, secrets=secrets)
    return tuple(Finding(mask(f.topic), f.level, mask(f.text), mask(f.advice)) for f in findings)


def _extras(entry: ProviderEntry) -> Iterator[Finding]:
    for extra, library in kind_of(entry.kind).extras.items():
        try:
            yield Finding("extra", "ok", f"{require(extra, library)} is installed")
        except ProviderError as error:
            yield _finding("extra", "error", str(error), f"install {library}")


def _of_provider(entry: ProviderEntry) -> dict[Path, str]:
    keys = kind_of(entry.kind).settings
    settings = {name: value for name, value in entry.settings.items() if keys[name].secret}
    return dict(_texts({**settings, **entry.arguments}, ()))


def _of_groups(groups: Sequence[RunNodeGroupSpec]) -> dict[Path, str]:
    tables = {
        g.group_id: {
            "env": g.boot.env,
            "swarm_join": {"join_token_ref": g.swarm_join.join_token_ref},
        }
        for g in groups
    }
    return dict(_texts(tables, ("groups",)))


def _texts(value: object, path: Path) -> Iterator[tuple[Path, str]]:
    if isinstance(value, str):
        yield path, value
    elif isinstance(value, dict | list):
        for part, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _texts(item, (*path, part))


def _secrets(topic: str, file: str, texts: Mapping[Path, str], secrets: list[str]) -> list[Finding]:
    """Check that each secret reference in `texts`, such as `env:TOKEN`, can be resolved.

    Return the findings.  The secret values are appended to `secrets`, so that the caller can mask
    them.
    """
    findings, readable = [], 0
    for path, text in texts.items():
        try:
            value = secret_references.resolve(full_reference(file, text))
        except ReferenceUnresolved as unresolved:
            message = f"{format_path(path)} = {unresolved.reason}"
            findings.append(
                _finding(topic, "error", message, "provide it, or correct the reference")
            )
            continue
        is_secret = secret_references.is_reference(text)
        if is_secret or without_secrets(text, str(path[-1])) != text:
            secrets += value, repr(value)[1:-1]
        if is_secret and not value.strip():
            message = f"{format_path(path)} = {text} is empty"
            findings.append(Finding(topic, "warning", message, "give it its value"))
        readable += secret_references.is_read(text)
    if readable and not findings:
        return [Finding(topic, "ok", f"{counted(readable, 'reference')} can be read")]
    return findings


def _diagnoses(
    providers: Mapping[str, Provider],
    groups: Mapping[str, Sequence[RunNodeGroupSpec]],
    timeout: timedelta,
) -> Iterator[tuple[str, Sequence[Finding]]]:
    answers = {
        name: begin_call(
            timeout, f"provider {name}", "answer", partial(_ask, provider, groups[name])
        )
        for name, provider in providers.items()
    }
    for name, answer in answers.items():
        try:
            yield name, answer()
        except StartFailed as error:
            yield name, [_finding("provider", "error", cause_of(error), _ADVICE)]


def _ask(provider: Provider, groups: Sequence[RunNodeGroupSpec]) -> Sequence[Finding]:
    diagnosis = Capabilities.of(provider).diagnosis
    answer = [] if diagnosis is None else [*diagnosis.diagnose(groups)]
    try:
        findings = msgspec.convert(msgspec.to_builtins(answer), list[Finding])
    except (msgspec.ValidationError, TypeError) as error:
        raise ProviderError(f"its diagnose gave no findings: {error}; mend the plug-in") from None
    findings = [replace(f, advice=f.advice or _ADVICE) if f.level != "ok" else f for f in findings]
    return findings or [Finding("provider", "ok", "it loads, and has no checks of its own")]


def _offers(
    prices: OffersReport | None, provider: str, earlier: Sequence[Finding]
) -> list[Finding]:
    """Report, for the `doctor` command, whether `provider` has machines to rent for each group that
    uses it.

    `earlier` has the findings made so far.  If they already mention availability, only groups with
    a problem are reported.
    """
    findings = []
    is_reported = any(is_about_offers(finding.topic) for finding in earlier)
    for row in prices.groups if prices else ():
        if row.provider == provider and row.error:
            message, advice = f"{row.group}: {row.error}", "ask for less, or try again later"
            findings.append(
                _finding("offers", "error" if row.machines else "warning", message, advice)
            )
        elif row.provider == provider and row.offers and not is_reported:
            cheapest = row.offers[0].price
            price = "" if cheapest is None else f", from {dollars(cheapest)} an hour"
            message = f"{row.group}: {counted(row.found, 'offer')}{price}"
            findings.append(Finding("offers", "ok", message))
    return findings


def _money(prices: OffersReport, *, is_whole: bool) -> Iterator[Finding]:
    yield from prices.findings
    if (
        is_whole
        and prices.per_hour
        and all(finding.level != "error" for finding in prices.findings)
    ):
        text = f"the machines would cost {dollars(prices.per_hour)} an hour"
        if prices.lasts is not None:
            text += f"; the budget lasts {rounded(prices.lasts)}"
        yield Finding("price", "ok", text)


def rounded(seconds: float) -> str:
    """Format seconds as a duration.  Ten minutes or more are rounded down to whole minutes."""
    return format_duration(timedelta(seconds=seconds if seconds < 600 else seconds // 60 * 60))


def _warnings(
    loaded: LoadedShape, by_provider: Mapping[str, Sequence[Finding]]
) -> Iterator[Finding]:
    """Yield the shape file's warnings, except those that a provider check has already reported."""
    reported = {
        f"{finding.text}; {finding.advice}"
        for findings in by_provider.values()
        for finding in findings
    }
    for caution in loaded.warnings:
        if caution.text not in reported and not isinstance(caution, Unresolved):
            position = filter(None, [f"line {caution.line}" if caution.line else "", caution.path])
            yield _finding(
                "file", "warning", ": ".join([*position, caution.text]), "correct it there"
            )


def _try_targets(file: LoadedShape, *, sends: bool) -> list[Finding]:
    """Check the shape file's notification targets, and send each a test message if
    `sends` is set.
    """
    if sends and not file.notify:
        advice = f"write at its top: {EXAMPLE}"
        return [Finding("notify", "error", "the file has no target", advice)]
    run = RunInfo(file.name or str(file.shape.run_id), "", "", "ended", None)
    alert = Alert("test", ("this is a test notification",))
    notification = notification_of(alert, run, datetime.now(UTC))

    def tried(target: NotifyTarget) -> Finding:
        name = name_of(target, file)
        try:
            if target.url:
                url_of(file.file, target)
        except ReferenceUnresolved as unresolved:
            return _finding("notify", "error", unresolved.reason, "correct the reference")
        if not sends:
            text = f"{name} is set; `doctor --notify` sends a test notification"
            return Finding("notify", "ok", text)
        if failure := deliver(target, notification, file):
            text = f"{name} has not got the test notification: {failure.cause}"
            advice = f"check the {'URL' if target.url else 'command'}"
            return Finding("notify", "error", text, advice)
        return Finding("notify", "ok", f"{name} has got a test notification")

    with ThreadPoolExecutor(TARGETS_MAX) as threads:
        return [*threads.map(tried, file.notify)]
