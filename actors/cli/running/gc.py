"""The subcommand `gc`: lists and removes machines that belong to no known run."""

import shlex

from cluster_reconciler.actors.checks.orphans import find_orphans, forget_hosts
from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.cli.exit_codes import DONE, LEFT_OR_DIED
from cluster_reconciler.actors.cli.log import logging_to
from cluster_reconciler.actors.cli.output import Output, as_json
from cluster_reconciler.actors.cli.running.reporting import reported
from cluster_reconciler.actors.cli.running.tables import table
from cluster_reconciler.actors.control.api.reports import Orphan

_FOREIGN = ", another owner"


@reported
def gc(options: Options, output: Output) -> int:
    """List or remove orphaned machines.  Return 1 if any could not be listed or removed."""
    if options.disk:
        from cluster_reconciler.actors.cli.running.disk import gc_disk  # noqa: PLC0415  # slow

        return gc_disk(options, output)
    if options.forget:
        output.inform_escaped(*forget_hosts(options.forget))
    with logging_to(output):
        report = find_orphans(
            options.files, removes=options.yes, named=options.machines, provider=options.provider
        )
    output.inform_escaped(*report.errors)
    if options.json:
        output.data(as_json(report))
    elif report.machines or report.of_other_owners:
        rows = [*map(_row, report.machines), *(_row(m, _FOREIGN) for m in report.of_other_owners)]
        output.data(table(("PROVIDER", "RUN", "NODE", "STATE", "MACHINE"), rows))
        if report.machines and not options.yes:
            which = "those without another owner" if report.of_other_owners else "these"
            output.inform(f"no run knows {which}; add --yes to remove them")
        if left := [orphan.machine for orphan in report.of_other_owners if not orphan.removed]:
            words = shlex.join(["gc", *options.files, "--machine", *left])
            cause = "a machine of another owner is a colleague's, or from a lost state directory"
            output.inform_escaped(f"{cause}; if they are yours, `{words}` removes them")
    elif not report.errors:
        more = "" if options.files else "; `gc FILE` also asks the providers of a file"
        output.data(f"found no machine without a run{more}")
    return LEFT_OR_DIED if report.errors else DONE


def _row(orphan: Orphan, more: str = "") -> tuple[object, ...]:
    state = "alive" if orphan.alive else "ended"
    if orphan.removed:
        state = "removed"
    return orphan.provider, orphan.run_id, orphan.node, state + more, orphan.machine
