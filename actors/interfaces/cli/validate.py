"""The subcommand `validate`: prints all faults of shape files.  Starts nothing."""

from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.exit_codes import DONE, INVALID
from cluster_reconciler.actors.interfaces.cli.output import Output, as_json
from cluster_reconciler.actors.runs.shape_files.faults import Caution, Fault, Notice, format_faults
from cluster_reconciler.actors.runs.shape_files.shape_file import Loading, load
from cluster_reconciler.actors.system.text import counted, printable
lazy from cluster_reconciler.actors.runs.shape_files import comparison


class ShapeValidationResult(Struct, frozen=True, kw_only=True):
    """The result of validating one shape file."""

    file: str
    valid: bool
    name: str = ""
    run_id: int | None = None
    generation: int | None = None
    groups: int = 0
    nodes: int = 0
    faults: tuple[Fault, ...]
    warnings: tuple[Caution, ...]


class ValidateReport(Struct, frozen=True):
    """The report that `validate --json` prints.  Its fields are a stable interface for scripts."""

    valid: bool
    exit_code: int
    files: tuple[ShapeValidationResult, ...]
    against: ShapeValidationResult | None = None


def validate(options: Options, output: Output) -> int:
    """Run the `validate` subcommand, which checks shape files, and return its exit code.

    The code is 2 if any file has an error.  With `--strict`, warnings count as errors.
    """
    read = partial(load, provider=options.provider, samples_grids=True)
    old = read(options.against) if options.against else None
    against = _validate_file(old) if old else None
    loadings = {file: read(file).with_hazards_as_faults() for file in options.files}
    files = tuple(
        _validate_file(loadings[file], old, strict=options.strict) for file in options.files
    )
    valid = all(report.valid for report in (*files, against) if report)
    code = DONE if valid else INVALID
    if options.json:
        output.data(as_json(ValidateReport(valid, code, files, against)))
        return code
    for report in files if against is None or against.valid else (against, *files):
        lines = format_faults((*report.faults, *report.warnings), sources=output.stdout_is_terminal)
        if not report.faults:
            run = printable(report.name or str(report.run_id))
            verdict = f"valid: run {run}, {counted(report.nodes, 'node')}"
            verdict += _provider_order_text(loadings[report.file])
            if not report.valid:
                verdict = "not valid with --strict, because of its warnings"
            lines.append(f"{printable(report.file)}: {verdict}")
        output.report("\n".join(lines))
    return code


def _provider_order_text(loading: Loading) -> str:
    """Return a clause for each job that lists providers, such as "; train on lab, then spot"."""
    text = ""
    for group in loading.loaded.shape.groups if loading.loaded else ():
        if group.providers:
            text += f"; {group.group_id} on {', then '.join(group.provider_names)}"
    return printable(text)


def _validate_file(
    new: Loading, old: Loading | None = None, *, strict: bool = False
) -> ShapeValidationResult:
    """Return the validation report for the shape file `new`.

    If `old` is given, also check that a run can switch from that file to `new`.  With `strict`,
    warnings count as errors.
    """
    loaded, faults = new.loaded, new.faults
    if loaded and old and old.loaded:
        faults = comparison.shape_change_errors(old.loaded, loaded)
    has_warnings = not all(isinstance(caution, Notice) for caution in new.cautions)
    valid = not faults and not (strict and has_warnings)
    report = ShapeValidationResult(file=new.file, valid=valid, faults=faults, warnings=new.cautions)
    if loaded is None:
        return report
    shape = loaded.shape
    fields = {"run_id": loaded.run_id, "generation": shape.generation, "groups": len(shape.groups)}
    return replace(report, name=loaded.name, nodes=new.nodes, **fields)
