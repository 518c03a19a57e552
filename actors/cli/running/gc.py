"""The verb `gc`: lists and removes machines that no run knows."""

from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.cli.exit_codes import DONE, LEFT_OR_DIED
from cluster_reconciler.actors.cli.log import configure_log, restore_log
from cluster_reconciler.actors.cli.output import Output, as_json
from cluster_reconciler.actors.cli.running.reporting import reported
from cluster_reconciler.actors.cli.running.tables import table
from cluster_reconciler.actors.control.reports import Orphan
from cluster_reconciler.actors.service.orphans import find_orphans
from cluster_reconciler.actors.system.text import printable


@reported
def gc(options: Options, output: Output) -> int:
    """Returns 1 if something could not be listed or removed."""
    configure_log(Options(verbose=0, quiet=True, log_file=None), output, output.say)
    try:
        report = find_orphans(options.files, removes=options.yes)
    finally:
        restore_log()
    for error in report.errors:
        output.say(printable(error))
    if options.json:
        output.data(as_json(report))
    elif report.machines:
        rows = [(m.provider, m.run_id, m.node, _state(m), m.machine) for m in report.machines]
        output.data(table(("PROVIDER", "RUN", "NODE", "STATE", "MACHINE"), rows))
        if not options.yes:
            output.say("no run knows these; add --yes to remove them")
    elif not report.errors:
        output.data("found no machine without a run; `gc FILE` also asks the providers of a file")
    return LEFT_OR_DIED if report.errors else DONE


def _state(machine: Orphan) -> str:
    return "removed" if machine.removed else "alive" if machine.alive else "ended"
