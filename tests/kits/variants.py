"""Marks single variants in a `parametrize`."""

import pytest


def proofs(*variants):
    """Return the variants marked as proofs.  A tuple has the values of several arguments."""
    rows = (variant if isinstance(variant, tuple) else (variant,) for variant in variants)
    return [pytest.param(*row, marks=pytest.mark.proof) for row in rows]
