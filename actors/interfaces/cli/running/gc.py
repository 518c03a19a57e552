"""The subcommand `gc`: lists and removes machines that belong to no known run."""

import shlex

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.exit_codes import DONE, LEFT_OR_DIED
from cluster_reconciler.actors.interfaces.cli.log import log_to_stderr
from cluster_reconciler.actors.interfaces.cli.output import Output, as_json
from cluster_reconciler.actors.interfaces.cli.running.reporting import with_error_reporting
from cluster_reconciler.actors.interfaces.cli.running.tables import format_table
from cluster_reconciler.actors.runs.control.api.reports import Orphan
from cluster_reconciler.actors.runs.doctor.orphans import find_orphans, forget_abandoned_nodes
lazy from cluster_reconciler.actors.interfaces.cli.running.disk import gc_disk

_FOREIGN = ", another owner"


@with_error_reporting
def gc(options: Options, output: Output) -> int:
    """List or remove orphaned machines.  Return 1 if any could not be listed or removed."""
    if options.disk:
        return gc_disk(options, output)
    if options.forget:
        output.inform_escaped(*forget_abandoned_nodes(options.forget))
    with log_to_stderr(output):
        report = find_orphans(
            options.files, removes=options.yes, named=options.machines, provider=options.provider
        )
    output.inform_escaped(*report.errors)
    if options.json:
        output.data(as_json(report))
    elif report.machines or report.of_other_owners:
        rows = [
            *map(_orphaned_machine_row, report.machines),
            *(_orphaned_machine_row(m, _FOREIGN) for m in report.of_other_owners),
        ]
        output.data(format_table(("PROVIDER", "RUN", "NODE", "STATE", "MACHINE"), rows))
        if report.machines and not options.yes:
            which = "your machines in this list" if report.of_other_owners else "these machines"
            output.inform(f"{which} belong to no known run; add --yes to remove them")
        if left := [orphan.machine for orphan in report.of_other_owners if not orphan.removed]:
            words = shlex.join(["gc", *options.files, "--machine", *left])
            cause = "a machine of another owner is a colleague's, or from a lost state directory"
            output.inform_escaped(f"{cause}; if they are yours, `{words}` removes them")
    elif not report.errors:
        more = "" if options.files else "; `gc FILE` also asks the providers of a file"
        output.report(f"found no machine without a run{more}")
    return LEFT_OR_DIED if report.errors else DONE


def _orphaned_machine_row(orphan: Orphan, more: str = "") -> tuple[object, ...]:
    """Return the `gc` table row of a machine left behind, with `more` appended to its state."""
    state = "alive" if orphan.alive else "ended"
    if orphan.removed:
        state = "removed"
    return orphan.provider, orphan.run_id, orphan.node, state + more, orphan.machine
