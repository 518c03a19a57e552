"""A day of waiting at the stand-in for Vast.ai takes less than a tenth of its quota of searches.

    pytest -n 0 -s tests/proofs/test_search_quota.py

The provider is the real one.  Its clock is moved on, and it is asked as often as the decider asks.
"""

import time
from contextlib import closing
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from cluster_reconciler import ProviderError
from cluster_reconciler.decider.folding.results import QUOTE_TIME
from cluster_reconciler.executors.providers.remote.machines import market
from cluster_reconciler.executors.providers.vast import VastProvider
from cluster_reconciler.executors.providers.vast import market as vast_market
from cluster_reconciler.executors.providers.vast.api import NEEDS_USER_RETRY_S
from tests.kits.clouds.fake_vast import FakeVast, offer
from tests.kits.clouds.machines_kit import attempt, spec
from tests.kits.clouds.vast_kit import environment

pytestmark = pytest.mark.process

DAY_S = 86400


@pytest.mark.parametrize(
    ("waits_for", "options", "every"),
    [
        ("per_hour", {}, QUOTE_TIME.total_seconds()),
        ("a lower price", {"max_price": "0.1"}, NEEDS_USER_RETRY_S),
        ("an absent model", {"gpu": "H100"}, NEEDS_USER_RETRY_S),
    ],
)
def test_a_day_of_waiting_for_a_vast_offer_uses_less_than_a_tenth_of_the_search_quota(
    tmp_path, monkeypatch, waits_for, options, every
):
    clock, node, answers = SimpleNamespace(ahead=0.0), spec(**options), set()
    node = replace(node, shape=replace(node.shape, image="pytorch/pytorch"))
    for name, value in environment(tmp_path).items():
        monkeypatch.setenv(name, value)
    for module in market, vast_market:
        monkeypatch.setattr(module, "monotonic", lambda: time.monotonic() + clock.ahead)
    offers = [offer(number) for number in range(400)]

    with FakeVast(speed=1e9, offers=offers) as fake, closing(VastProvider(**fake.settings())) as at:
        while clock.ahead < DAY_S:
            try:  # A node that the budget holds back asks with a `price_max` of 0.
                answers.add(round(at.prepare_lease(attempt(0), node, 0).price, 3))
            except ProviderError as error:
                answers.add(error.cause_and_advice().cause[:24])
            clock.ahead += every

    searches = len(fake.calls("search"))
    print(f"\na day of waiting for {waits_for}: {fake.rows} rows in {searches} searches")
    assert answers - {0} == ({"no offer at Vast.ai fits"} if options else {0.305})
    assert fake.rows + searches < fake.quota / 10
    assert searches >= 24, "the market is still watched"
