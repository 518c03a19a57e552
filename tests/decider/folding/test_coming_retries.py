"""A failure that no reconciler has seen yet is said to be retried only if it then is."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.decider.folding.lives import is_retry_certain
from cluster_reconciler.messages import EndCause, LifeEnd
from tests.kits.decider.lives_kit import World, gang, job

pytestmark = pytest.mark.usefixtures("quiet_log")


def is_promised(world, code, **changes):
    node = world.stored().nodes_with_lives(world.now)["g-0"]
    end = LifeEnd(node.life.number, EndCause.EXIT, exit_code=code)
    return is_retry_certain(replace(node, **changes), end, world.now)


@pytest.mark.parametrize(
    ("keys", "codes", "expected"),
    [
        ({"retries": 2}, [1, 1, 1], [True, True, False]),
        ({"retries": 2}, [1, 0], [True, False]),
        ({"retries": 2, "final_exit_codes": (2,)}, [1, 2], [True, False]),
        ({"retries": 0}, [1], [False]),
        ({"restart": "never"}, [1], [False]),
    ],
)
def test_exactly_the_promised_retries_follow(keys, codes, expected):
    # given
    world = World(job(**keys))
    promised, followed = [], []

    # when
    for code in codes:
        promised.append(is_promised(world, code))
        world.exit("g-0", code=code)
        world.run(60)
        followed.append("g-0" in world.running)

    # then
    assert promised == followed == expected


def test_no_retry_is_promised_to_a_member_of_a_gang_or_to_a_job_that_has_not_started():
    assert not is_promised(World(gang(retries=2)), 1)
    assert not is_promised(World(job(retries=2)), 1, life=None)
