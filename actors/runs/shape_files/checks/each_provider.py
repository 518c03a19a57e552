"""Checks a document once for each provider that its jobs list, and joins the results.

No other check need know about lists: each sees the job as if it named one of its providers.
"""

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.faults import Caution, Fault, format_key_path
from cluster_reconciler.actors.runs.shape_files.schema.group_spec import (
    with_provider_defaults,
    without_ignored_options,
)
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds import DEFAULT
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.support.text import join_first_few, printable
from cluster_reconciler.messages import ListedProvider, ProviderKind, RunNodeGroupSpec
from cluster_reconciler.messages.former_providers import Entries


class CheckedPerProvider:
    """The results of validating a shape file once for each provider in its provider lists."""

    def __init__(
        self, unchecked: Document, check: Callable[[Document], tuple[Document, CheckedFile]]
    ) -> None:
        """Call `check` for each listed provider.  It must add its findings to a copy."""
        document, first = check(unchecked)
        self.document = document
        """The document with the findings of all checks, each of them once."""
        self.first = first
        """The content with each job on its first provider."""
        self.providers = dict(first.providers)
        self._all = [first]
        if not first.lists:
            return
        documents = [document]
        later = (entry.name for listed in first.lists.values() for entry in listed.entries[1:])
        for name in dict.fromkeys(later):
            document, checked = check(replace(unchecked, listed_provider=name))
            documents.append(document)
            self._all.append(checked)
            self.providers[name] = checked.providers[name]
        self.document = replace(
            self.document,
            positions=unchecked.positions,
            faults=self._merge_findings([document.faults for document in documents]),
            cautions=self._merge_findings([document.cautions for document in documents]),
        )

    def group_tables_by_provider(self, path: Path) -> dict[str, GroupTable]:
        """Map each provider of the group at `path` to the group's settings on that provider."""
        return {checked.groups[path].provider: checked.groups[path] for checked in self._all}

    def build_group_spec(
        self, path: Path, convert: Callable[[GroupTable, ProviderEntry], RunNodeGroupSpec]
    ) -> RunNodeGroupSpec:
        """Build the spec of the group at `path`, combining its settings on all its providers.

        `convert` builds the group's spec for a single provider.
        """
        tables = self.group_tables_by_provider(path).values()
        specs = {table.provider: convert(table, self.providers[table.provider]) for table in tables}
        first = specs[self.first.groups[path].provider]
        if (listed := self.first.lists.get(path)) is None:
            return first
        providers = []
        for entry in listed.entries:
            spec = specs[entry.name]
            providers.append(
                ListedProvider(
                    entry.name,
                    spec.shape,
                    spec.boot,
                    parallel=entry.parallel,
                    wait=entry.wait,
                    has_own_keys=bool(entry.group_keys),
                    failover=entry.failover,
                    stay=entry.stay,
                )
            )
        # Use the first `idle_timeout` that any provider's spec has.  The first provider's spec may
        # lack it, because the setting is dropped for kinds that cannot reuse machines.
        timeout = next(filter(None, (spec.idle_timeout for spec in specs.values())), None)
        first = replace(first, idle_timeout=timeout or first.idle_timeout)
        return replace(first, parallel=listed.parallel, providers=tuple(providers))

    def settings_on_unused_providers(
        self, path: Path, convert: Callable[[GroupTable, ProviderEntry], RunNodeGroupSpec]
    ) -> Entries:
        """Return the settings that the group would have on each provider that it does not use."""
        listed = self.first.lists.get(path)
        with_keys = {entry.name for entry in listed.entries if entry.group_keys} if listed else ()
        versions = (checked.without_defaults[path] for checked in self._all)
        own = next((group for group in versions if group.provider not in with_keys), None)
        # The loop below needs a version of the group (`own`) without any provider's settings.  An
        # explicit `boot.lifecycle` already contains one provider's settings, so it cannot be used.
        if own is None or own.boot.lifecycle is not None:
            return {}
        entries = {}
        for name, provider in (
            {ProviderKind(DEFAULT): ProviderEntry(DEFAULT)} | self.providers
        ).items():
            if name not in self.group_tables_by_provider(path):
                spec = convert(
                    without_ignored_options(with_provider_defaults(own, provider), provider),
                    provider,
                )
                entries[name] = ListedProvider(name, spec.shape, spec.boot)
        return entries

    def _merge_findings[Finding: (Fault, Caution)](
        self, of_each: Sequence[Sequence[Finding]]
    ) -> list[Finding]:
        """Merge the errors or warnings found on each provider, and drop duplicates."""
        found_in: dict[Finding, list[CheckedFile]] = {}
        for checked, findings in zip(self._all, of_each, strict=True):
            for finding in findings:
                found_in.setdefault(finding, []).append(checked)
        return [
            _with_provider_names(finding, self._providers_with_finding(finding, checks))
            for finding, checks in found_in.items()
        ]

    def _providers_with_finding(
        self, finding: Fault | Caution, found_in: Sequence[CheckedFile]
    ) -> list[str]:
        """Return the providers that this error or warning applies to, or [] for all of them."""
        for path, listed in self.first.lists.items():
            if f"{finding.path}.".startswith(f"{format_key_path(path)}."):
                names = dict.fromkeys(checked.groups[path].provider for checked in found_in)
                return [*names] if len(names) < len(listed.entries) else []
        return []


def _with_provider_names[Finding: (Fault, Caution)](
    finding: Finding, providers: Sequence[str]
) -> Finding:
    """Return the error or warning, with the providers that it applies to added to its text."""
    if not providers:
        return finding
    where = printable(f"on {join_first_few(providers)}")
    if isinstance(finding, Fault):
        return replace(finding, found=f"{finding.found} ({where})")
    return replace(finding, text=f"{where}: {finding.text}")
