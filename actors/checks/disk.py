"""Asks this machine and a file's hosts what we keep on their disks, for `gc --disk`.

Each host judges its own items, with `executors/node/disk`.  It is told what the runs of this state
directory ask for, since their next nodes and queued jobs may have left no trace there yet.
"""

import json
import os
import re
import threading
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

from cluster_reconciler.actors.checks.kept_outputs import judged_outputs
from cluster_reconciler.actors.control.run_dir.folder import RunFolder, run_folders
from cluster_reconciler.actors.service import run_identity
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.store.file import RunStore, Stored, StoreRefused
from cluster_reconciler.executors.node.agent.uploads import run_of
from cluster_reconciler.executors.node.disk.main import MARK, answer
from cluster_reconciler.executors.node.disk.verdict import Kind, Reason
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.keeper_program import disk_program, python_line
from cluster_reconciler.executors.providers.common.ownership import Ownership
from cluster_reconciler.executors.providers.remote.transport.channel import last_line
from cluster_reconciler.executors.providers.remote.transport.host_names import parse_host
from cluster_reconciler.executors.providers.remote.transport.programs import Programs
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.executors.redaction.handed_over import THIS_MACHINE
from cluster_reconciler.executors.text import printable
from cluster_reconciler.messages import RunId

ANSWER_S = 900.0
"""The seconds in which a host must answer.  A shared disk is slow to list an environment."""
AT_ONCE = 16


class DiskItem(Struct, frozen=True):
    """A folder or a program that we keep.  `host` is empty on the machine that was asked."""

    host: str
    kind: Kind
    path: str
    size: int
    linked_size: int
    """The part of `size` that has further hard links, and which a removal does not free."""
    last_use: datetime
    reason: Reason
    detail: str = ""
    removed: bool = False


class DiskReport(Struct, frozen=True, tag_field="type", tag="disk"):
    """What `gc --disk` found.  `errors` names what it could not look at or remove."""

    items: tuple[DiskItem, ...]
    errors: tuple[str, ...]


class _Place(Struct, frozen=True):
    """A state directory on an SSH host, or on this machine if `host` is empty."""

    host: str
    state_dir: str
    python: str = "python3"
    ssh_config: str | None = None


class _OwnRuns:
    """Collects what the runs of this state directory ask for, unless they have ended."""

    def __init__(self) -> None:
        self._digests: set[tuple[str, str]] = set()
        self._names: set[str] = set()
        self._local_names: set[str] = set()
        """The names that mean another run on another machine."""
        self._unreadable: list[str] = []
        for folder in run_folders():
            self._add(folder)

    def _add(self, folder: RunFolder) -> None:
        record = folder.record()
        loaded = record and run_identity.as_started(record)
        store = RunStore(folder.store)
        stored = None
        with suppress(StoreRefused):
            stored = store.read()
        if not (record and loaded and stored) or store.loss:
            self._unreadable.append(f"runs/{folder.path.name}")
            return
        self._digests.update((digest, record.label) for digest in _digests_in(stored) if digest)
        self._local_names |= {f"runs/{folder.path.name}", f"run-{record.run_id}"}
        self._names.add(record.pass_name)
        for provider in loaded.providers:
            tags = Ownership(provider, loaded.owner).tags_of_run(RunId(record.run_id))
            self._names.add(run_of(tags))

    def request(self, place: _Place, *, removes: bool) -> dict[str, Any]:
        """Return the request for `answer` at this place."""
        names = self._names if place.host else self._names | self._local_names
        return {
            "state_dir": place.state_dir,
            "removes": removes,
            "digests": sorted(self._digests),
            "runs": sorted(names),
            "other_runs": self._unreadable,
        }


def _digests_in(stored: Stored) -> Iterator[str]:
    """Yield the digests of the environments of a run's groups and of its present nodes."""
    boots = [spec.boot for spec in stored.specs.values()]
    for group in stored.shape.groups:
        boots += group.boot, *(entry.boot for entry in group.providers)
    return (boot.lifecycle.environment_digest for boot in boots if boot.lifecycle)


def survey_disks(
    shapes: Sequence[LoadedShape], projects: Sequence[Path], *, removes: bool
) -> DiskReport:
    """List what is kept here, on the hosts of `shapes` and in the outputs of `projects`.

    With `removes`, the unused environments and caches are removed.  Raises RequestRefused.
    """
    runs = _OwnRuns()
    places = [_Place("", str(default_state_dir()))]
    places += (place for loaded in shapes for place in _places_of(loaded))
    answers = dict.fromkeys(places, _failure("it was not asked"))
    turn = threading.Semaphore(AT_ONCE)

    def ask(place: _Place) -> None:
        with turn:
            answers[place] = _ask(place, runs.request(place, removes=removes))

    threads = [threading.Thread(target=ask, args=[place], daemon=True) for place in answers]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    items: dict[object, DiskItem] = {}
    errors: list[str] = []
    for place, said in answers.items():
        errors += (f"{place.host or THIS_MACHINE}: {text}" for text in said["errors"])
        for row in said["items"]:
            # Hosts that share a disk report the same folder.
            same = row["path"], row["inode"], row["last_use"]
            item = _item(place.host, row)
            items[same] = max(items.get(same, item), item, key=_precedence)
    outputs = (_item("", row) for project in projects for row in judged_outputs(project))
    return DiskReport(tuple(dict.fromkeys([*items.values(), *outputs])), tuple(errors))


def _precedence(item: DiskItem) -> tuple[bool, bool]:
    """Rank the reports of one folder: that of the host which has or would have removed it wins."""
    return item.removed, item.reason is Reason.UNUSED


def _item(host: str, row: dict[str, Any]) -> DiskItem:
    readable = {key: printable(row[key]) for key in ("path", "detail")}
    last_use = datetime.fromtimestamp(round(row["last_use"]), UTC)
    return msgspec.convert({**row, **readable, "host": host, "last_use": last_use}, DiskItem)


def _places_of(loaded: LoadedShape) -> Iterator[_Place]:
    """Yield the state directories of the providers whose disks outlast their machines."""
    for entry in loaded.providers.values():
        settings = entry.settings
        state_dir = str(settings.get("state_dir", ""))
        hosts = []
        if entry.kind == "ssh":
            hosts = [getattr(host, "host", host) for host in settings.get("hosts", ())]
        elif entry.kind == "slurm" and "login" in settings:
            hosts = [settings["login"]]
        elif entry.kind in {"slurm", "process"} and state_dir:
            yield _Place("", os.path.expanduser(state_dir))
        python = settings.get("python", "python3")
        yield from (_Place(host, state_dir, python, settings.get("ssh_config")) for host in hosts)


def _ask(place: _Place, request: dict[str, Any]) -> dict[str, Any]:
    """Return the host's answer, or else one that has only an error."""
    try:
        if not place.host:
            return answer(request)
        programs = Programs(
            parse_host(place.host), python=place.python, ssh_config=place.ssh_config
        )
        with closing(programs):
            done = programs.run(
                ("/bin/sh", "-c", python_line(place.python)),
                input=disk_program().decode("utf-8", "surrogateescape") + json.dumps(request),
                seconds=ANSWER_S,
                name=place.python,
            )
    except (ProviderError, OSError) as error:
        return _failure(str(error))
    if line := re.search(rf"(?m)^{MARK}(.*)\n", done.stdout):
        return dict(json.loads(line[1]))
    return _failure(last_line(done.stderr.encode()) or "it has ended without a word")


def _failure(cause: str) -> dict[str, Any]:
    return {"items": [], "errors": [f"not checked: {cause}"]}
