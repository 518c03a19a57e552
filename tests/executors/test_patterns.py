"""A deferred expression works like a compiled one, but is compiled only when it is used."""

import re

import pytest

from cluster_reconciler.executors.patterns import deferred


def test_a_deferred_expression_matches_with_its_flags():
    assert deferred("a+", re.IGNORECASE).sub("-", "bAab") == "b-b"


def test_a_deferred_expression_is_compiled_at_its_first_use():
    unbalanced = deferred("(")

    with pytest.raises(re.error):
        unbalanced.search("")
