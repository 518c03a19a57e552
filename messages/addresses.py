"""How one node names another in its `env`: `address:scheduler-0`."""

import re

LOOPBACK = "127.0.0.1"


def is_host(text: str) -> bool:
    """Whether the text can be a host name or an IP address, without a port."""
    return re.fullmatch(r"\w[\w.-]*|([\dA-Fa-f]*:){2,}[\dA-Fa-f.]*(%[\w.-]+)?", text) is not None
