"""Random specs and edits mean to this build what they meant to the last release."""

import json

import pytest

from tests.compat.runs import HERE, Place
from tests.kits.releases import released_build
from tests.kits.seeds import SEED

pytestmark = [pytest.mark.process, pytest.mark.real_start]


def test_digests_and_the_effects_of_edits_equal_those_of_the_last_release(tmp_path):
    place, words = Place(tmp_path), (str(HERE / "random_specs.py"), str(SEED), "5000")

    released = place.python(*words, build=released_build()).splitlines()
    present = place.python(*words).splitlines()

    assert len(released) == 5000
    for number, (then, now) in enumerate(zip(released, present, strict=True)):
        assert json.loads(now) == json.loads(then), f"edit {number}"
