"""Offers the table of all runs, and arranges a table of results as the user has asked."""

from collections.abc import Sequence

from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.result_table import DEVIATION, ResultTable, job_name
from cluster_reconciler.actors.runs.control.client.selection import current_directory
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.executors.support.text import join_first_few
lazy from cluster_reconciler.actors.runs.control.run_dir import experiments


def all_results(
    *names: str,
    sort: str | Sequence[str] | None = None,
    descending: bool = False,
    columns: str | Sequence[str] = (),
    mean_over: str | Sequence[str] = (),
    top: int | None = None,
) -> ResultTable:
    """Return one table of all recorded runs of the current project, as `results --all` does.

    `names` selects runs, groups, nodes or settings.  The other arguments are those of
    `Run.results`.  Raises RequestRefused.
    """
    if (here := current_directory()) is None:
        raise RequestRefused("the current directory was removed; change to the project's folder")
    table = experiments.all_runs_result_table(here, names, needed_columns(sort, columns))
    if not table.rows:
        cause = "no job is recorded here; change to the project's folder, or to its `outputs_to`"
        raise RequestRefused("\n".join([*table.warnings, cause]))
    return arrange_table(table, sort, columns, mean_over, descending=descending, top=top)


def _flatten_names(*options: str | Sequence[str] | None) -> list[str]:
    """Return the names in these options, each of which has one name, several or none."""
    lists = ([option] if isinstance(option, str) else option or () for option in options)
    return [name for names in lists for name in names]


def needed_columns(*options: str | Sequence[str] | None) -> list[str]:
    """Return the columns that options such as `sort` need.  `loss.std` also needs `loss`."""
    names = _flatten_names(*options)
    return [*names, *_deviation_base_columns(names)]


def _deviation_base_columns(names: Sequence[str]) -> list[str]:
    """Return the metrics whose standard deviation is requested, such as `loss` for `loss.std`."""
    return [name.removesuffix(DEVIATION) for name in names if name.endswith(DEVIATION)]


def arrange_table(
    table: ResultTable,
    sort: str | Sequence[str] | None,
    columns: str | Sequence[str],
    mean_over: str | Sequence[str],
    *,
    descending: bool,
    top: int | None = None,
    is_early: bool = False,
) -> ResultTable:
    """Average the table's rows over the settings `mean_over`, sort them, keep the `top` ones, and
    select `columns`.

    Raises RequestRefused for an unknown setting or column.  Pass `is_early` to allow unknown
    columns while jobs may still report new metrics.
    """
    _check_top(top)
    sort, columns, mean_over = map(_flatten_names, (sort, columns, mean_over))
    _check_settings(table, mean_over)
    if mean_over:
        table = table.mean_over(*mean_over, deviations=_deviation_base_columns([*sort, *columns]))
    if unknown := _unknown_columns(table, sort, columns):
        if not is_early:
            raise _unknown_column_error(table, unknown[0], has_means=bool(mean_over))
        table = _with_missing_metric_warning(table, unknown[0])
    table = table.sorted_by(*sort, descending=descending)
    if top is not None:
        table = _first_rows(table, top, has_means=bool(mean_over))
    return table.narrowed(*columns) if columns else table


def _check_top(top: int | None) -> None:
    """Raise RequestRefused unless `top` is None or a number of rows."""
    if top is not None and (type(top) is not int or top < 1):
        raise RequestRefused(f"top: expected a whole number above 0, found {top!r}")


def _check_settings(table: ResultTable, names: Sequence[str]) -> None:
    """Raise RequestRefused unless the table can be averaged over these names."""
    settings = ("run", *table.settings) if table.columns[0] == "run" else table.settings
    if unknown := [name for name in names if name not in settings]:
        known = join_first_few(settings, 30) or "none, since no group has a matrix"
        raise RequestRefused(f"there is no setting {unknown[0]}; the settings are: {known}")


def _unknown_columns(table: ResultTable, sort: Sequence[str], globs: Sequence[str]) -> list[str]:
    """Return the names in `sort` and the `globs` for which the table has no column."""
    unknown = [name for name in sort if name not in table.columns]
    return [*unknown, *(glob for glob in globs if not table.matching(glob))]


def _unknown_column_error(table: ResultTable, name: str, *, has_means: bool) -> RequestRefused:
    known = join_first_few(table.columns, 30)
    if name.endswith(DEVIATION) and not has_means:
        known += "; a standard deviation needs --mean-over"
    return RequestRefused(f"there is no column {name}; the columns are: {known}")


def _with_missing_metric_warning(table: ResultTable, name: str) -> ResultTable:
    """Warn that no job has reported this metric yet, unless none has reported any."""
    if not table.numbers:
        return table
    text = f"there is no column {name} yet; the metrics are: {join_first_few(table.numbers, 30)}"
    return replace(table, warnings=(*table.warnings, text))


def _first_rows(table: ResultTable, count: int, *, has_means: bool) -> ResultTable:
    """Keep the first rows, and drop what the table says about the jobs of the other rows."""
    partial = tuple(index for index in table.pruned_means if index < count)
    table = replace(table, rows=table.rows[:count], pruned_means=partial)
    if has_means:
        # Keep the list of stale jobs whole, because a row of means does not name its jobs.
        return table
    shown = {*map(job_name, table.rows)}
    return replace(
        table,
        stale=tuple(name for name in table.stale if name in shown),
        moved={name: folder for name, folder in table.moved.items() if name in shown},
        pruned={name: cause for name, cause in table.pruned.items() if name in shown},
    )
