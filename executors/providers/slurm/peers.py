"""Finds the names or addresses under which jobs reach each other's hosts."""

import re
from collections.abc import Callable, Iterable
from time import monotonic

ADDRESSES_S = 60.0
"""The seconds for which host addresses are cached.  A cloud host gets a new address at each boot.
"""
AT_ONCE = 32
"""The number of host names to resolve in parallel, since an unknown name may take many seconds."""

_UNKNOWN = """for name; do
  { getent hosts "$name" >/dev/null; [ $? != 2 ] || echo "unknown|$name"; } &
done; wait"""


class HostAddressResolver:
    """Finds the address of a Slurm host, using its `NodeAddr` if its name is not in the DNS.

    Thread-safe.  Methods raise ProviderError.
    """

    def __init__(self, output: Callable[..., str]) -> None:
        self._output = output
        # `squeue` prints "" or "n/a" as the host of a queued job.  Put both into the cache, so that
        # `resolve_and_cache` never tries to resolve them.
        self._resolves = {"": True, "n/a": True}
        self._addresses: tuple[float, dict[str, str]] | None = None

    def resolve_and_cache(self, hosts: Iterable[str]) -> None:
        """Check in batches which host names resolve, and cache the results for `address_of`."""
        wanted = {*hosts}
        while new := [name for name in wanted if name not in self._resolves][:AT_ONCE]:
            output = self._output("/bin/sh", "-c", _UNKNOWN, "sh", *new).split()
            self._resolves.update({name: f"unknown|{name}" not in output for name in new})

    def address_of(self, host: str) -> str:
        """Return the host's name if the login node can resolve it, or else its `NodeAddr`."""
        self.resolve_and_cache([host])
        if self._resolves[host]:
            return host
        if self._addresses is None or monotonic() > self._addresses[0] + ADDRESSES_S:
            output = self._output("sinfo", "--all", "--Node", "--noheader", "--format=host|%N|%o")
            self._addresses = monotonic(), dict(re.findall(r"(?m)^host\|(\S+)\|(\S+)", output))
        return self._addresses[1].get(host, host)
