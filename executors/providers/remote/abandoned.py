"""The places that were given up while their host was silent.

They are noted on this machine's disk, because the host may return after the run has ended.
Whichever process of this user reaches it next removes them.
"""

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from urllib.parse import quote, unquote

import msgspec

from cluster_reconciler.executors.node.logs import replace_file
from cluster_reconciler.executors.providers.remote.link import Settings
from cluster_reconciler.executors.providers.state_dir import default_state_dir


class Abandoned(set[str]):
    """The `Link.abandoned` of a host, with a file for each place.  Without room for the file, only
    this process knows the place."""

    def __init__(self, settings: Settings, host: str) -> None:
        super().__init__()
        self._folder = _folder_for(settings) / quote(host, safe="")
        self._stored: set[str] = set()
        self.reload()

    def reload(self) -> None:
        """Another process may have added some.  Or it has removed one, and used its name again."""
        self.difference_update(self._stored)
        self._stored = {*_names_in(self._folder)}
        self.update(self._stored)

    def store(self, name: str, tags: Mapping[str, str]) -> None:
        """Make it outlast this process."""
        with suppress(OSError):
            self._folder.mkdir(0o700, parents=True, exist_ok=True)
        if replace_file(str(self._folder / name), msgspec.json.encode(tags)):
            self._stored.add(name)

    def remove(self, name: str) -> None:
        """The host has removed it."""
        super().remove(name)
        self._stored.discard(name)
        with suppress(OSError):
            (self._folder / name).unlink()
            self._folder.rmdir()


def abandoned_places(settings: Settings) -> Iterator[tuple[str, dict[str, str]]]:
    """The host and the tags of each."""
    base = _folder_for(settings)
    for host in _names_in(base):
        for name in _names_in(base / host):
            with suppress(OSError, msgspec.DecodeError):
                data = (base / host / name).read_bytes()
                yield unquote(host), msgspec.json.decode(data, type=dict[str, str])


def _folder_for(settings: Settings) -> Path:
    """With other settings, the name of a host may lead to other places."""
    key = sha256(repr((settings.ssh_config, settings.state_dir)).encode()).hexdigest()[:12]
    return default_state_dir() / "abandoned" / key


def _names_in(folder: Path) -> list[str]:
    with suppress(OSError):
        return sorted(one for one in os.listdir(folder) if not one.endswith(".new"))
    return []
