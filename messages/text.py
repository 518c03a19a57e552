"""Joins names for the texts of errors and events."""

from collections.abc import Sequence


def some(names: Sequence[str], most: int = 5, between: str = ", ") -> str:
    """Join the first few names, and say how many more there are."""
    more = len(names) - most
    if more <= 0:
        return between.join(names)
    rest = f" and {more} more" if between == ", " else f" (and {more} more)"
    return between.join(names[:most]) + rest


def listed(names: Sequence[str]) -> str:
    """Format the first three names, followed by the number of remaining ones."""
    return some(names, 3)
