"""Finds the service nodes whose copy of `inputs` differs from the user's files.

A machine gets its inputs once, so they are scanned before its first command, and compared with a
new scan on request.  For a machine from an earlier reconciler, the files' change times decide.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import datetime
from functools import cache
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.decider import ManagedNode
from cluster_reconciler.decider.state import is_live, lifecycle_of
from cluster_reconciler.executors.made_from import Fingerprinter, sources_of
from cluster_reconciler.executors.sources.input_hashes import InputFiles, InputHashScan
from cluster_reconciler.messages import (
    DestroyLease,
    NodeAttemptId,
    NodeManagerCommand,
    StartBootstrap,
)
from cluster_reconciler.messages.pools import is_pool_machine_holder
from cluster_reconciler.messages.records import Fingerprints
from cluster_reconciler.messages.verdicts import FolderDiff


class ServiceInputs:
    """Remembers which data each service's machine has received.

    It reads files, so any thread but the driver's may use it.
    """

    def __init__(
        self,
        fingerprinter: Fingerprinter,
        linking: Collection[str],
        view: DriverView,
        to_wall_time: Callable[[datetime], datetime],
    ) -> None:
        """Create the tracker.

        `linking` names the providers whose nodes read the user's own files, and so have no copy.
        """
        self._fingerprinter = fingerprinter
        self._linking = linking
        self._view = view
        self._to_wall_time = to_wall_time
        self._sent: dict[NodeAttemptId, dict[str, InputHashScan]] = {}
        """The machines that have their inputs, each with the scans that are known, by input."""

    def record_existing_machines(self) -> None:
        """Record the machines that were taken over, whose copies of the inputs are unknown.

        Call this before any provider call.
        """
        for node in filter(self._copied_inputs, self._view.nodes().values()):
            self._sent[node.attempt] = {}

    def scan_before_sending(self, node: ManagedNode, command: NodeManagerCommand) -> None:
        """Scan the node's inputs if the provider call `command` is about to send them."""
        if type(command) is DestroyLease:
            self._sent.pop(node.attempt, None)
        elif type(command) is StartBootstrap and node.attempt not in self._sent:
            inputs = {} if command.adopt_only else self._copied_inputs(node)
            scans = {name: self._scan_input(files) for name, files in inputs.items()}
            self._sent[node.attempt] = {name: scan for name, scan in scans.items() if scan}

    def outdated_inputs(self) -> list[tuple[ManagedNode, str]]:
        """Return each live node with an outdated input, together with that input's name."""
        scan = cache(self._scan_input)
        return [
            (node, name)
            for node in self._view.nodes().values()
            if node.attempt in self._sent and node.record.lease and is_live(node)
            for name, files in self._copied_inputs(node).items()
            if (now := scan(files)) and self._has_input_changed(node, name, now)
        ]

    def _copied_inputs(self, node: ManagedNode) -> dict[str, InputFiles]:
        """Return the inputs that are copied to a service's machine.  Other nodes get {}."""
        spec, lifecycle = node.record.desired, lifecycle_of(node)
        is_service = not (lifecycle.is_job or is_pool_machine_holder(spec))
        if is_service and lifecycle.inputs and spec.provider not in self._linking:
            return sources_of(spec, None).input_files()
        return {}

    def _scan_input(self, files: InputFiles) -> InputHashScan | None:
        """Return the input's hash and the time of its last change, or None if they are unknown."""
        if (scan := self._fingerprinter.hash_input_after_job(files)) is None:
            return None
        changed_at = max(scan.changed_at, _parent_link_change_time(Path(files.path)))
        return replace(scan, listing=None, changed_at=changed_at)

    def _has_input_changed(self, node: ManagedNode, name: str, now: InputHashScan) -> bool:
        """Return whether the local input `name` has changed since it was sent to the node."""
        sent = self._sent.get(node.attempt, {}).get(name)
        if sent is None:
            since = node.started_at
            return since is not None and now.changed_at > self._to_wall_time(since).timestamp()
        if sent.stamp == now.stamp or sent.fingerprint == now.fingerprint:
            return False
        # Compare file by file.  The overall hashes can differ for unchanged data, if one of the two
        # scans ran out of time before it had read the contents.
        old, new = (Fingerprints(inputs={name: scan.fingerprint}) for scan in (sent, now))
        return [*self._fingerprinter.differences((), [(old, new)]).values()] != [FolderDiff()]


def _parent_link_change_time(path: Path) -> float:
    """Return when a link above `path`, such as `latest` in `latest/model.pt`, was last set."""
    with suppress(OSError):
        links = filter(Path.is_symlink, path.parents)
        return max((link.lstat().st_ctime for link in links), default=0.0)
    return 0.0
