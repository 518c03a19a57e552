"""Says where the live files are: the copies of the `summary` files of running jobs.

    OUTPUTS_TO/.live/NODE.TAG/       the files, under the paths that they have on the node
    OUTPUTS_TO/.live/NODE.TAG.json   the `Label` of that folder

Each attempt has its own random tag, because runs may share `outputs_to`, and because TensorBoard
would join the curves of two jobs that used the same path.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from cluster_reconciler.actors.records.homes import state_home
from cluster_reconciler.executors.origins import LIVE, Listing, names_in
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages.lifecycle import folder_name

LABEL = ".json"
"""The suffix of a folder's label."""
PART = ".part"
"""The suffix of the file that is on its way into the folder."""
_Time = Annotated[datetime, Meta(tz=True)]


class Label(Struct, frozen=True):
    """Says which attempt a folder of live files belongs to, and how old its data is."""

    run_id: int
    attempt: int
    made_at: _Time
    """When the folder was made.  Successive runs of a shape file differ only in this."""
    life: int = 0
    """Counts the starts of the command on this machine."""
    written_at: _Time | None = None
    """When the job wrote the newest data, or None if the copy is unfinished or obsolete."""
    fault: str = ""
    controller: str = ""
    """The id of the controller from which this folder was copied, if any."""

    def is_of(self, attempt: int | None, started_at: datetime | None) -> bool:
        """Return whether the folder belongs to the attempt that began at `started_at`."""
        if self.attempt != attempt or started_at is None:
            return False
        return started_at <= self.made_at <= datetime.now(UTC)  # A copied label may have any date.


class LiveFiles(Struct, frozen=True):
    """The copy of a running job's summary files."""

    folder: str
    """The folder to read like `outputs/NODE`.  It may vanish at any time."""
    at: datetime | None
    """When the job wrote the newest data, by this machine's clock.  If None, read no file."""
    fault: str = ""
    """Why the copy is not up to date, as a note for the user."""


def live_files(
    outputs_to: str,
    run_id: int | None,
    node: str,
    attempt: int | None,
    started_at: datetime | None,
    listed: Listing = names_in,
) -> LiveFiles | None:
    """Find the live files of the attempt that began at `started_at`.  This needs no reconciler."""
    for folder, label in labelled_folders(outputs_to, run_id, node, listed):
        if label.is_of(attempt, started_at):
            return LiveFiles(folder, label.written_at, label.fault)
    return None


def labelled_folders(
    outputs_to: str, run_id: int | None, node: str, listed: Listing = names_in
) -> Iterator[tuple[str, Label]]:
    """Yield the folders of all attempts of a job, including those of earlier runs of its file."""
    own = folder_name(node)
    for root in live_roots(outputs_to):
        for name in listed(root):
            if name.endswith(LABEL) and name.rsplit(".", 2)[0] == own:
                folder = f"{root}/{name.removesuffix(LABEL)}"
                label = read_label(folder)
                if label and label.run_id == run_id:
                    yield folder, label


def live_roots(outputs_to: str) -> Iterator[str]:
    """Yield the usual folder for live files, and then its substitute in the state directory.

    The substitute is for an `outputs_to` inside a `workdir`, where new files may disturb a job.
    """
    yield f"{outputs_to}/{LIVE}"
    with suppress(ProviderError):
        yield f"{state_home(outputs_to)}/{LIVE}"


def read_label(folder: str) -> Label | None:
    """Return the folder's label, or None if that is missing, damaged or unsafe."""
    # Outputs get shared, and the files in a labelled folder may be deleted.
    if os.path.islink(folder) or not os.path.basename(folder).strip("."):
        return None
    with suppress(OSError, ValueError):
        return msgspec.json.decode(Path(folder + LABEL).read_bytes(), type=Label)
    return None


def write_label(folder: str, label: Label) -> None:
    """Replace the folder's label in one step.  Raises OSError."""
    os.makedirs(os.path.dirname(folder), exist_ok=True)
    Path(f"{folder}{LABEL}.new").write_bytes(msgspec.json.encode(label))
    os.replace(f"{folder}{LABEL}.new", folder + LABEL)


def remove_live(folder: str) -> None:
    """Remove a folder of live files with its label, and `.live/` if that is then empty."""
    for suffix in LABEL, f"{LABEL}.new", PART:
        with suppress(OSError):
            os.unlink(folder + suffix)
    shutil.rmtree(folder, ignore_errors=True)
    with suppress(OSError):
        os.rmdir(os.path.dirname(folder))
