"""Hosts as people write them: `gpu1`, `me@10.0.0.7:2222`, `[fd00::7]:22`."""

import re

from cluster_reconciler.executors.machines import SshAddress
from cluster_reconciler.messages.boot import PORT_MAX

_HOST = re.compile(
    r"(?:ssh://)?(?:(?P<user>\w[\w.@\\-]*)@)?"
    r"(?:(?:(?P<name>\w[\w.+-]*)|\[(?P<v6>[\w:.%]+)\])(?::(?P<port>[0-9]{1,5}))?"
    r"|(?P<bare>[0-9a-fA-F]*:[0-9a-fA-F]*:[\w:.%]*))"
)


def parse_host(text: str) -> SshAddress:
    """Parse a host such as `me@gpu1:2222`.  Raises ValueError with the expected format."""
    match = _HOST.fullmatch(text)
    if match is None or not 1 <= int(match["port"] or 1) <= PORT_MAX:
        raise ValueError('expected a host such as "gpu1" or "me@10.0.0.7:2222"')
    port = int(match["port"]) if match["port"] else None
    return SshAddress(match["name"] or match["v6"] or match["bare"], port, match["user"])


def format_ssh_address(address: SshAddress) -> str:
    """Format an address as `user@host:port`, the inverse of `parse_host`."""
    host = f"[{address.host}]" if ":" in address.host else address.host
    login = f"{address.user}@{host}" if address.user else host
    return f"{login}:{address.port}" if address.port else login
