"""Says which files the links in `inputs` add to the upload, and which links may dangle."""

import glob
import os
import threading
from collections.abc import Iterator, Mapping
from contextlib import suppress

from cluster_reconciler.actors.shapes.checks.jobs import SEARCH_S, look_up_folder_setting
from cluster_reconciler.actors.shapes.checks.searching import search_briefly
from cluster_reconciler.actors.shapes.checks.values import CheckedFile
from cluster_reconciler.actors.shapes.faults import Notice, UploadNotice
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.actors.system.text import counted, size_text
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.paths import resolve_from_shape_file
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.sources import copied_files, named_inputs
from cluster_reconciler.executors.sources.input_links import FollowedLink, InputLinks, KeptLink
from cluster_reconciler.executors.support.text import join_first_few, printable, quoted

_Inputs = Mapping[str, tuple[str, Path]]
"""The local path and the key in the shape file of each input of a group, by its name."""
_Answers = dict[str, FollowedLink | KeptLink]


def report_input_links(
    document: Document, checked: CheckedFile, sent: Mapping[Path, _Inputs]
) -> None:
    """Add notices about the links in the inputs that each group in `sent` uploads.

    Each folder is walked once, and the search gives up after `SEARCH_S` seconds.
    """
    users: dict[str, list[tuple[str, InputLinks, _Answers, Path]]] = {}
    for path, inputs in sent.items():
        links = _input_links_of(document, checked, path, inputs)
        for name, (source, key_path) in inputs.items():
            users.setdefault(source, []).append((name, links, {}, key_path))
    stop, searched = threading.Event(), set[str]()

    def judge_links() -> None:
        """Collect the answer about each link in `users`."""
        for source, each in users.items():
            # Ignore unreadable files here, because the upload reports them.
            with suppress(OSError, ProviderError):
                for path, full in named_inputs.links_in(source, stop):
                    for name, links, answers, _ in each:
                        answers[path] = links.judge(f"{name}/{path}", full)
                searched.add(source)

    search_briefly("search of inputs", judge_links, SEARCH_S)
    whole = searched.copy()
    stop.set()
    for source, each in users.items():
        notices: dict[tuple[str, type[Notice]], Path] = {}
        for _, _, answers, key_path in each:
            for notice in _describe_links(answers.copy(), is_whole=source in whole):
                notices.setdefault(notice, key_path)
        for (text, kind), key_path in notices.items():
            document.add_caution(key_path, text, kind)


def _input_links_of(
    document: Document, checked: CheckedFile, path: Path, inputs: _Inputs
) -> InputLinks:
    """Return the judge of the links in the inputs of the group at `path`."""
    env_files = [
        resolve_from_shape_file(document.file, file)
        for group in checked.groups.values()
        for file in group.short.get("env_file") or group.boot.env_file
    ]
    sources = {name: source for name, (source, _) in inputs.items()}
    group, copy = checked.groups[path], look_up_folder_setting("copy", checked, path)[1]
    copy = copy and resolve_from_shape_file(document.file, copy)
    left_out = [*map(glob.escape, sources), *sources.values(), *env_files, *group.all_outputs]
    left_out += copied_files.mark_copy_exclude(group.copy_exclude)
    return InputLinks(sources, env_files, copy, lambda: copied_files.paths_to_copy(copy, left_out))


def _describe_links(answers: _Answers, *, is_whole: bool) -> Iterator[tuple[str, type[Notice]]]:
    """Yield the text and the kind of each notice about the links in one input."""
    followed = (link for link in answers.values() if isinstance(link, FollowedLink))
    if sizes := {link.target: link.info.st_size for link in followed}:
        folder = printable(os.path.commonpath({*map(os.path.dirname, sizes)}))
        files = f"{counted(len(sizes), 'file')}, {size_text(sum(sizes.values()))}, from {folder}"
        text = "links lead out of this folder, so their targets are uploaded too"
        yield f"{text}: {'' if is_whole else 'at least '}{files}", UploadNotice
    if dangling := [
        f"{quoted(path)} ({link.value})"
        for path, link in answers.items()
        if isinstance(link, KeptLink) and link is not KeptLink.INTACT
    ]:
        cause = "links that lead out of this folder are copied without their targets"
        yield (
            f"{cause}: {join_first_few(dangling, 3)}; name a folder that has the targets too",
            Notice,
        )
