"""A lazy pattern is compiled at its first use, and then acts as a real one."""

import re

import pytest

from cluster_reconciler.executors.support.patterns import lazy_pattern


def test_a_lazy_pattern_is_compiled_only_when_it_is_used():
    pattern = lazy_pattern("(")

    assert pattern.pattern == "("
    with pytest.raises(re.error):
        pattern.search("")


def test_a_lazy_pattern_keeps_its_flags_in_every_call():
    pattern = lazy_pattern(b"a+", re.IGNORECASE)

    assert [pattern.sub(b"-", b"bAab") for _ in range(2)] == [b"b-b", b"b-b"]
