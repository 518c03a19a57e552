"""Checks a document once for each provider that its jobs list, and joins the results.

No other check need know about lists: each sees the job as if it named one of its providers.
"""

from collections.abc import Callable, Sequence
from typing import TypeVar

from msgspec.structs import replace

from cluster_reconciler.actors.shapes.checks.values import Checked
from cluster_reconciler.actors.shapes.faults import Caution, Fault, format_path
from cluster_reconciler.actors.shapes.schema.group_spec import set_ignored_aside, with_defaults
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.kinds import DEFAULT
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.text import printable, some
from cluster_reconciler.messages import ListedProvider, ProviderKind, RunNodeGroupSpec
from cluster_reconciler.messages.former_providers import Entries

_Finding = TypeVar("_Finding", Fault, Caution)


class CheckedOnEach:
    """Holds the validated content of a shape file, with each job on each of its providers."""

    def __init__(
        self, unchecked: Document, check: Callable[[Document], tuple[Document, Checked]]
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
            faults=self._joined([document.faults for document in documents]),
            cautions=self._joined([document.cautions for document in documents]),
        )

    def tables(self, path: Path) -> dict[str, GroupTable]:
        """Return the group at `path` as it is on each of its providers."""
        return {checked.groups[path].provider: checked.groups[path] for checked in self._all}

    def spec(
        self, path: Path, convert: Callable[[GroupTable, ProviderEntry], RunNodeGroupSpec]
    ) -> RunNodeGroupSpec:
        """Return the spec of the group at `path`.  `convert` makes its spec on one provider."""
        tables = self.tables(path).values()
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
        # A kind that ignores `reuse` drops this key, and may come first.
        timeout = next(filter(None, (spec.idle_timeout for spec in specs.values())), None)
        first = replace(first, idle_timeout=timeout or first.idle_timeout)
        return replace(first, parallel=listed.parallel, providers=tuple(providers))

    def on_other_tables(
        self, path: Path, convert: Callable[[GroupTable, ProviderEntry], RunNodeGroupSpec]
    ) -> Entries:
        """Return the settings that the group would have on each provider that it does not use."""
        listed = self.first.lists.get(path)
        with_keys = {entry.name for entry in listed.entries if entry.group_keys} if listed else ()
        versions = (checked.without_defaults[path] for checked in self._all)
        own = next((group for group in versions if group.provider not in with_keys), None)
        # A program writes the long form, in which it has filled in the settings of one provider.
        if own is None or own.boot.lifecycle is not None:
            return {}
        entries = {}
        for name, provider in (
            {ProviderKind(DEFAULT): ProviderEntry(DEFAULT)} | self.providers
        ).items():
            if name not in self.tables(path):
                spec = convert(set_ignored_aside(with_defaults(own, provider), provider), provider)
                entries[name] = ListedProvider(name, spec.shape, spec.boot)
        return entries

    def _joined(self, of_each: Sequence[Sequence[_Finding]]) -> list[_Finding]:
        found_in: dict[_Finding, list[Checked]] = {}
        for checked, findings in zip(self._all, of_each, strict=True):
            for finding in findings:
                found_in.setdefault(finding, []).append(checked)
        return [
            _naming(finding, self._objecting(finding, checks))
            for finding, checks in found_in.items()
        ]

    def _objecting(self, finding: Fault | Caution, found_in: Sequence[Checked]) -> list[str]:
        """Return the providers on which a job has this finding, or none if it has it on all."""
        for path, listed in self.first.lists.items():
            if f"{finding.path}.".startswith(f"{format_path(path)}."):
                names = dict.fromkeys(checked.groups[path].provider for checked in found_in)
                return [*names] if len(names) < len(listed.entries) else []
        return []


def _naming(finding: _Finding, providers: Sequence[str]) -> _Finding:
    if not providers:
        return finding
    where = printable(f"on {some(providers)}")
    if isinstance(finding, Fault):
        return replace(finding, found=f"{finding.found} ({where})")
    return replace(finding, text=f"{where}: {finding.text}")
