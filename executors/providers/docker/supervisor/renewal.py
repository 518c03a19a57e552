"""Plans the renewal of a container's inputs, with shell code.  See `node/trees/renewal.py`."""

import json
import os
import shlex
from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from cluster_reconciler.executors.node.spare_inputs import ORIGINALS_FILE
from cluster_reconciler.executors.node.trees.delivery import LINKS_FILE, path_and_parents
from cluster_reconciler.executors.node.trees.renewal import (
    RENEWAL_FILE,
    DeliveredInputs,
    FoundFile,
    RenewalPlan,
    recorded_entries,
)
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.renewing import RenewedFiles
from cluster_reconciler.executors.providers.docker.disk import ContainerDisk
from cluster_reconciler.executors.providers.docker.engine.api import Json, NoEngineAnswer
from cluster_reconciler.executors.providers.docker.scripts.node import KEPT

ENTRIES_FILE = "inputs.entries"
"""The entries of a service's delivered inputs.  It is written together with `ORIGINALS_FILE`, whose
ctime is the time of the delivery.
"""
_RESTORE_LINK_SCRIPT = """cr_link() {
  [ ! -f "$1" ] || [ ! -e "${1%/*}/$2" ] || [ "$1" -ef "${1%/*}/$2" ] || ln -sf -- "$2" "$1"
}"""
# No path contains "//", so that ends a record even if a name has a line break.
_STAT, _END = "stat -c '%z|%f|%s|%Y|%h|%n//'", "//\n"


def links_script(links: Mapping[str, str]) -> bytes:
    """Return the content of `LINKS_FILE`: a script that does the work of `node/setup_links.py`."""
    lines = (shlex.join(["cr_link", f"./{path}", written]) for path, written in links.items())
    return os.fsencode("\n".join([_RESTORE_LINK_SCRIPT, *lines]))


def read_renewal_record(disk: ContainerDisk) -> Json:
    """Read the container's `RENEWAL_FILE`.  Return {} if it is missing or damaged."""
    with suppress(ValueError, TypeError):
        return dict(json.loads(_read(disk, RENEWAL_FILE)))
    return {}


def plan_container_renewal(disk: ContainerDisk, files: RenewedFiles, upload: Json) -> RenewalPlan:
    """Plan a renewal.  `upload` is the record of the inputs' upload.  Raises ProviderError."""
    mounts, listed = {*disk.mounts_in_folder()}, upload.get("paths", ())
    entries = [e for e in files.tree.entries if mounts.isdisjoint(path_and_parents(e.path))]
    paths = {path.removesuffix("/") for path in listed}
    recorded = recorded_entries(_read(disk, ENTRIES_FILE))
    script = os.fsdecode(_read(disk, LINKS_FILE)).removeprefix(_RESTORE_LINK_SCRIPT)
    words = shlex.split(script)
    links = {path[2:]: text for path, text in zip(words[1::3], words[2::3], strict=False)}
    delivered = DeliveredInputs(paths, recorded, links, read_renewal_record(disk))
    return RenewalPlan(files.scope, entries, files.links, delivered, partial(_survey, disk))


def _read(disk: ContainerDisk, name: str) -> bytes:
    note = disk.read_state_file(name)
    return note.data if note else b""


def _survey(disk: ContainerDisk, tops: set[str]) -> dict[str, FoundFile]:
    """List all that is at or below `tops`."""
    lines = ["export TZ=UTC", "{ command -v find && command -v stat; } >/dev/null && printf ok"]
    lines += [f"{_STAT} {KEPT}/{ORIGINALS_FILE}"]
    lines += (f"find {shlex.quote(f'./{top}')} -exec {_STAT} {{}} +" for top in tops)
    if (printed := disk.run("\n".join(lines))) is None:
        raise NoEngineAnswer("cannot list the node's inputs: a script in its container has ended")
    if not printed.startswith(b"ok"):
        cause = "the image has no `find` or `stat`, so the service's changes cannot be known"
        raise ProviderError(cause, advice="use `restart --new-machine`")
    found, delivered_at = {}, ""
    for line in os.fsdecode(printed[2:]).split(_END)[:-1]:
        ctime, mode, size, second, hard_links, name = line.split("|", 5)
        if not name.startswith("./"):
            delivered_at = ctime
            continue
        found[name[2:]] = FoundFile(
            int(mode, 16), int(size), int(second) * 10**9, int(hard_links), ctime > delivered_at
        )
    return found
