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

from cluster_reconciler.executors.node.keeper.logs import encode_json_line, write_file
from cluster_reconciler.executors.node.machine import (
    boot_id,
    hardware_address,
    is_locked,
    names_in,
    pids_by_marked_folder,
    read_json_object,
    read_text,
)
from cluster_reconciler.executors.node.trust import make_private_folder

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
    facts = _host_facts(alias)
    named = os.path.join(base, PREFIX + facts["name"])
    with suppress(OSError):
        record = read_json_object(named, HOST_FILE)
        if _host_match_score(record, facts) == _SAME_BOOT:
            return _update_host_record(named, record, facts)
        make_private_folder(base)
        folders = (os.path.join(base, name) for name in os.listdir(base) if name.startswith(PREFIX))
        records = {folder: read_json_object(folder, HOST_FILE) for folder in sorted(folders)}
        best = max(
            records, key=lambda folder: _host_match_score(records[folder], facts), default=None
        )
        if best is not None and _host_match_score(records[best], facts):
            return _update_host_record(best, records[best], facts)
        for folder, record in records.items():
            if _has_process_here(folder, facts) or (
                not record and _is_own_unrecorded_folder(folder, named, facts, names)
            ):
                # This host's nodes are in this folder, so use it even if another host has already
                # recorded itself as the owner.
                _claim_folder(folder, facts)
                return os.path.realpath(folder)
        for folder in itertools.chain([named], (f"{named}-{n}" for n in itertools.count(2))):
            is_another_hosts = folder != named and records.get(folder) == {}
            if not is_another_hosts and _claim_folder(folder, facts):
                return os.path.realpath(folder)
    return os.path.realpath(named)


def _host_facts(alias: str) -> Facts:
    """Return the properties that identify this host, such as its name, boot id and hardware
    address.  `alias` is the name by which the caller reached it.
    """
    import zlib  # noqa: PLC0415 - each keeper would carry it

    network = ""
    # Record the network namespace to tell containers apart, since they share their kernel's boot
    # id.
    with suppress(OSError):
        network = os.readlink("/proc/self/ns/net")
    # Store only a checksum of the machine id.  The id is confidential, and these facts are saved in
    # a file that other users might be able to read.
    machine = zlib.crc32(read_text("/etc/machine-id").encode())
    return {
        "name": socket.gethostname(),
        "boot": boot_id(),
        "network": network,
        "machine": machine,
        "hardware": hardware_address(),
        "aliases": [alias] if alias else [],
    }


def _host_match_score(record: Facts, facts: Facts) -> int:
    """Rate how well a stored description of a host (`record`) matches this host (`facts`).

    The score ranges from 0 (another host) to `_SAME_BOOT` (this host, not rebooted since).
    """
    same = {key for key in facts if record.get(key) == facts[key]}
    has_other_hardware = facts["hardware"] and record.get("hardware") and "hardware" not in same
    # A matching boot id and network namespace normally identify this host.  But a new container can
    # reuse an old namespace's number, so reject the match if both name and MAC address differ.
    if facts["boot"] and same >= {"boot", "network"} and ("name" in same or not has_other_hardware):
        return _SAME_BOOT
    if facts["hardware"] and "hardware" in same and same & {"machine", "name"}:
        return 2
    is_reached_alike = any(alias in record.get("aliases", ()) for alias in facts["aliases"])
    cannot_differ = not facts["aliases"] and not has_other_hardware
    return int(same >= {"machine", "name"} and (is_reached_alike or cannot_differ))


def _has_process_here(folder: str, facts: Facts) -> bool:
    """Return whether any of the nodes whose directories are under `folder` has a process running on
    this host.  `facts` describes this host.
    """
    paths = _nodes_started_since_boot(os.path.realpath(folder), facts)
    return bool(paths and pids_by_marked_folder(paths))


def _is_own_unrecorded_folder(
    folder: str, named: str, facts: Facts, names: Collection[str]
) -> bool:
    """Guess whether `folder` is this host's state folder, although it does not name its host.

    Its record may be damaged, may have failed to be written, or an old release may have kept none.

    Either sign is enough:

    - It contains one of `names`, the node directories known to be on this host.
    - It has a finished node from this host's current boot, and the folder named after this host
      (`named`) does not exist.
    """
    if any(os.path.isdir(os.path.join(folder, name)) for name in names):
        return True
    # An unlocked node has finished.  A locked node does not count: the caller found none of its
    # processes here, so it must be running on another host.
    locks = (os.path.join(path, "lock") for path in _nodes_started_since_boot(folder, facts))
    return not os.path.isdir(named) and not all(map(is_locked, locks))


def _nodes_started_since_boot(folder: str, facts: Facts) -> list[str]:
    """Return the paths of the node directories under `folder` whose command was started on this
    host since its last reboot.  `facts` supplies the current boot id.
    """
    paths = [os.path.join(folder, name) for name in names_in(folder)]
    return [
        path
        for path in paths
        if read_json_object(path, "start.json").get("boot") == facts["boot"] != ""
    ]


def _claim_folder(folder: str, facts: Facts) -> bool:
    """Claim a state folder on a shared disk for this host, and return False if another host owns
    it.  Several hosts may call this at the same time.
    """
    with suppress(OSError):
        os.makedirs(folder, 0o700, exist_ok=True)
        path = os.path.join(folder, HOST_FILE)
        draft = _write_temporary_record(path, facts)
        try:
            os.link(draft, path)
        except FileExistsError:
            if record := read_json_object(folder, HOST_FILE):
                return bool(_host_match_score(record, facts))
            # The existing record is damaged, so replace it.
            os.replace(draft, path)
        except OSError:  # Some file systems have no hard links.
            os.replace(draft, path)
        finally:
            with suppress(FileNotFoundError):
                os.unlink(draft)
    return True


def _update_host_record(folder: str, record: Facts, facts: Facts) -> str:
    """Update the file that says which host owns `folder`, and return the folder's real path.

    `record` is the stored description of the host, and `facts` is the current one.
    """
    aliases = [*dict.fromkeys([*record.get("aliases", ()), *facts["aliases"]])][-ALIASES_MAX:]
    if (new := {**facts, "aliases": aliases}) != record:
        with suppress(OSError):
            path = os.path.join(folder, HOST_FILE)
            os.replace(_write_temporary_record(path, new), path)
    return os.path.realpath(folder)


def _write_temporary_record(path: str, record: Facts) -> str:
    """Write the host description `record` to a temporary file beside `path`, and return that file's
    path.

    The file is synced, because it must survive a power cut.
    """
    draft = f"{path}.{os.urandom(6).hex()}"
    try:
        write_file(draft, encode_json_line(record), os.O_EXCL, sync=True)
    except OSError:
        with suppress(OSError):
            os.unlink(draft)
        raise
    return draft
