"""Tables, and the nodes' output, as plain text.  Quick to import."""

import re
from collections.abc import Sequence

from cluster_reconciler.actors.system.text import printable

_SEQUENCE = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)|\(B)")
"""Colours, moves of the cursor, titles and links.  Escaped, they would bury the text."""


def harmless(text: str) -> str:
    """Tabs stay, and of a progress bar its last state."""
    last = _SEQUENCE.sub("", text).rstrip("\r\n").rpartition("\r")[2]
    return "\t".join(map(printable, last.split("\t")))


def aligned(columns: Sequence[str], cells: Sequence[Sequence[str]]) -> str:
    """Return a table as text with aligned columns."""
    lines = [columns, *cells]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(
        "  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip()
        for line in lines
    )
