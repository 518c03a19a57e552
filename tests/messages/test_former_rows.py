"""A shape carries all rows that its run has had, and checks it without work in Python for each."""

from unittest.mock import patch

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.testing.words import shape
from cluster_reconciler.messages import ShapeError, matrix
from cluster_reconciler.messages import shape as shapes
from tests.kits.decider.lives_kit import grid


def after(former, *values):
    rows = tuple({"x": str(number)} for number in range(former))
    return replace(shape(grid(*values)), rows={"g": rows})


@pytest.mark.parametrize(("module", "name"), [(matrix, "row_identity"), (shapes, "_to_plain_data")])
def test_more_former_rows_cause_no_more_calls(module, name):
    def calls(former):
        with patch.object(module, name, wraps=getattr(module, name)) as function:
            assert [*after(former, "new", "3").expand()] == ["g-3", f"g-{former}"]
        return function.call_count

    assert calls(300) == calls(30)


def test_a_former_row_with_the_same_values_under_other_names_is_another_row():
    known = (*after(10).rows["g"], {"a": "1", "b": "2"}, {"a": "1"})
    swapped, reordered = {"a": "2", "b": "1"}, {"b": "2", "a": "1"}

    assert matrix.with_new_rows(known, (swapped, reordered)) == (*known, swapped)
    assert matrix.row_indexes(known, (swapped, reordered)) == [10]


def test_the_checked_copy_shares_no_row_and_has_only_plain_texts():
    class Text(str):
        __slots__ = ()

    plain, subclassed = after(3, "a"), after(3, Text("a"))

    assert plain.typed().rows["g"][0] is not plain.rows["g"][0]
    assert type(subclassed.typed().groups[0].matrix[0]["x"]) is str
    with pytest.raises(ShapeError, match="wrong type"):
        after(3, b"a").typed()
