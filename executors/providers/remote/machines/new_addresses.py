"""Follows a job's machine to a new address, so that the job runs on and its result is fetched."""

from contextlib import suppress
from typing import Any

from cluster_reconciler.executors.machines import Address, SshAddress
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.remote.machines.addresses import (
    AddressResolver,
    LastAddressStore,
)
from cluster_reconciler.executors.providers.remote.machines.records import LeaseRecord, LeaseRecords
from cluster_reconciler.executors.support.background import NO_LIMIT


class AddressFollower:
    """Dials each job's silent machine at its present address.  Thread-safe.

    `LeaseRecord.can_follow_address` says for which machines that is safe.
    """

    def __init__(
        self, records: LeaseRecords[Any], resolver: AddressResolver, saved: LastAddressStore
    ) -> None:
        self._records, self._resolver, self._saved = records, resolver, saved
        self._links = records.runner.links
        # Set no deadline, because the resolver limits its wait for each machine.
        self._search = self._links.background.repeat(
            "the search for its machines' new addresses",
            self._follow_silent_machines,
            thread="addresses",
            after=None,
            limit_s=NO_LIMIT,
        )

    def check_addresses(self) -> None:
        """Look for the new addresses of silent machines, if there are any.  Never blocks.

        Call this after each listing.  A broken connection causes frequent listings.
        """
        if self._silent_machines():
            self._search.wake()

    def _silent_machines(self) -> list[LeaseRecord]:
        """Return the machines that have stopped answering, and that could be followed."""
        return [
            record
            for record in self._records.active_records()
            if record.has_lost_connection and not record.has_died and record.can_follow_address
        ]

    def _follow_silent_machines(self) -> None:
        """Move the connection of each silent machine whose address has changed."""
        for record in self._silent_machines():
            # Ignore a provider that does not answer, because its next listing repeats the search.
            with suppress(ProviderError):
                self._follow(record)

    def _follow(self, record: LeaseRecord) -> None:
        """Move the machine's connection to its present address, if that is a new one."""
        machine, node = record.machine, record.node
        if machine is None or node is None:
            return
        address, old_name = self._present_address(record, machine), node.link.name
        if isinstance(address, SshAddress) and self._links.run(
            self._links.move(node.link, address)
        ):
            record.has_moved = True
            self._saved.save(record.identity, machine, node.link)
            self._links.notices.progress(
                f"{node.user.node}: its machine has moved from {old_name} to {node.link.name}"
            )

    def _present_address(self, record: LeaseRecord, machine: str) -> Address | None:
        """Return the address that the provider now gives for the machine.  Raises ProviderError."""
        if self._records.machines.traits.lists_addresses:
            return record.listed.address if record.listed else None
        return self._resolver.query_address(machine, is_urgent=False)
