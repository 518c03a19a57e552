"""Formats and prints the output of `ps` when it includes runs on controllers."""

import shlex
from math import inf

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.output import Output, as_json
from cluster_reconciler.actors.interfaces.cli.running import tables
from cluster_reconciler.actors.runs.control.api.reports import RunInfo, RunList
from cluster_reconciler.actors.runs.control.errors import ControlError
from cluster_reconciler.actors.runs.control.run_dir.controlled import RemoteRun


class ControllerRuns(Struct, frozen=True):
    """The runs that one controller lists for `ps`, with this machine's records of those runs."""

    host: str
    records: list[RemoteRun]
    """The open records of the runs that this machine has started there."""
    answer: list[RunInfo] | ControlError
    """The runs that the controller has listed, or why it could not be asked."""

    def all_ps_rows(self) -> list[RunInfo]:
        """Return a `ps` row for every run on the controller, even if started from elsewhere."""
        return [
            replace(info, other_host=info.other_host or self.host) for info in self._listed_runs()
        ]

    def ps_rows_started_here(self) -> list[RunInfo]:
        """Return the rows of the runs that this machine has started."""
        names = {name for run in self.records for name in run.names}
        return [info for info in self.all_ps_rows() if info.name in names]

    def footer_messages(self) -> list[str]:
        """Return the messages below the `ps` table: any error, and reminders to fetch outputs."""
        notes = str(self.answer).split("\n") if isinstance(self.answer, ControlError) else []
        up = {info.name for info in self._listed_runs() if not info.ended_at}
        for run in self.records:
            if up.isdisjoint(run.names):
                fetch = shlex.join(["fetch", "-r", run.name])
                ended = f"run {run.name} has ended on {self.host}"
                notes.append(f"{ended}; `{fetch}` downloads its outputs")
        return notes

    def _listed_runs(self) -> list[RunInfo]:
        """Return the controller's runs, or "not answering" placeholders if the request failed."""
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
    runs = sorted(rows, key=_run_sort_key)
    if options.json:
        output.data(as_json(RunList(tuple(runs))))
        output.inform_escaped(*notes)
        return
    record_notes = [*tables.older_runs_hint()] if options.all and not options.controller else []
    table = tables.history_table if options.all else tables.runs_table
    output.data(table(runs))
    left = () if options.controller else tables.ended_program_warnings()
    output.inform_escaped(*notes, *record_notes, *tables.ps_warnings(runs), *left)


def _run_sort_key(run: RunInfo) -> tuple[float, str]:
    """Return a sort key that puts active runs first by name, then ended runs, newest first."""
    return -run.ended_at.timestamp() if run.ended_at else -inf, run.name
