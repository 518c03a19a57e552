"""Words and prints the answer of `ps` when it includes runs on controllers."""

import shlex
from math import inf

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.cli.output import Output, as_json
from cluster_reconciler.actors.cli.running import tables
from cluster_reconciler.actors.control.api.reports import RunInfo, RunList
from cluster_reconciler.actors.control.errors import ControlError
from cluster_reconciler.actors.control.run_dir.controlled import Controlled


class ControllerRuns(Struct, frozen=True):
    """What one controller says about its runs, and what this machine has recorded of them."""

    host: str
    records: list[Controlled]
    """The open records of the runs that this machine has started there."""
    answer: list[RunInfo] | ControlError
    """The runs that the controller has listed, or why it could not be asked."""

    def all_rows(self) -> list[RunInfo]:
        """Return a row for each of the controller's runs, whoever has started it."""
        return [replace(info, other_host=info.other_host or self.host) for info in self._listed()]

    def own_rows(self) -> list[RunInfo]:
        """Return the rows of the runs that this machine has started."""
        names = {name for run in self.records for name in run.names}
        return [info for info in self.all_rows() if info.name in names]

    def notes(self) -> list[str]:
        """Return the lines of the error, if any, and a line for each run that awaits a `fetch`."""
        notes = str(self.answer).split("\n") if isinstance(self.answer, ControlError) else []
        up = {info.name for info in self._listed() if not info.ended_at}
        for run in self.records:
            if up.isdisjoint(run.names):
                fetch = shlex.join(["fetch", "-r", run.name])
                ended = f"run {run.name} has ended on {self.host}"
                notes.append(f"{ended}; `{fetch}` brings its outputs home")
        return notes

    def _listed(self) -> list[RunInfo]:
        if isinstance(self.answer, ControlError):
            return [
                RunInfo(run.name, run.name, "", "not answering", None, file=run.file)
                for run in self.records
            ]
        return self.answer


def print_ps_listing(
    rows: list[RunInfo], notes: list[str], options: Options, output: Output
) -> None:
    """Print the runs as a table or as JSON, and then the notes."""
    runs = sorted(rows, key=_live_then_latest)
    if options.json:
        output.data(as_json(RunList(tuple(runs))))
        output.inform_escaped(*notes)
        return
    record_notes = [*tables.record_notes()] if options.all and not options.controller else []
    table = tables.history_table if options.all else tables.runs_table
    output.data(table(runs))
    output.inform_escaped(*notes, *record_notes, *tables.run_notes(runs))


def _live_then_latest(run: RunInfo) -> tuple[float, str]:
    return -run.ended_at.timestamp() if run.ended_at else -inf, run.name
