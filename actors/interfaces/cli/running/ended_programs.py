"""Warns of the rented machines that an ended Python program has left in its own state file."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from cluster_reconciler.actors.runs.control.api.costs import DISKS_NAMED_MAX, stopped_disk_cost_text
from cluster_reconciler.actors.runtime.rental_notes import notes_awaiting_a_takeover
from cluster_reconciler.actors.store.file import RunStore, Stored, StoreRefused
from cluster_reconciler.executors.support.text import join_first_few


def left_machine_warnings(run_id: int | None = None) -> Iterator[str]:
    """Yield a warning for each such state file and provider.  This calls no provider.

    With `run_id`, consider only that run.
    """
    places = {(note.store, note.provider) for note in notes_awaiting_a_takeover()}
    for store, provider in sorted(places):
        # Skip an unusable state file.  Its machines are orphans, which `gc` finds.
        with suppress(StoreRefused, OSError):
            stored = RunStore(Path(store)).read()
            if stored is None or run_id not in {None, stored.shape.run_id}:
                continue
            if machines := _describe_machines(stored, provider):
                yield (
                    f"an ended Python program has left machines at provider {provider}, which may "
                    f"hold results and still bill: {machines}. To fetch the results, start the "
                    f"program again. To discard them, delete {store} and any {store}.changes, and "
                    "run `gc --yes`"
                )


def _describe_machines(stored: Stored, provider: str) -> str:
    """Name the provider's rented machines, with the price of their kept disks.  May return ""."""
    names, prices = [], []
    for entry in stored.attempts:
        is_own_machine = not (entry.life and entry.life.place)
        is_there = is_own_machine and stored.specs[entry.spec].provider == provider
        if entry.lease and entry.lease.metadata.is_rented and is_there:
            names.append(f"{entry.node} (machine {entry.lease.lease_id})")
            if entry.stopped_price is not None:
                prices.append(entry.stopped_price)
    text = join_first_few(names, DISKS_NAMED_MAX) if names else ""
    return f"{text}; {stopped_disk_cost_text(len(prices), 24 * sum(prices))}" if prices else text
