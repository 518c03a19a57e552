"""Writes a shareable report of `doctor --conformance`, without secrets or addresses."""

import re
from contextlib import suppress
from datetime import UTC, datetime
from ipaddress import IPv6Address
from pathlib import Path

from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.actors.trace.format import program_versions
from cluster_reconciler.executors.node.trust import make_private_folder
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.executors.redaction.secret_words import with_secrets_masked

_IPV6 = re.compile(r"[0-9A-Fa-f]*:[0-9A-Fa-f]*:[0-9A-Fa-f:.]*[0-9A-Fa-f]")
_PRIVATE = {
    "url": r"\b\w+://[^\s'\"]+",
    "account": r"\barn:[^\s'\"]+|\b\d{12}\b",
    "address": r"[\w.+-]+@[\w-]+(\.[\w-]+)+|\b(ip-)?\d{1,3}([.-]\d{1,3}){3}\b(\.[a-z][\w.-]*)?"
    r"|(?<![\w.])(?!libcuda\.so\b|budget\.total\b)"
    r"((?i:[a-z0-9][a-z0-9-]*(\.[a-z0-9-]+)+\.[a-z]{2,})|[a-z0-9][a-z0-9-]*\.[a-z]{2,})\b",
    "path": r"(?<![\w\]])~?/[^\s'\":,;)]+/[^\s'\":,;)]+",
    "key": r"(?=[A-Za-z+/]*\d)[A-Za-z0-9+/]{32,}=*",
}
"""The regular expressions for private data to redact from a report, keyed by the label that
replaces each match.  They are broad, because a cloud's error messages may contain anything.
"""
_PATTERN = re.compile("|".join(f"(?P<{name}>{form})" for name, form in _PRIVATE.items()))


def anonymize(line: str) -> str:
    """Replace secrets, addresses, accounts and paths in the line with labels such as [address]."""
    line = _IPV6.sub(_redact_ipv6_match, with_secrets_masked(printable(line)))
    return _PATTERN.sub(lambda match: f"[{match.lastgroup}]", line)


def _redact_ipv6_match(match: re.Match[str]) -> str:
    # Validate the match, because a time of day can look like an IPv6 address.
    with suppress(ValueError):
        IPv6Address(match[0])
        return "[address]"
    return match[0]


class RedactedReportWriter:
    """Writes the results of `doctor --conformance` to a text file, redacted so that the user can
    share it.

    Each result is written at once.  The checks rent real machines, so results should not be lost if
    the process is killed.
    """

    def __init__(self, *about: str) -> None:
        """Create the report file of `doctor --conformance`, with the lines `about` in its header.

        A write error is stored in `self.fault`, not raised.
        """
        now = datetime.now(UTC)
        self.path: Path = default_state_dir() / "conformance" / f"{now:%Y-%m-%dT%H%M%S}.txt"
        self.fault = ""
        versions = ", ".join(f"{name} {version}" for name, version in program_versions().items())
        self.add(f"doctor --conformance, {now:%Y-%m-%d %H:%M} UTC", versions, *about, "")

    def add(self, *lines: str) -> None:
        """Append the lines to the report file, with secrets and addresses redacted."""
        try:
            make_private_folder(self.path.parent)
            with self.path.open("a", encoding="utf-8") as file:
                file.writelines(f"{anonymize(line)}\n" for line in lines)
        except OSError as error:
            self.fault = str(error)
