"""Names the links in a folder of `copy` that would lead nowhere on a node."""

import os
import threading
from contextlib import suppress

from cluster_reconciler.actors.shapes.checked import Checked
from cluster_reconciler.actors.shapes.document import Document
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.paths import full_path
from cluster_reconciler.executors.text import quoted

SEARCH_S = 0.5
"""How long a mere check waits for the search of one folder.  A start reads all of it anyway."""
_NAMED_MAX = 3


def judge_copies(document: Document, checked: Checked, *, starts: bool) -> None:
    """Add one notice for each folder with such links."""
    places: dict[str, Path] = {}
    for path, group in checked.groups.items():
        default = checked.providers[group.provider].settings.get("copy")
        forms: dict[Path, str | None] = {
            (*path, "copy"): group.short.get("copy"),
            (*path, "shape", "options", "copy"): group.shape.options.get("copy"),
            ("providers", group.provider, "copy"): default,
        }
        place = next((place for place, folder in forms.items() if folder is not None), None)
        if place and (folder := forms[place]) and not document.has_fault(place):
            places.setdefault(os.path.normpath(full_path(document.file, folder)), place)
    for folder, place in places.items():
        if links := _links(folder, None if starts else SEARCH_S):
            names = ", ".join(map(quoted, links[:_NAMED_MAX]))
            more = f" and {len(links) - _NAMED_MAX} more" if len(links) > _NAMED_MAX else ""
            cause = "links that lead out of this folder are copied without their targets"
            remedy = "put the targets into the folder, unless the nodes have them at the same paths"
            document.notice(place, f"{cause}: {names}{more}; {remedy}")


def _links(folder: str, limit: float | None) -> list[str]:
    """Nothing if the search takes longer than the limit."""
    from cluster_reconciler.executors.code import links_outside  # noqa: PLC0415  # slow
    from cluster_reconciler.executors.provider import ProviderError  # noqa: PLC0415

    found: list[str] = []

    def search() -> None:
        with suppress(ProviderError):  # The copy itself reports what cannot be read.
            found.extend(links_outside(folder))

    searching = threading.Thread(target=search, name="links of copy", daemon=True)
    searching.start()
    searching.join(limit)
    return sorted(found)
