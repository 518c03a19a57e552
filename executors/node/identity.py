"""Finds this host's own folder in a state directory that other hosts may share.

No single property identifies a host.  A host may be renamed, clones of one image share a name and a
machine id, and a reboot changes the kernel's random ids.  So each folder records several properties
of its host, and a host uses the folder that matches best.

A folder matches by the boot and the network namespace (after a rename), else by the MAC address
with the machine id or the name (after a reboot), else by the machine id, the name and the entry in
`hosts` (after a change of the network card).
"""

from __future__ import annotations

import itertools
import os
import socket
from contextlib import suppress

from cluster_reconciler.executors.node.keeper.logs import encoded, write_file
from cluster_reconciler.executors.node.machine import (
    boot_id,
    hardware_address,
    is_locked,
    marked,
    names_in,
    read_record,
    read_text,
)
from cluster_reconciler.executors.node.trust import make_private

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Collection, Dict

    Facts = Dict[str, Any]

HOST_FILE, PREFIX = "host.json", "host-"
ALIASES_MAX = 8
_SAME_BOOT = 3


def host_folder(base: str, alias: str = "", names: Collection[str] = ()) -> str:
    """Find or create this host's own folder in the state directory `base`, which other hosts may
    share.  Return the folder's path, even if it could not be created.

    Two hints help to recognize the folder.  `alias` is the name by which the caller reached this
    host.  `names` are node directories that are known to be on this host.
    """
    facts = _facts(alias)
    named = os.path.join(base, PREFIX + facts["name"])
    with suppress(OSError):
        record = read_record(named, HOST_FILE)
        if _agreement(record, facts) == _SAME_BOOT:
            return _updated(named, record, facts)
        make_private(base)
        folders = (os.path.join(base, name) for name in os.listdir(base) if name.startswith(PREFIX))
        records = {folder: read_record(folder, HOST_FILE) for folder in sorted(folders)}
        best = max(records, key=lambda folder: _agreement(records[folder], facts), default=None)
        if best is not None and _agreement(records[best], facts):
            return _updated(best, records[best], facts)
        for folder, record in records.items():
            if _runs_here(folder, facts) or (not record and _was_here(folder, named, facts, names)):
                # Use the folder even if another host of the same name owns it.
                _take(folder, facts)
                return os.path.realpath(folder)
        for folder in itertools.chain([named], (f"{named}-{n}" for n in itertools.count(2))):
            is_another_hosts = folder != named and records.get(folder) == {}
            if not is_another_hosts and _take(folder, facts):
                return os.path.realpath(folder)
    return os.path.realpath(named)


def _facts(alias: str) -> Facts:
    import zlib  # noqa: PLC0415 - each keeper would carry it

    network = ""
    with suppress(OSError):  # Containers share their kernel's boot.
        network = os.readlink("/proc/self/ns/net")
    # The machine id is confidential, and others may read a shared home.
    machine = zlib.crc32(read_text("/etc/machine-id").encode())
    return {
        "name": socket.gethostname(),
        "boot": boot_id(),
        "network": network,
        "machine": machine,
        "hardware": hardware_address(),
        "aliases": [alias] if alias else [],
    }


def _agreement(record: Facts, facts: Facts) -> int:
    """Rate how well a stored description of a host (`record`) matches this host (`facts`).

    The score ranges from 0 (another host) to `_SAME_BOOT` (this host, not rebooted since).
    """
    same = {key for key in facts if record.get(key) == facts[key]}
    has_other_hardware = facts["hardware"] and record.get("hardware") and "hardware" not in same
    # The kernel gives the number of a network namespace that has ended to the next.
    if facts["boot"] and same >= {"boot", "network"} and ("name" in same or not has_other_hardware):
        return _SAME_BOOT
    if facts["hardware"] and "hardware" in same and same & {"machine", "name"}:
        return 2
    is_reached_alike = any(alias in record.get("aliases", ()) for alias in facts["aliases"])
    cannot_differ = not facts["aliases"] and not has_other_hardware
    return int(same >= {"machine", "name"} and (is_reached_alike or cannot_differ))


def _runs_here(folder: str, facts: Facts) -> bool:
    """Return whether any of the nodes whose directories are under `folder` has a process running on
    this host.  `facts` describes this host.
    """
    paths = _started_in(os.path.realpath(folder), facts)
    return bool(paths and marked(paths))


def _was_here(folder: str, named: str, facts: Facts, names: Collection[str]) -> bool:
    """Guess whether `folder` is this host's state folder.  Old releases did not record which host a
    folder belongs to.

    Either sign is enough:

    - It contains one of `names`, the node directories known to be on this host.
    - It has a finished node from this host's current boot, and the folder named after this host
      (`named`) does not exist.
    """
    if any(os.path.isdir(os.path.join(folder, name)) for name in names):
        return True
    # A locked folder's keeper must run on another host, since its process is not visible here.
    locks = (os.path.join(path, "lock") for path in _started_in(folder, facts))
    return not os.path.isdir(named) and not all(map(is_locked, locks))


def _started_in(folder: str, facts: Facts) -> list[str]:
    """Return the paths of the node directories under `folder` whose command was started on this
    host since its last reboot.  `facts` supplies the current boot id.
    """
    paths = [os.path.join(folder, name) for name in names_in(folder)]
    return [
        path for path in paths if read_record(path, "start.json").get("boot") == facts["boot"] != ""
    ]


def _take(folder: str, facts: Facts) -> bool:
    """Claim a state folder on a shared disk for this host, and return False if another host owns
    it.  Several hosts may call this at the same time.
    """
    with suppress(OSError):
        os.makedirs(folder, 0o700, exist_ok=True)
        path = os.path.join(folder, HOST_FILE)
        draft = _draft(path, facts)
        try:
            os.link(draft, path)
        except FileExistsError:
            if record := read_record(folder, HOST_FILE):
                return bool(_agreement(record, facts))
            os.replace(draft, path)  # It is damaged.
        except OSError:  # Some file systems have no hard links.
            os.replace(draft, path)
        finally:
            with suppress(FileNotFoundError):
                os.unlink(draft)
    return True


def _updated(folder: str, record: Facts, facts: Facts) -> str:
    aliases = [*dict.fromkeys([*record.get("aliases", ()), *facts["aliases"]])][-ALIASES_MAX:]
    if (new := {**facts, "aliases": aliases}) != record:
        with suppress(OSError):
            path = os.path.join(folder, HOST_FILE)
            os.replace(_draft(path, new), path)
    return os.path.realpath(folder)


def _draft(path: str, record: Facts) -> str:
    """Write the host description `record` to a temporary file beside `path`, and return that file's
    path.

    The file is synced, because it must survive a power cut.
    """
    draft = f"{path}.{os.urandom(6).hex()}"
    try:
        write_file(draft, encoded(record), os.O_EXCL, sync=True)
    except OSError:
        with suppress(OSError):
            os.unlink(draft)
        raise
    return draft
