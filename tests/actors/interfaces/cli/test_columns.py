"""Which columns a terminal gets, and how their cells are shortened."""

import pytest
from rich.cells import cell_len

from cluster_reconciler.actors.interfaces.cli.columns import (
    Column,
    ColumnRole,
    fit_table,
    round_cells,
)

NODE = Column("node", ["t-0", "t-1"], ColumnRole.KEY)
SWEEP = [
    NODE,
    Column("optimizer", ["adam", "adam"], ColumnRole.SETTING),
    Column("lr", ["0.1", "0.2"], ColumnRole.SETTING),
    Column("duration", ["1s", "2s"], ColumnRole.DETAIL),
    Column("acc", ["0.5", "0.6"], ColumnRole.NUMBER),
    Column("loss", ["0.3", "0.4"], ColumnRole.NUMBER),
]


@pytest.mark.parametrize(
    ("width", "headings"),
    [
        (41, "node optimizer lr duration acc loss"),
        (40, "node lr duration acc loss"),
        (29, "node lr acc loss"),
        (19, "node lr loss"),
        (14, "node loss"),
        (1, "node"),
    ],
)
def test_constant_settings_give_way_first_and_the_loss_last(width, headings):
    table = fit_table(SWEEP, width, "look")

    assert table.lines[0].split() == headings.split()
    assert len(table.below) == (width < 41)


def test_one_line_names_what_is_hidden_as_fully_as_it_can():
    assert fit_table(SWEEP, 40, "look").below == ["hidden: optimizer=adam; look"]
    assert fit_table(SWEEP, 27, "?").below == ["hidden: duration and 1 more; ?"]


def test_named_columns_stay_even_if_they_do_not_fit():
    named = [Column(f"n{n}", ["1", "2"], ColumnRole.NAMED) for n in range(3)]

    assert fit_table([*SWEEP, *named], 8, "look").lines[0].split() == ["node", "n0", "n1", "n2"]


@pytest.mark.parametrize(
    ("cells", "expected"),
    [
        ("0.00031622776601 0.1 - adam", "0.0003162 0.1 - adam"),
        ("0.1000001234 0.1000002234", "0.1000001 0.1000002"),
        ("1e-5 0.0000100000123", "1e-5 1.000001e-05"),
        ("0.30000000000000004 0.3", "0.30000000000000004 0.3"),
        ("12345678901234567890 12345678901234567891", "12345678901234567890 12345678901234567891"),
        ("3.10 3.1 12345678e12 1234567.891", "3.10 3.1 12345678e12 1234568"),
    ],
)
def test_rounding_keeps_integers_whole_and_different_settings_apart(cells, expected):
    assert round_cells(cells.split()) == expected.split()


@pytest.mark.parametrize(
    "form", ["/data/sets/of/a/long/name/{}.bin", "a" * 14 + "{}" + "z" * 40, "模型" * 9 + "{}"]
)
def test_long_and_wide_values_are_cut_but_stay_different_and_aligned(form):
    values = Column("data", [form.format(n) for n in (1, 2)], ColumnRole.SETTING)
    width = values.width + 10

    table = fit_table([NODE, values, SWEEP[-1]], width, "look")

    heading, first, second = table.lines
    assert "..." in first and first.split()[1] != second.split()[1]
    assert cell_len(first.removesuffix("0.3")) == heading.index("loss") <= width - 4
    assert table.below == []
