"""Describes how the software differs between the results of one group."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from itertools import islice

from cluster_reconciler.actors.results.records.software import read_package_versions
from cluster_reconciler.executors.origins import SOFTWARE
from cluster_reconciler.executors.support.text import join_first_few, printable
from cluster_reconciler.messages.addresses import natural_sort_key
from cluster_reconciler.messages.lives import Software
from cluster_reconciler.messages.records import JobRecord

NAMED_MAX = 3
"""The most differences that a line names, and the most versions for each."""
_INSTALLER_PACKAGES = frozenset({"pip", "setuptools", "wheel"})
"""The packages that an environment has or lacks depending on whether pip or uv has built it."""

_Variants = list[tuple[Software, list[str]]]
"""Each distinct list of software, with the names of the jobs that ran with it."""


def mixed_software_notes(
    jobs: Iterable[tuple[str, JobRecord]], homes: Collection[str]
) -> Iterator[str]:
    """Yield a note for each group whose jobs succeeded with differing packages or images.

    `jobs` has pairs of (name to show in the note, job record).
    """
    groups: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    for name, job in jobs:
        if job.outcome == "succeeded" and job.software:
            groups[job.group][job.software].append(name)
    for group, by_digest in sorted(groups.items()):
        found = [
            (read_package_versions(homes, digest), names) for digest, names in by_digest.items()
        ]
        variants = [(software, names) for software, names in found if software]
        if differences := [*_describe_software_changes(variants)]:
            if len(differences) > NAMED_MAX:
                differences[NAMED_MAX:] = [f"and {len(differences) - NAMED_MAX} more"]
            head = f"the results of {group} were made with different software"
            yield printable(f"{head}: {'; '.join(differences)}")
        elif len(found) > 1 and len(variants) < len(found):
            lost = (name for software, names in found if not software for name in names)
            head = f"the results of {group} may have been made with different software"
            whose = join_first_few(sorted(lost, key=natural_sort_key), 2)
            yield printable(f"{head}: {SOFTWARE} has no intact list for {whose}")


def _describe_software_changes(variants: _Variants) -> Iterator[str]:
    """Describe how the jobs' software differs, beginning with the packages the user asked for."""
    environments = [(each, jobs) for each, jobs in variants if each.has_python_environment]
    requested = {name for each, _ in variants for name in each.requested}
    others = (
        {name for each, _ in variants for name in each.packages} - requested - _INSTALLER_PACKAGES
    )

    def package_differences(names: set[str]) -> Iterator[str]:
        """Yield a text for each named package whose version differs between the jobs."""
        for name in sorted(names):
            versions = ((each.packages.get(name, "absent"), jobs) for each, jobs in environments)
            yield from _describe_version_mismatch(name, versions)

    yield from package_differences(requested)
    images = ((each.image_id.rpartition(":")[2][:12], jobs) for each, jobs in variants)
    yield from _describe_version_mismatch("image", images)
    yield from _describe_version_mismatch(
        "Python", ((each.python, jobs) for each, jobs in variants)
    )
    yield from package_differences(others)


def _describe_version_mismatch(
    name: str, versions: Iterable[tuple[str | None, list[str]]]
) -> Iterator[str]:
    """Yield a text such as "numpy 1.0 (w-0) or 2.0 (w-1)", unless all known versions are equal."""
    users: dict[str, list[str]] = defaultdict(list)
    for version, jobs in versions:
        if version:
            users[version] += jobs
    if len(users) > 1:
        texts = [
            f"{version} ({join_first_few(sorted(users[version], key=natural_sort_key), 2)})"
            for version in islice(sorted(users), NAMED_MAX)
        ]
        if len(users) > NAMED_MAX:
            texts.append(f"{len(users) - NAMED_MAX} more")
        yield f"{name} {' or '.join(texts)}"
