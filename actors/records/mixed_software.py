"""Describes how the software differs between the results of one group."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from itertools import islice

from cluster_reconciler.actors.records.software import read_software
from cluster_reconciler.executors.origins import SOFTWARE
from cluster_reconciler.executors.text import printable, some
from cluster_reconciler.messages.addresses import natural_order
from cluster_reconciler.messages.lives import Software
from cluster_reconciler.messages.records import JobRecord

NAMED_MAX = 3
"""The most differences that a line names, and the most versions for each."""
_OF_INSTALLERS = frozenset({"pip", "setuptools", "wheel"})
"""The packages that an environment has or lacks depending on whether pip or uv has built it."""

_Variants = list[tuple[Software, list[str]]]
"""Each distinct list of software, with the names of the jobs that ran with it."""


def mixed_lines(jobs: Iterable[tuple[str, JobRecord]], homes: Collection[str]) -> Iterator[str]:
    """Yield a line for each group whose successes were recorded with different software.

    `jobs` has each record with the name by which the line calls it.
    """
    groups: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    for name, job in jobs:
        if job.outcome == "succeeded" and job.software:
            groups[job.group][job.software].append(name)
    for group, by_digest in sorted(groups.items()):
        found = [(read_software(homes, digest), names) for digest, names in by_digest.items()]
        variants = [(software, names) for software, names in found if software]
        if differences := [*_differences(variants)]:
            if len(differences) > NAMED_MAX:
                differences[NAMED_MAX:] = [f"and {len(differences) - NAMED_MAX} more"]
            head = f"the results of {group} were made with different software"
            yield printable(f"{head}: {'; '.join(differences)}")
        elif len(found) > 1 and len(variants) < len(found):
            lost = (name for software, names in found if not software for name in names)
            head = f"the results of {group} may have been made with different software"
            whose = some(sorted(lost, key=natural_order), 2)
            yield printable(f"{head}: {SOFTWARE} has no intact list for {whose}")


def _differences(variants: _Variants) -> Iterator[str]:
    """Describe each difference, beginning with the packages that the user has asked for."""
    environments = [(each, jobs) for each, jobs in variants if each.has_environment]
    requested = {name for each, _ in variants for name in each.requested}
    others = {name for each, _ in variants for name in each.packages} - requested - _OF_INSTALLERS

    def in_packages(names: set[str]) -> Iterator[str]:
        for name in sorted(names):
            versions = ((each.packages.get(name, "absent"), jobs) for each, jobs in environments)
            yield from _difference(name, versions)

    yield from in_packages(requested)
    images = ((each.image_id.rpartition(":")[2][:12], jobs) for each, jobs in variants)
    yield from _difference("image", images)
    yield from _difference("Python", ((each.python, jobs) for each, jobs in variants))
    yield from in_packages(others)


def _difference(name: str, versions: Iterable[tuple[str | None, list[str]]]) -> Iterator[str]:
    """Yield a text such as "numpy 1.0 (w-0) or 2.0 (w-1)", unless all known versions are equal."""
    users: dict[str, list[str]] = defaultdict(list)
    for version, jobs in versions:
        if version:
            users[version] += jobs
    if len(users) > 1:
        texts = [
            f"{version} ({some(sorted(users[version], key=natural_order), 2)})"
            for version in islice(sorted(users), NAMED_MAX)
        ]
        if len(users) > NAMED_MAX:
            texts.append(f"{len(users) - NAMED_MAX} more")
        yield f"{name} {' or '.join(texts)}"
