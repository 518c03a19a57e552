"""The table of what each field of a `Life` survives."""

import pytest
from msgspec.structs import asdict

from cluster_reconciler.decider.life import Life
from cluster_reconciler.decider.survival import SURVIVES, LifeEvent, life_after


def test_each_field_of_a_life_has_a_row():
    without_row = [name for name in Life.__struct_fields__ if name not in SURVIVES]

    assert not without_row, (
        f"add a row for {without_row} to SURVIVES in decider/survival.py, with each LifeEvent that "
        "the field survives; without TAKEOVER, the state file leaves the field out"
    )


def test_each_row_names_a_field_of_a_life():
    without_field = [name for name in SURVIVES if name not in Life.__struct_fields__]

    assert not without_field, (
        f"Life has no field for {without_field}: rename or delete the row in decider/survival.py"
    )


@pytest.mark.parametrize("event", LifeEvent)
def test_a_field_keeps_its_value_if_its_row_names_the_event_and_otherwise_gets_its_default(event):
    life = Life(*(f"old {name}" for name in Life.__struct_fields__))
    surviving = {name: f"old {name}" for name, events in SURVIVES.items() if event in events}

    assert asdict(life_after(event, life)) == asdict(Life()) | surviving
