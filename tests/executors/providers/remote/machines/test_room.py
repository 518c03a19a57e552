"""What a cloud shows of its room."""

import math

import pytest
from msgspec.structs import replace

from cluster_reconciler import ProviderError
from cluster_reconciler.messages import Room
from tests.kits.clouds.machines_kit import Cloud, Seller, Told, attempt, providing, spec


def test_a_look_takes_no_offer_and_the_order_uses_its_search():
    cloud, told = Seller(stock=1), Told()
    with providing(cloud, told) as provider:
        assert [provider.room_for(attempt(n), spec()) for n in (0, 1)] == [Room.FREE] * 2
        assert (cloud.orders, told.waiting, told.warnings) == ([], {}, {})

        assert provider.prepare_lease(attempt(0), spec(), math.inf) is None

        assert cloud.calls["offers"] == 1
        with pytest.raises(ProviderError, match="every offer that fits is taken"):
            provider.room_for(attempt(1), spec())


def test_offers_above_max_price_are_no_room():
    with providing(Seller()) as provider, pytest.raises(ProviderError, match="max_price"):
        provider.room_for(attempt(0), spec(max_price="0.05"))


def test_offers_above_the_hourly_budget_are_no_room():
    told = Told(limited=True)
    told.affords = lambda _identity, per_hour: per_hour < 0.05
    with providing(Seller(), told) as provider:
        assert provider.room_for(attempt(0), spec()) is Room.FULL


def test_a_price_list_and_a_cloud_without_offers_cannot_show_their_room():
    priced = Seller()
    priced.stock = [replace(offer, is_single=False) for offer in priced.stock]

    for cloud in priced, Cloud():
        with providing(cloud) as provider:
            assert provider.room_for(attempt(0), spec()) is Room.UNKNOWN
