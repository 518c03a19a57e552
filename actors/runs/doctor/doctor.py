"""Checks whether the providers of a file are ready for its groups.  Rents and starts nothing."""

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Literal

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.reports import RunInfo
from cluster_reconciler.actors.runs.manager.notify.delivery import deliver, redacted_target_label
from cluster_reconciler.actors.runs.manager.notify.notification import Alert, notification_of
from cluster_reconciler.actors.runs.prices.offers import (
    ANSWER_TIMEOUT,
    OffersReport,
    describe_call_failure,
    offers_for,
    open_providers,
)
from cluster_reconciler.actors.runs.shape_files.checks.notify import (
    TARGETS_MAX,
    resolve_webhook_url,
)
from cluster_reconciler.actors.runs.shape_files.faults import (
    Fault,
    Hazard,
    UnresolvedReferenceWarning,
    format_key_path,
)
from cluster_reconciler.actors.runs.shape_files.schema.notify_targets import EXAMPLE, NotifyTarget
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runtime.errors import StartFailed
from cluster_reconciler.actors.runtime.takeover.leases import start_call_in_thread
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.paths import with_absolute_file_reference
from cluster_reconciler.executors.provider import Provider, ProviderError
from cluster_reconciler.executors.providers.extras import require_extra, require_openssh
from cluster_reconciler.executors.redaction import secret_references
from cluster_reconciler.executors.redaction.secret_references import ReferenceUnresolved
from cluster_reconciler.executors.redaction.secret_words import with_secrets_masked
from cluster_reconciler.executors.renting import Finding
from cluster_reconciler.executors.support.durations import format_duration
from cluster_reconciler.messages import RunNodeGroupSpec
from cluster_reconciler.messages.money import dollars
from cluster_reconciler.messages.uncoded import is_about_offers, split_at_first_semicolon

_ADVICE = "check the provider's table and its account"


class ProviderFindings(Struct, frozen=True):
    """The findings of `doctor` for one provider and its groups."""

    provider: str
    kind: str
    findings: tuple[Finding, ...]


class DoctorReport(Struct, frozen=True, tag_field="type", tag="doctor"):
    """The report that `doctor --json` prints.  Its fields are a stable interface for scripts."""

    file: str
    ok: bool
    """Whether the checks found no error."""
    providers: tuple[ProviderFindings, ...] = ()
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
    for group in loaded.shape.on_each_provider():
        groups[group.provider].append(group)

    by_provider: dict[str, list[Finding]] = {
        name: _check_software_and_secrets(entry, loaded.file, secrets)
        for name, entry in loaded.providers.items()
    }

    prices = None
    with open_providers(loaded, _providers_without_errors(by_provider), timeout) as (made, errors):
        for name, error in errors.items():
            by_provider[name].append(
                _finding_from_message("provider", "error", error, "correct its table")
            )
        for name, diagnosis in _diagnose_providers(made, groups, timeout):
            by_provider[name] += diagnosis
        usable = {name: made[name] for name in _providers_without_errors(by_provider)}
        priced = [group.group_id for name in usable for group in groups[name]]
        if priced:
            prices = offers_for(loaded, priced, providers=usable, timeout=timeout)

    for name, findings in by_provider.items():
        if prices is not None:
            findings.extend(_check_offers(prices, name, findings))
        texts = _group_secret_settings(groups[name])
        findings.extend(_check_secret_references("env", loaded.file, texts, secrets))

    general = [*_unreported_shape_warnings(loaded, by_provider)]
    if prices is not None:
        has_all_groups = loaded.shape.provider_names().issubset(usable)
        general += _check_prices(prices, has_all_groups=has_all_groups)
    general += _check_notify_targets(loaded, sends=notify)

    checks = tuple(
        ProviderFindings(name, entry.kind, _mask_secrets(by_provider[name], secrets))
        for name, entry in loaded.providers.items()
    )
    is_ok = not any(map(_has_error, (*by_provider.values(), general)))
    return DoctorReport(loaded.file, is_ok, checks, _mask_secrets(general, secrets))


def _has_error(findings: Sequence[Finding]) -> bool:
    return any(finding.level == "error" for finding in findings)


def _providers_without_errors(by_provider: Mapping[str, Sequence[Finding]]) -> list[str]:
    """Return the names of the providers that have no error among their findings."""
    return [name for name, findings in by_provider.items() if not _has_error(findings)]


def _finding_from_message(
    topic: str, level: Literal["warning", "error"], message: str, advice: str
) -> Finding:
    """Convert a "cause; remedy" message into the result of a `doctor` check.

    `advice` is used if the message has no remedy.
    """
    cause, remedy = split_at_first_semicolon(message)
    return Finding(topic, level, cause, remedy or advice)


def _mask_secrets(findings: Sequence[Finding], secrets: Sequence[str]) -> tuple[Finding, ...]:
    mask = partial(secret_references.mask, secrets=secrets)
    return tuple(Finding(mask(f.topic), f.level, mask(f.text), mask(f.advice)) for f in findings)


def _check_software_and_secrets(
    entry: ProviderEntry, file: str, secrets: list[str]
) -> list[Finding]:
    """Check what a provider needs before it can be made: its libraries, programs and secrets."""
    software = [*_check_extras(entry), *_check_openssh(entry)]
    return software + _check_secret_references(
        "secrets", file, _provider_secret_settings(entry), secrets
    )


def _check_extras(entry: ProviderEntry) -> Iterator[Finding]:
    """Check that the optional libraries of the provider's kind are installed."""
    for extra, library in kind_of(entry.kind).extras.items():
        try:
            require_extra(extra, library)
            yield Finding("extra", "ok", f"{library} is installed")
        except ProviderError as error:
            yield _finding_from_message("extra", "error", str(error), f"install {library}")


def _check_openssh(entry: ProviderEntry) -> Iterator[Finding]:
    """Check that the OpenSSH programs of the provider's kind are installed.  Report only the first
    missing program, because one package has them all.
    """
    try:
        for program in kind_of(entry.kind).openssh_programs:
            require_openssh(program)
            yield Finding("program", "ok", f"{program} is installed")
    except ProviderError as error:
        yield Finding("program", "error", *error.cause_and_advice())


def _provider_secret_settings(entry: ProviderEntry) -> dict[Path, str]:
    """Return {key path: value} for the provider's settings that may refer to a secret."""
    keys = kind_of(entry.kind).settings
    settings = {name: value for name, value in entry.settings.items() if keys[name].secret}
    return dict(_nested_strings({**settings, **entry.arguments}, ()))


def _group_secret_settings(groups: Sequence[RunNodeGroupSpec]) -> dict[Path, str]:
    """Return the groups' settings that may refer to a secret, by their path in the file."""
    texts: dict[Path, str] = {}
    for group in groups:
        join = {"join_token_ref": group.swarm_join.join_token_ref}
        table = {"env": group.boot.env, "swarm_join": join}
        texts.update(_nested_strings(table, ("groups", group.group_id)))
    return texts


def _nested_strings(value: object, path: Path) -> Iterator[tuple[Path, str]]:
    """Yield (path, string) for each string in nested dicts and lists.

    A path is the tuple of keys and indexes that lead to the string, appended to `path`.
    """
    if isinstance(value, str):
        yield path, value
    elif isinstance(value, dict):
        for key, item in value.items():
            yield from _nested_strings(item, (*path, key))
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from _nested_strings(item, (*path, index))


def _check_secret_references(
    topic: str, file: str, texts: Mapping[Path, str], secrets: list[str]
) -> list[Finding]:
    """Check that each secret reference in `texts`, such as `env:TOKEN`, can be resolved.

    Return the findings.  The secret values are appended to `secrets`, so that the caller can mask
    them.
    """
    findings = []
    readable = 0
    for path, text in texts.items():
        try:
            value = secret_references.resolve(with_absolute_file_reference(file, text))
        except ReferenceUnresolved as unresolved:
            message = f"{format_key_path(path)} = {unresolved.reason}"
            findings.append(
                _finding_from_message(
                    topic, "error", message, "provide it, or correct the reference"
                )
            )
            continue
        is_reference = secret_references.is_reference(text)
        looks_secret = with_secrets_masked(text, str(path[-1])) != text
        if is_reference or looks_secret:
            secrets += value, repr(value)[1:-1]
        if is_reference and not value.strip():
            message = f"{format_key_path(path)} = {text} is empty"
            findings.append(Finding(topic, "warning", message, "set a value for it"))
        readable += secret_references.needs_resolving(text)
    if readable and not findings:
        return [Finding(topic, "ok", f"{counted(readable, 'reference')} can be read")]
    return findings


def _diagnose_providers(
    providers: Mapping[str, Provider],
    groups: Mapping[str, Sequence[RunNodeGroupSpec]],
    timeout: timedelta,
) -> Iterator[tuple[str, Sequence[Finding]]]:
    """Run the providers' own checks at the same time, and yield each name with its findings."""
    answers = {
        name: start_call_in_thread(
            timeout,
            f"provider {name}",
            "answer",
            partial(_diagnose_provider, provider, groups[name]),
        )
        for name, provider in providers.items()
    }
    for name, answer in answers.items():
        try:
            yield name, answer()
        except StartFailed as error:
            yield (
                name,
                [_finding_from_message("provider", "error", describe_call_failure(error), _ADVICE)],
            )


def _diagnose_provider(provider: Provider, groups: Sequence[RunNodeGroupSpec]) -> Sequence[Finding]:
    """Run the provider's own checks.  Raises ProviderError if its answer has the wrong type."""
    answer: list[Finding] = []
    if (diagnosis := Capabilities.of(provider).diagnosis) is not None:
        answer += diagnosis.diagnose(groups)
    if not answer:
        return [Finding("provider", "ok", "it loads, and has no checks of its own")]
    try:
        findings = msgspec.convert(msgspec.to_builtins(answer), list[Finding])
    except (msgspec.ValidationError, TypeError) as error:
        raise ProviderError(
            f"the provider's `diagnose` method did not return a list of findings: {error}; fix "
            "the plug-in"
        ) from None
    return [_with_default_advice(finding) for finding in findings]


def _with_default_advice(finding: Finding) -> Finding:
    """Return a check's result, with general advice added to a warning or error that has none."""
    if finding.level == "ok" or finding.advice:
        return finding
    return replace(finding, advice=_ADVICE)


def _check_offers(prices: OffersReport, provider: str, earlier: Sequence[Finding]) -> list[Finding]:
    """Check that `provider` has machines to rent for each group that uses it.

    `earlier` has the findings made so far.  If they already mention availability, only groups with
    a problem are reported.
    """
    findings = []
    is_reported = any(is_about_offers(finding.topic) for finding in earlier)
    for row in prices.groups:
        if row.provider != provider:
            continue
        if row.error:
            is_stuck = row.machines and row.group in prices.groups_whose_search_failed()
            level: Literal["error", "warning"] = "error" if is_stuck else "warning"
            advice = "ask for less, or try again later"
            findings.append(
                _finding_from_message("offers", level, f"{row.group}: {row.error}", advice)
            )
        elif row.offers and not is_reported:
            message = f"{row.group}: {counted(row.found, 'offer')}"
            if (cheapest := row.offers[0].price) is not None:
                message += f", from {dollars(cheapest)} an hour"
            findings.append(Finding("offers", "ok", message))
    return findings


def _check_prices(prices: OffersReport, *, has_all_groups: bool) -> Iterator[Finding]:
    """Yield findings on the budget, and the run's hourly price if all groups could be priced."""
    yield from prices.findings
    if has_all_groups and prices.per_hour and not _has_error(prices.findings):
        most = "up to " if prices.has_provider_lists else ""
        text = f"the machines would cost {most}{dollars(prices.per_hour)} an hour"
        if prices.lasts is not None:
            text += f"; the budget lasts {format_rounded_duration(prices.lasts)}"
        yield Finding("price", "ok", text)


def format_rounded_duration(seconds: float) -> str:
    """Format seconds as a duration.  Ten minutes or more are rounded down to whole minutes."""
    if seconds >= 600:
        seconds -= seconds % 60
    return format_duration(timedelta(seconds=seconds))


def _unreported_shape_warnings(
    loaded: LoadedShape, by_provider: Mapping[str, Sequence[Finding]]
) -> Iterator[Finding]:
    """Yield the shape file's warnings, except those that a provider check has already reported."""
    reported = {
        f"{finding.text}; {finding.advice}"
        for findings in by_provider.values()
        for finding in findings
    }
    for caution in loaded.warnings:
        if caution.text in reported or isinstance(caution, UnresolvedReferenceWarning):
            continue
        message = caution.text
        if caution.path:
            message = f"{caution.path}: {message}"
        if caution.line:
            message = f"line {caution.line}: {message}"
        # A hazard would refuse a new run, but the providers of a stored one still need checks.
        level: Literal["warning", "error"] = "error" if isinstance(caution, Hazard) else "warning"
        yield _finding_from_message("file", level, message, "correct it there")


def _check_notify_targets(file: LoadedShape, *, sends: bool) -> list[Finding]:
    """Check the shape file's notification targets.  With `sends`, each gets a test message."""
    if sends and not file.notify:
        advice = f"add at the top of the file: {EXAMPLE}"
        return [Finding("notify", "error", "the shape file has no `notify` target", advice)]
    with ThreadPoolExecutor(TARGETS_MAX) as threads:
        return [*threads.map(partial(_check_notify_target, file, sends=sends), file.notify)]


def _check_notify_target(file: LoadedShape, target: NotifyTarget, *, sends: bool) -> Finding:
    """Check one webhook or command listed in `notify`.  With `sends`, send it a test message."""
    name = redacted_target_label(target, file)
    try:
        if target.url:
            resolve_webhook_url(file.file, target)
    except ReferenceUnresolved as unresolved:
        return _finding_from_message("notify", "error", unresolved.reason, "correct the reference")
    if not sends:
        text = f"{name} is set; `doctor --notify` sends a test notification"
        return Finding("notify", "ok", text)
    run = RunInfo(file.name or str(file.shape.run_id), "", "", "ended", None)
    alert = Alert("test", ("this is a test notification",))
    if failure := deliver(target, notification_of(alert, run, datetime.now(UTC)), file):
        text = f"{name} did not receive the test notification: {failure.cause}"
        advice = "check the URL" if target.url else "check the command"
        return Finding("notify", "error", text, advice)
    return Finding("notify", "ok", f"{name} received a test notification")
