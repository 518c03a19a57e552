"""Writes a machine's name and tags into its label, the only text that an instance carries.

    cr-worker-0-1-5f1c2b7a90de .owner=8c1d55e0a3b2 .run=1 .node=worker-0 .attempt=1 team=vision

A dot stands for the prefix of our own tags.  Running machines carry labels in this format, so later
releases must still parse it.
"""

from collections.abc import Mapping
from urllib.parse import quote, unquote

LENGTH_MAX = 256
_PREFIX = "cluster-reconciler-"
_OURS = 182
"""The number of characters of a Vast.ai instance's label that are reserved for this tool's own
data.  The node's name and the user's labels must fit into the rest.
"""


def label_of(name: str, tags: Mapping[str, str]) -> str:
    """Encode a machine's name and tags as a label.  The result may exceed `LENGTH_MAX`."""
    pairs = (f"{_short(key)}={quote(value, safe='')}" for key, value in tags.items())
    return " ".join((quote(name, safe=""), *pairs))


def parse_label(label: str) -> tuple[str, dict[str, str]]:
    """Decode the name and tags that we store in a Vast.ai instance's `label` field.

    Text in any other format becomes a name without tags.
    """
    name, *pairs = label.split(" ")
    if not all("=" in pair for pair in pairs):
        return label, {}
    tags = (pair.split("=", 1) for pair in pairs)
    return unquote(name), {_long(key): unquote(value) for key, value in tags}


def excess(node: str, labels: Mapping[str, str]) -> int:
    """Return by how many characters the node's instance label would exceed Vast.ai's length limit
    in the worst case, or 0 if it fits.
    """
    return max(0, _OURS + len(label_of(node, labels)) - LENGTH_MAX)


def _short(key: str) -> str:
    quoted = quote(key.removeprefix(_PREFIX), safe="").replace(".", "%2E")
    return f".{quoted}" if key.startswith(_PREFIX) else quoted


def _long(key: str) -> str:
    return _PREFIX + unquote(key[1:]) if key.startswith(".") else unquote(key)
