"""Writes a machine's name and tags into its label, the only text that an instance carries.

    cr-worker-0-1-5f1c2b7a90de .owner=8c1d55e0a3b2 .run=1 .node=worker-0 .attempt=1 team=vision

A dot stands for the prefix of our own tags.  Running machines carry labels in this format, so later
releases must still parse it.
"""

from collections.abc import Mapping
from urllib.parse import quote, unquote

LENGTH_MAX = 256
_PREFIX = "cluster-reconciler-"
_RESERVED_LENGTH = 182
"""The number of characters of a Vast.ai instance's label that are reserved for this tool's own
data.  The node's name and the user's labels must fit into the rest.
"""


def encode_label(name: str, tags: Mapping[str, str]) -> str:
    """Encode a machine's name and tags as the text of a Vast.ai instance's `label` field.

    The result may exceed Vast.ai's limit, `LENGTH_MAX`.
    """
    pairs = (f"{_encode_tag_name(key)}={quote(value, safe='')}" for key, value in tags.items())
    return " ".join((quote(name, safe=""), *pairs))


def parse_label(label: str) -> tuple[str, dict[str, str]]:
    """Decode the name and tags that we store in a Vast.ai instance's `label` field.

    Text in any other format becomes a name without tags.
    """
    name, *pairs = label.split(" ")
    if not all("=" in pair for pair in pairs):
        return label, {}
    tags = (pair.split("=", 1) for pair in pairs)
    return unquote(name), {_decode_tag_name(key): unquote(value) for key, value in tags}


def excess_length(node: str, labels: Mapping[str, str]) -> int:
    """Return by how many characters the node's instance label would exceed Vast.ai's length limit
    in the worst case, or 0 if it fits.
    """
    return max(0, _RESERVED_LENGTH + len(encode_label(node, labels)) - LENGTH_MAX)


def _encode_tag_name(key: str) -> str:
    """Escape a tag's name for a Vast.ai instance's `label` field.  The common prefix of our own
    tags is shortened to a dot.
    """
    quoted = quote(key.removeprefix(_PREFIX), safe="").replace(".", "%2E")
    return f".{quoted}" if key.startswith(_PREFIX) else quoted


def _decode_tag_name(key: str) -> str:
    """Restore a tag's full name from its escaped form in a Vast.ai instance's `label` field."""
    return _PREFIX + unquote(key[1:]) if key.startswith(".") else unquote(key)
