"""The key `copy`, which every built-in kind has.  It imports no provider."""

import os
from typing import Annotated, TypedDict

from cluster_reconciler.executors.kinds.key import Findings, Key, Path, PathText
from cluster_reconciler.executors.kinds.paths import full_path
from cluster_reconciler.executors.text import quoted


def check_folder(findings: Findings, place: Path, path: str) -> None:
    """The `Key.check` of a folder on this machine."""
    if not os.path.isdir(full_path(findings.file, path)):
        hint = f"a relative path begins at {findings.folder_name}"
        findings.fault(place, "a folder that exists", quoted(path), hint=hint)


class GroupKeys(TypedDict, total=False):
    """The keys that every built-in kind adds to a group."""

    copy: Annotated[
        PathText | None,
        Key(
            "A folder that is copied to the node's working folder before the node starts.",
            to="shape.options.copy",
            is_path=True,
            check=check_folder,
        ),
    ]
