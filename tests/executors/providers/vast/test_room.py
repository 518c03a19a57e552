"""What looking for room costs at the stand-in for Vast.ai.  With `-s`, the test prints it."""

import time
from contextlib import closing
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from cluster_reconciler import ProviderError
from cluster_reconciler.actors.runtime.monitors.capacity import SHARED_PAUSE
from cluster_reconciler.executors.providers.remote.machines import market
from cluster_reconciler.executors.providers.vast import VastProvider
from cluster_reconciler.executors.providers.vast import market as vast_market
from cluster_reconciler.messages import Room
from tests.kits.clouds.fake_vast import SEARCHES_A_MINUTE
from tests.kits.clouds.machines_kit import Told, attempt, spec
from tests.kits.clouds.vast_api_kit import fake, own_user

__all__ = ["fake", "own_user"]
pytestmark = pytest.mark.process

MINUTES = 60


@pytest.mark.parametrize(
    ("market_is", "options", "room", "searches_max", "rows_max"),
    [
        ("sold out", {}, Room.FULL, 20, 0),
        ("without the model", {"gpu": "H100"}, Room.FULL, 21, 60),
        ("above max_price", {"max_price": "0.1"}, Room.FULL, 20, 60),
        ("without spot offers that cheap", {"max_price": "0.1", "spot": "true"}, Room.FULL, 20, 60),
        ("above the budget", {}, Room.FULL, 2, 20),
        ("free", {}, Room.FREE, 30, 300),
    ],
)
def test_an_hour_of_looks_only_searches_and_stays_far_below_the_rate_limit(
    fake, monkeypatch, market_is, options, room, searches_max, rows_max
):
    clock, task, told = SimpleNamespace(ahead=0.0), spec(**options), Told()
    task = replace(task, shape=replace(task.shape, image="pytorch/pytorch"))
    for module in market, vast_market:
        monkeypatch.setattr(module, "monotonic", lambda: time.monotonic() + clock.ahead)
    told.affords = lambda _identity, _price: market_is != "above the budget"
    if market_is == "sold out":
        fake.offers = []
    answers, calls = set(), []

    with closing(VastProvider(**fake.settings())) as provider:
        provider.watch_spending(told)
        provider.send_notices_to(told)
        while clock.ahead < 60 * MINUTES:
            before = len(fake.requests)
            try:
                answers.add(provider.room_for(attempt(0), task))
            except ProviderError:
                answers.add(Room.FULL)
            calls.append(len(fake.requests) - before)
            clock.ahead += SHARED_PAUSE.total_seconds()

    print(f"\n{market_is}: {sum(calls)} calls, at most {max(calls)} a minute, {fake.rows} rows")
    assert answers == {room}
    assert {name for name, _ in fake.requests} == {"search"}
    assert (told.waiting, told.warnings) == ({}, {})
    assert 2 <= sum(calls) <= searches_max
    assert max(calls) < SEARCHES_A_MINUTE / 2
    assert fake.rows <= rows_max
