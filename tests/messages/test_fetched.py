"""The stored flags of a fetch keep their meaning."""

import msgspec
import pytest

from cluster_reconciler.messages.lives import Fetched, Integrity


@pytest.mark.parametrize(
    ("stored", "integrity", "shows_progress"),
    [
        ({}, Integrity.UNKNOWN, False),
        ({"is_cut": False}, Integrity.WHOLE, True),
        ({"is_cut": True}, Integrity.TORN, False),
        ({"is_cut": True, "may_be_whole": False}, Integrity.TORN, False),
        ({"is_cut": True, "may_be_whole": True}, Integrity.DOUBTED, False),
        ({"is_cut": True, "may_be_whole": True, "has_new_save": True}, Integrity.DOUBTED, True),
        ({"may_be_whole": True}, Integrity.UNWATCHED, False),
        ({"is_cut": False, "may_be_whole": True}, Integrity.DISPUTED_BEFORE_0_7, True),
        ({"is_cut": False, "may_be_whole": True, "has_new_save": True}, Integrity.DISPUTED, True),
    ],
)
def test_stored_flags_are_read_as_a_named_state(stored, integrity, shows_progress):
    fetched = msgspec.convert(stored, Fetched)

    assert (fetched.integrity, fetched.shows_progress) == (integrity, shows_progress)
