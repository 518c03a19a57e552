"""Says which files the links in `inputs` add to the upload, and which links may dangle."""

import os
import shlex
import threading
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from cluster_reconciler.actors.runs.shape_files.checks.jobs import key_path_of
from cluster_reconciler.actors.runs.shape_files.checks.omitted_paths import (
    dangles_on_node,
    may_get_on_node,
)
from cluster_reconciler.actors.runs.shape_files.checks.searching import (
    HAZARD_SEARCH_S,
    search_on_thread,
)
from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.faults import UploadNotice
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.actors.system.text import counted, size_text
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.redaction.handed_over import is_controller
from cluster_reconciler.executors.sources import named_inputs
from cluster_reconciler.executors.sources.input_links import FollowedLink, InputLinks, KeptLink
from cluster_reconciler.executors.sources.omission_texts import LINKS_LEAD_OUT
from cluster_reconciler.executors.support.text import join_first_few, printable, quoted
from cluster_reconciler.messages import ClusterShape, RunNodeGroupSpec

_NAME_IT = (
    "to send a target that the nodes lack, name the link itself in inputs, in place of this folder"
)
_REMEDIES = {
    KeptLink.ABSOLUTE: _NAME_IT,
    KeptLink.FOLDER: _NAME_IT,
    KeptLink.SECRET: "remove each such link, and pass secrets in env_file",
    KeptLink.HIDDEN: "if a target is data and holds no secret, move it out of the hidden folder",
}


class _Use(NamedTuple):
    """One group's use of a folder as its input `name`, with the findings about the links in it."""

    name: str
    key_path: Path
    group: RunNodeGroupSpec
    rents: bool
    reader: str
    """Who gets this computer's file even if `setup` makes a link's target.  That is the whole node
    behind a controller, which gets files instead of links.  It is "" without `setup`.
    """
    links: InputLinks
    answers: dict[str, FollowedLink | KeptLink]
    lost: set[str]
    """The links that lead to data here, and nowhere on the node."""

    def judge(self, path: str, full: str) -> None:
        """Record what the node gets for the link `full`, which is at `path` in the input."""
        answer = self.links.judge(f"{self.name}/{path}", full)
        is_lost = answer in {KeptLink.ABSOLUTE, KeptLink.FOLDER} and not is_controller()
        is_lost = is_lost and dangles_on_node(full, self.group, rents=self.rents)
        if is_lost and not may_get_on_node(self.group, path):
            self.lost.add(path)
        self.answers[path] = answer


def report_input_links(document: Document, checked: CheckedFile, shape: ClusterShape) -> None:
    """Report the links in the inputs that the groups upload.

    Each folder is walked once, and the search gives up after `HAZARD_SEARCH_S` seconds.
    """
    users: dict[str, list[_Use]] = {}
    paths = {group.group_id: path for path, group in checked.groups.items()}
    is_mirrored = checked.file.controller and not is_controller()
    for group in shape.on_each_provider():
        entry = checked.providers.get(group.provider)
        kind = kind_of(entry.kind if entry else group.provider)
        if is_mirrored or not kind.is_local:
            links = named_inputs.input_links_of(group, shape)
            key_path = key_path_of(document, paths[group.group_id], "inputs")
            has_setup = group.boot.lifecycle and group.boot.lifecycle.setup
            reader = ("the node" if is_mirrored else "`setup` itself") if has_setup else ""
            for name, source in links.inputs.items():
                use = _Use(name, (*key_path, name), group, kind.rents, reader, links, {}, set())
                users.setdefault(source, []).append(use)
    stop, searched = threading.Event(), set[str]()

    def judge_links() -> None:
        """Collect the answer about each link in `users`."""
        for source, each in users.items():
            # Ignore unreadable files here, because the upload reports them.
            with suppress(OSError, ProviderError):
                for path, full in named_inputs.links_in(source, stop):
                    for use in each:
                        use.judge(path, full)
                searched.add(source)

    search_on_thread("search of inputs", judge_links, HAZARD_SEARCH_S)
    whole = searched.copy()
    stop.set()
    for source, each in users.items():
        uploads: dict[str, Path] = {}
        dangling: dict[tuple[str, bool], Path] = {}
        for use in each:
            for text in _describe_uploads(use, is_whole=source in whole):
                uploads.setdefault(text, use.key_path)
            for finding in _describe_dangling_links(use):
                dangling.setdefault(finding, use.key_path)
        for text, key_path in uploads.items():
            document.add_caution(key_path, text, UploadNotice)
        for (text, is_lost), key_path in dangling.items():
            document.add_hazard_if(is_lost, key_path, HazardName.MISSING_FILES, text)


def _describe_uploads(use: _Use, *, is_whole: bool) -> Iterator[str]:
    """Yield a notice if the links in an input add files to the upload."""
    answers, name, reader = use.answers.copy(), use.name, use.reader
    followed = {path: link for path, link in answers.items() if isinstance(link, FollowedLink)}
    if sizes := {link.target: link.info.st_size for link in followed.values()}:
        folder = printable(os.path.commonpath({*map(os.path.dirname, sizes)}))
        files = f"{counted(len(sizes), 'file')}, {size_text(sum(sizes.values()))}, from {folder}"
        if reader and (path := next((at for at, link in followed.items() if link.written), "")):
            line = printable(shlex.join(["ln", "-sf", followed[path].written, f"{name}/{path}"]))
            files += f"; if `setup` makes such a target, {reader} still reads the uploaded file"
            files += f" through the link, unless `setup` begins with `{line} &&`"
        text = "links lead out of this folder, so their targets are uploaded too"
        yield f"{text}: {'' if is_whole else 'at least '}{files}"


def _describe_dangling_links(use: _Use) -> Iterator[tuple[str, bool]]:
    """Yield each text about links whose targets are not sent, and whether that loses data."""
    dangling: dict[tuple[str, bool], list[str]] = {}
    for path, link in use.answers.copy().items():
        if isinstance(link, KeptLink) and link is not KeptLink.INTACT:
            key = _REMEDIES.get(link, "repair or remove each such link"), path in use.lost
            dangling.setdefault(key, []).append(f"{quoted(path)} ({link.value})")
    for (remedy, is_lost), named in dangling.items():
        yield f"{LINKS_LEAD_OUT}: {join_first_few(named, 3)}; {remedy}", is_lost
