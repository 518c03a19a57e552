"""Reports jobs that ended while no reconciler ran, and whose results are not yet collected."""

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.control.client.run import Run
from cluster_reconciler.messages import WaitKind


class RunWithEnds(Run):
    """A `Run` that checks for finished jobs itself when asked for the status while the reconciler
    is down.

    A plain `Run` only reports the last saved status, because checking may require logging in to
    remote hosts.
    """

    def _status(self, *, details: bool) -> RunStatus:
        status = super()._status(details=details)
        if details and status.run.next_pass:
            from cluster_reconciler.actors.service.changes import (  # noqa: PLC0415  # slow
                file_edits,
            )

            status = file_edits.with_stored_edits(status, self._run.folder)
        return self._with_ends(status) if status.run.next_pass and uncollected(status) else status

    def _with_ends(self, status: RunStatus) -> RunStatus:
        from cluster_reconciler.actors.start.waiting_results import (  # noqa: PLC0415  # slow
            with_waiting_results,
        )

        return with_waiting_results(self._run.folder, status)

    def _status_alone(self) -> RunStatus:
        folder = self._run.folder
        status = folder.last_status()
        has_open_jobs = any(node.is_job and not node.result for node in status.nodes)
        if status.run.state != "unattended" or not (status.run.finishes_jobs or has_open_jobs):
            return super()._status_alone()
        status = self._with_ends(replace(status, warnings=()))
        command = self.hint("down" if folder.is_ending() else "wait")
        reason = f"{command if status.run.file else 'a reconciler'} to collect its result"
        # Outputs that are here already are those of an earlier try.
        ended = {
            node.node: replace(
                node, waits_for=reason, wait_kind=WaitKind.OTHER, outputs=None, origin=None
            )
            for node in uncollected(status)
        }
        running = (node.node for node in status.nodes if node.state == "running")
        return replace(
            status,
            nodes=tuple(ended.get(node.node, node) for node in status.nodes),
            warnings=(self._run.no_reconciler_message({*ended, *running}), *status.warnings),
        )


def uncollected(status: RunStatus) -> list[NodeView]:
    """Return the jobs that ended while no reconciler was running, and therefore have no recorded
    result yet.
    """
    nodes = status.nodes if status.run.state == "unattended" or status.run.next_pass else ()
    return [node for node in nodes if not node.result and node.state in {"finishing", "failed"}]
