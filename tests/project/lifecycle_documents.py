"""Generates the parts of the manual that come from the code.

The decision table is `decider.ROWS`. The lifecycle diagram has the transitions found by visiting
every state of one node (`decider_walk`). The fields of `--json` come from its Structs, or from
sample output where there is no Struct. `reference_tables` generates the other tables.

    python -m tests.project.lifecycle_documents            # print them
    python -m tests.project.lifecycle_documents --write    # put them into docs/
"""

import json
import sys
import tempfile
import textwrap
from pathlib import Path

import msgspec

from cluster_reconciler.actors.interfaces.cli.dashboard import DashboardReport
from cluster_reconciler.actors.interfaces.cli.trace.document import (
    Entry,
    HeaderEntry,
    ReplayReport,
    TraceSummary,
)
from cluster_reconciler.actors.interfaces.cli.up.screen import EventLine
from cluster_reconciler.actors.interfaces.cli.usage import UsageFault
from cluster_reconciler.actors.interfaces.cli.validate import ValidateReport
from cluster_reconciler.actors.reports.acceptances import AcceptReport
from cluster_reconciler.actors.runs.control.api import reports
from cluster_reconciler.actors.runs.control.api.host_reports import HostList
from cluster_reconciler.actors.runs.control.api.result_table import ResultTable
from cluster_reconciler.actors.runs.doctor.conformance import ConformanceReport
from cluster_reconciler.actors.runs.doctor.disk import DiskReport
from cluster_reconciler.actors.runs.doctor.doctor import DoctorReport
from cluster_reconciler.actors.runs.manager.changes.file_watcher import ShapeLine
from cluster_reconciler.actors.runs.manager.report import UpReport
from cluster_reconciler.actors.runs.prices.offers import OffersReport
from cluster_reconciler.actors.runs.shape_files.plans import PlanReport
from cluster_reconciler.decider import ROWS
from cluster_reconciler.messages.facts import NodeStage
from tests.kits.decider.decider_walk import walk
from tests.kits.trace.trace_kit import Recording, run_verb
from tests.project.reference_tables import TABLES, code_table

DOCS = Path(__file__).resolve().parent.parent.parent / "docs"

JSON = (
    ValidateReport, PlanReport, UpReport, EventLine, ShapeLine, HeaderEntry, Entry, TraceSummary,
    ReplayReport, UsageFault, reports.RunList, reports.RunStatus, reports.RunEvent,
    reports.RunPlan, reports.DownReport, reports.GcReport, reports.ErrorReport, OffersReport,
    DoctorReport, ConformanceReport, reports.ExecReport, reports.CopyReport, reports.ForwardReport,
    HostList, DashboardReport, reports.FetchReport, ResultTable, DiskReport, AcceptReport,
)  # fmt: skip
"""The types that `--json` prints at the top level."""

_CAUSES = {
    "BootstrapObserved": ("stage cancelled", "stage converged", "stage ssh_connect_failed"),
    "CreateLease failed": ("create_lease attempt_ending",),
    "LookupEndpoint failed": ("lookup_endpoint attempt_ending",),
    "StartBootstrap failed": ("start_bootstrap attempt_ending", "start_bootstrap definite"),
    "a wait ends": (
        "a deadline", "EndpointLookup", "BootstrapAbsent", "BootstrapCancelled", "LeaseDestroyed",
        "lookup_endpoint ambiguous", "lookup_endpoint definite", "start_bootstrap ambiguous",
        *(f"bootstrap_convergence_observed {d}" for d in ("attempt_ending", "ambiguous", "definite")),
    ),
}  # fmt: skip
"""Maps each label in the diagram to the causes that it stands for. An empty or unexpected answer
changes the stage only if a deadline has passed, so those are all labelled "a wait ends"."""
_LABELS = {cause: word for word, causes in _CAUSES.items() for cause in causes}


def decision_table():
    """Return the decider's `ROWS` as a Markdown table."""
    rows = [f"| {n} | {r.facts} | {r.action} | {r.why} |" for n, r in enumerate(ROWS, start=1)]
    return "\n".join(["| | facts | next step | why |", "|---|---|---|---|", *rows])


def lifecycle():
    """Return a text diagram of all transitions between stages, in the order of a node's life.

    Cleanup can end an attempt at any stage. To stay readable, the diagram shows it only for
    failed attempts.
    """
    order = ["[*]", *(stage.value for stage in NodeStage)]
    moves = walk().stage_moves
    lines = ["```text"]
    for before, after in sorted(moves, key=lambda move: [order.index(stage) for stage in move]):
        causes = moves[before, after]
        words = sorted({_LABELS.get(cause, cause) for cause in causes})
        if words == ["MarkDestroyed"] and before != "failed":
            continue
        if before not in lines:
            lines.append(before)
        lines.append(f"  ──▶ {after}: {', '.join(words)}")
    return "\n".join([*lines, "```"]).replace("[*]", "(no node)")


def json_fields():
    """Return a code block that lists the fields of every object that `--json` can print."""
    found = {}

    def structs_of(part):
        """Add the Structs in a field's type to `found`, and return their names."""
        match part:
            case msgspec.inspect.StructType(cls=cls, fields=fields):
                if cls.__name__ not in found:
                    found[cls.__name__] = ()
                    found[cls.__name__] = tuple((f.name, structs_of(f.type)) for f in fields)
                return cls.__name__
            case msgspec.inspect.VarTupleType(item_type=item):
                name = structs_of(item)
                return name and f"[{name}]"
            case msgspec.inspect.UnionType(types=members):
                return "".join(map(structs_of, members))
        return ""

    for kind in JSON:
        structs_of(msgspec.inspect.type_info(kind))
    lines = []
    for name, fields in found.items():
        line = ", ".join(f"{field}~{inner}" if inner else field for field, inner in fields)
        lines += textwrap.wrap(f"{name}: {line}", 100, subsequent_indent="  ")
    known = {", ".join(field for field, _ in fields) for fields in found.values()}
    for fields, paths in _plain_objects().items():
        if fields not in known:
            line = f"{' and '.join(paths)}: {fields}"
            lines += textwrap.wrap(line, 100, subsequent_indent="  ")
    return "\n".join(["```text", *lines, "```"]).replace("~", " ")


def _plain_objects():
    """Find the objects without a Struct in sample output, and map their keys to their paths."""
    with tempfile.TemporaryDirectory() as folder:
        run = Recording(Path(folder, "run.jsonl"))
        first, second = run.begin()
        run.fail(first, "sold out")
        run.settle([second])
        log = run.close()
        summary = json.loads(run_verb("trace", log, "--summary", "--json").out)
        state = json.loads(run_verb("replay", log, "--state", "--json").out)["state"]
        shape = Path(folder, "shape.json")
        shape.write_text('{"groups": {"worker": {"count": 1, "command": "true"}}}')
        plan = json.loads(run_verb("plan", shape, "--json").out)
    found = {}

    def collect(path, value):
        if isinstance(value, list):
            value = value[0] if value else None
        if isinstance(value, dict) and value:
            found.setdefault(", ".join(value), []).append(path)
            for key, inner in value.items():
                collect(f"{path}.{key}", inner)

    for name in ("nodes", "groups", "phases", "group_phases", "reasons", "operations", "slowest"):
        collect(f"TraceSummary.{name}", summary[name])
    collect("ReplayReport.state", state)
    collect("PlanReport.waves", plan["waves"])
    return found


DRAWN = {
    "design.md": {"decision table": decision_table, "lifecycle": lifecycle},
    "reference/json.md": {"json fields": json_fields, "codes": code_table},
    **TABLES,
}


def filled(text, page):
    """Regenerate the parts between a page's markers. Raise ValueError if a marker is missing."""
    for marker, draw in DRAWN[page].items():
        begin, end = f"<!-- {marker} -->", f"<!-- /{marker} -->"
        if text.count(begin) != 1 or text.count(end) != 1:
            raise ValueError(f"docs/{page} must hold `{begin}` and `{end}` once each")
        head, rest = text.split(begin)
        text = f"{head}{begin}\n{draw()}\n{end}{rest.split(end)[1]}"
    return text


def main(arguments):
    """Print the parts, or write them into docs/."""
    for page, parts in DRAWN.items():
        if arguments == ["--write"]:
            text = (DOCS / page).read_text(encoding="utf-8")
            (DOCS / page).write_text(filled(text, page), encoding="utf-8")
        else:
            print(*(draw() for draw in parts.values()), sep="\n\n", end="\n\n")


if __name__ == "__main__":
    main(sys.argv[1:])
