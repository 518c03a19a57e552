"""Parses the address at which metrics are served, without resolving host names."""

import re
from ipaddress import ip_address

from msgspec import Struct


class MetricsAddress(Struct, frozen=True):
    """An IP address and a port.  Port 0 stands for any free one."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: object) -> MetricsAddress:
        """Parse `HOST:PORT`, `[IPV6]:PORT`, or a bare `PORT` on loopback.  Raises ValueError."""
        match = re.fullmatch(r"(?:(?:\[([^]]+)\]|([^:]+)):)?([0-9]{1,5})", str(text))
        try:
            if match is None or int(match[3]) > 65535:
                raise ValueError
            host = match[1] or match[2] or "localhost"
            return cls("127.0.0.1" if host == "localhost" else str(ip_address(host)), int(match[3]))
        except ValueError:
            expected = "an IP address and a port, such as 127.0.0.1:9464"
            raise ValueError(f"expected {expected}, found {text!r:.100}") from None

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def url(self) -> str:
        """Return the URL that Prometheus scrapes."""
        return f"http://{self}/metrics"

    @property
    def exposure_warning(self) -> str | None:
        """Return a warning if other machines may reach this address, or None for loopback."""
        if ip_address(self.host).is_loopback:
            return None
        return (
            f"whoever reaches {self} can read the names of the groups, their states and the spend, "
            "without a password; use 127.0.0.1, or limit the port with a firewall"
        )
