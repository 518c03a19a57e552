"""`plan` and `up` say where each group runs."""

import pytest

from tests.kits.control.fixtures import user

__all__ = ["user"]

LAB = "[providers.lab]\nkind = 'process'\n"
JOB = "[groups.{}]\ncommand = 'true'\nrestart = 'never'\n"
UNUSED = "providers.lab: notice: no group uses lab"


@pytest.mark.process
@pytest.mark.parametrize("verb", ["plan", "up", "up -d"])
def test_a_provider_that_no_group_names_is_pointed_out(verb, user):
    (user.folder / "cluster.toml").write_text(LAB + JOB.format("a"))

    said = user(verb)

    assert "\na runs on this computer\n" in said
    assert said.count(UNUSED) == 1 and 'write provider = "lab"' in said


@pytest.mark.parametrize(
    ("option", "keys", "places"),
    [
        ("--provider lab", "", "a, b run on lab"),
        ("", "provider = 'lab'", "a runs on this computer; b runs on lab"),
    ],
)
def test_a_provider_that_is_used_gets_no_notice(option, keys, places, user):
    (user.folder / "cluster.toml").write_text(LAB + JOB.format("a") + JOB.format("b") + keys)

    said = user(f"plan {option}")

    assert places in said and "notice" not in said
