"""Reads the ranges of a `matrix`, such as `{ uniform = [0, 1] }`, and checks them."""

import math
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal

from cluster_reconciler.actors.runs.shape_files.faults import describe_value
from cluster_reconciler.actors.runs.shape_files.schema.ranges import (
    ChoiceRange,
    IntegerRange,
    LogUniform,
    Range,
    Uniform,
    sample_rows,
)
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.support.text import closest_match, quoted
from cluster_reconciler.messages.matrix import Row

ReadList = Callable[[Document, Path, object], list[str]]
"""Converts a list of plain values to texts, and reports its faults."""

_EXAMPLES = {
    "uniform": "[0, 0.5]",
    "log_uniform": "[1e-5, 1e-2]",
    "int": "[2, 8]",
    "choice": '["adam", "sgd"]',
}
_KINDS = "uniform, log_uniform, int, choice or files"
_WANDB_KEYS = {"distribution", "min", "max", "values", "value", "mu", "sigma"}
_WANDB_DISTRIBUTIONS = {
    "uniform": "uniform",
    "int_uniform": "int",
    "log_uniform_values": "log_uniform",
}


def draw_samples(
    document: Document, path: Path, ranges: dict[str, Range | None], samples: int | None, seed: int
) -> list[Row]:
    """Draw `samples` random rows from the `ranges` of a matrix, and drop the duplicates.

    An invalid range is passed as None, and gives no rows.
    """
    group = path[:-1]
    valid = {name: values for name, values in ranges.items() if values is not None}
    if len(valid) < len(ranges):
        return []
    if group in document.matrix_files:
        remedy = "list the paths in place of files, and name their variable in row_files"
        document.report_conflict(path, "a matrix cannot have both files and ranges", remedy)
        return []
    if samples is None:
        if not document.has_fault_about_key("samples", group):
            remedy = "say how many rows to draw, as with samples = 20 beside matrix"
            document.report_conflict((*path, next(iter(ranges))), "a range needs samples", remedy)
        # Draw one row anyway, so that later checks know the variables' names.
        return sample_rows(valid, 1, seed)
    rows = sample_rows(valid, samples, seed)
    if len(rows) < samples:
        text = f"duplicate rows are dropped, so the {samples} samples give only {len(rows)}"
        document.add_advice((*group, "samples"), text)
    return rows


def parse_range(
    document: Document, path: Path, table: dict[str, object], read_list: ReadList
) -> Range | None:
    """Return the range that a variable's table describes, or report a fault and return None."""
    if (kind := _parse_range_kind(document, path, table)) is None:
        return None
    at = (*path, kind)
    written = table[kind]
    example = f"such as {{ {kind} = {_EXAMPLES[kind]} }}"
    if not isinstance(written, list):
        document.add_fault(at, "a list", describe_value(written), hint=example)
        return None
    if kind == "choice":
        values = read_list(document, at, written)
        return ChoiceRange(tuple(values)) if values else None
    if len(written) != 2:
        hint = f"{example}; to draw from a list of values, write choice"
        document.add_fault(at, "the two ends of the range", f"a list of {len(written)}", hint=hint)
        return None
    return _parse_bounds(document, at, kind, written)


def _parse_range_kind(document: Document, path: Path, table: dict[str, object]) -> str | None:
    """Return the kind of a matrix range, such as "uniform", or report an error and return None."""
    kinds = [key for key in table if key in _EXAMPLES]
    if kinds and len(table) == 1:
        return kinds[0]
    if kinds:
        other = next(key for key in table if key != kinds[0])
        hint = "remove it; for values in steps, list them in choice"
        document.add_fault((*path, other), f"no key beside {kinds[0]}", quoted(other), hint=hint)
    elif not _WANDB_KEYS.isdisjoint(table):
        document.add_fault(path, _KINDS, "the notation of W&B", hint=_wandb_conversion_hint(table))
    elif table:
        key = next(iter(table))
        near = closest_match(key, [*_EXAMPLES, "files"])
        advice = None if near else "a name in matrix cannot have a dot, nor a table as its value"
        document.add_fault((*path, key), _KINDS, quoted(key), nearest=near, hint=advice)
    else:
        document.add_fault(path, _KINDS, "an empty table")
    return None


def _parse_bounds(document: Document, path: Path, kind: str, written: list[object]) -> Range | None:
    """Convert `[low, high]` to a range for random search, or report an error and return None."""
    read = _parse_integer if kind == "int" else _parse_number
    low, high = map(read, written)
    found = f"[{', '.join(map(describe_value, written))}]"
    if low is None or high is None:
        expected = "two integers of at most 64 bits" if kind == "int" else "two finite numbers"
        document.add_fault(path, expected, found)
    elif kind == "log_uniform" and min(low, high) <= 0:
        hint = "write the values, not their logarithms, such as [1e-5, 1e-2]; for 0, use uniform"
        document.add_fault(path, "two numbers above 0", found, hint=hint)
    elif low > high:
        document.add_fault(path, "the lower end first", found, hint="swap them")
    elif kind == "int":
        return IntegerRange(int(low), int(high))
    elif kind == "uniform":
        return Uniform(low, high)
    else:
        return LogUniform(low, high)
    return None


def _parse_integer(written: object) -> Decimal | None:
    """Return the value as a `Decimal` if it is an integer of at most 64 bits, or else None."""
    if type(written) is int and written.bit_length() <= 64:
        return Decimal(written)
    return None


def _parse_number(written: object) -> Decimal | None:
    """Return a finite number, whatever its spelling.  YAML gives `1e-5` as a string."""
    if isinstance(written, str | int | float) and not isinstance(written, bool):
        with suppress(ValueError, OverflowError):
            if math.isfinite(number := float(written)):
                return Decimal(repr(number))
    return None


def _wandb_conversion_hint(table: dict[str, object]) -> str:
    """Return advice on how to write a parameter of a W&B sweep."""
    if "probabilities" in table:
        return "write { choice = [...] }, and repeat a value to give it more weight"
    if "values" in table:
        return "write { choice = [...] } to draw one of the values, or just the list to run each"
    if "value" in table:
        return "write just the value, without a table"
    ends = [table.get("min"), table.get("max")]
    default = "int_uniform" if all(type(end) is int for end in ends) else "uniform"
    distribution = table.get("distribution", default)
    # Do not copy the bounds of W&B's `log_uniform` into the hint.  W&B expects their logarithms,
    # whereas a shape file expects the bounds themselves.
    if distribution == "log_uniform":
        return "write { log_uniform = [MIN, MAX] }, with the values, not their logarithms"
    is_known = isinstance(distribution, str) and distribution in _WANDB_DISTRIBUTIONS
    if not is_known or not table.keys().isdisjoint(("q", "mu", "sigma")):
        return "no range has that distribution; list its values, as in { choice = [16, 32, 64] }"
    shown = "MIN, MAX"
    if None not in map(_parse_number, ends):
        shown = ", ".join(describe_value(end).strip('"') for end in ends)
    return f"write {{ {_WANDB_DISTRIBUTIONS[str(distribution)]} = [{shown}] }}"
