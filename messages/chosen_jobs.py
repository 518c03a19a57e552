"""Finds the jobs that a user means by names and settings, such as `trial-3` or `lr=1e-6`."""

from collections.abc import Mapping, Sequence

from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.matrix import Row
from cluster_reconciler.messages.shape import ShapeError

NAMED_MAX = 10


def chosen_jobs(words: Sequence[str], jobs: Mapping[str, Row]) -> list[str]:
    """Return the names of the jobs that `words` select.  `jobs` has each job's `matrix` values.

    A job must match one of the names, if there are any, and one of the values of each setting.
    Raises ShapeError if any word adds no job, since that is probably a mistake.
    """
    if not words:
        raise ShapeError(
            "no job was specified; pass a job's name, a group's name, or a setting such as lr=1e-6"
        )
    named: dict[str, set[str]] = {}
    for job in jobs:
        for name in job, group_of(job):
            named.setdefault(name, set()).add(job)
    matches = {word: named.get(word) or _jobs_with_setting(word, jobs) for word in words}
    by_setting: dict[str, set[str]] = {}
    for word, matching in matches.items():
        setting = "" if word in named else word.partition("=")[0]
        by_setting.setdefault(setting, set()).update(matching)
    chosen = set(jobs).intersection(*by_setting.values())
    for word in (word for word in words if chosen.isdisjoint(matches[word])):
        raise ShapeError(
            f"{word} matches none of the jobs selected by the other arguments; pass it in a "
            "separate command"
        )
    return [job for job in jobs if job in chosen]


def _jobs_with_setting(word: str, jobs: Mapping[str, Row]) -> set[str]:
    """Return the jobs whose matrix row matches `word`, such as "lr=1e-3".

    Raises ShapeError if no job matches, or if the value is ambiguous.
    """
    setting, is_setting, text = word.partition("=")
    if not is_setting:
        groups = _join_names([*map(group_of, jobs)])
        raise ShapeError(f"there is no job {word!r}; available job groups: {groups}")
    values = {job: row[setting] for job, row in jobs.items() if setting in row}
    if not values:
        settings = _join_names([name for row in jobs.values() for name in row])
        raise ShapeError(f"no job has the setting {setting!r}; the settings are: {settings}")
    wanted = _number_or_text(text)
    matching = {
        job for job, value in values.items() if value == text or _number_or_text(value) == wanted
    }
    # If a group has a value with exactly this spelling, select only that value.  For example,
    # `python=3.1` must not also select "3.10", although the numbers are equal.
    exact = {group_of(job) for job in matching if values[job] == text}
    matching = {job for job in matching if values[job] == text or group_of(job) not in exact}
    spellings = {(group_of(job), values[job]) for job in matching}
    if len(spellings) > len(dict(spellings)):
        alike = _join_names(sorted(value for _, value in spellings))
        raise ShapeError(
            f"{word} is ambiguous: several matrix values equal that number; use one of: {alike}"
        )
    if not matching:
        raise ShapeError(f"no job has {word}; available values: {_join_names([*values.values()])}")
    return matching


def _number_or_text(text: str) -> float | str:
    """Return the number that `text` stands for, or else the text."""
    # Keep values with underscores as text, because Python would read both 1_28 and 12_8 as 128.
    if "_" in text:
        return text
    try:
        # Parse integers exactly, because different large seeds can be equal as floats.
        number = int(text) if text.lstrip("+-").isdecimal() else float(text)
    except ValueError:
        return text
    # Keep a hash such as 12e4567 as text; as a float it overflows.
    return text if abs(number) == float("inf") else number


def _join_names(names: Sequence[str]) -> str:
    """List the first few distinct names for an error message, or return "none"."""
    distinct = [*dict.fromkeys(names)]
    return (", ".join(distinct[:NAMED_MAX]) or "none") + ", ..." * (len(distinct) > NAMED_MAX)
