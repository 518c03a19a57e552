"""Calls the stand-in for Vast.ai in this process, where it starts no machine."""

import pytest

from cluster_reconciler import DesiredNodeShape, ProviderError
from cluster_reconciler.executors.machines import Order
from cluster_reconciler.executors.providers.vast.api import VastApi
from cluster_reconciler.executors.providers.vast.machines import VastMachines
from tests.kits.clouds.fake_vast import KEY, FakeVast
from tests.kits.clouds.vast_kit import environment
from tests.kits.waiting import until

TAGS = {"cluster-reconciler-node": "w-0", "team": "a b=c"}
ANY = DesiredNodeShape("pytorch/pytorch")


@pytest.fixture(autouse=True)
def own_user(tmp_path, monkeypatch):
    for name, value in environment(tmp_path).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))  # Reading the real certificates takes long.


@pytest.fixture
def fake():
    with FakeVast(speed=1e9) as made:
        yield made
    assert not made.faults


def machines_of(fake, key=KEY):
    times = {"rate_factor": fake.speed, "load_timeout": 600, "settle_time": 60}
    return VastMachines(VastApi(fake.url, key), ("key-file", "ssh-ed25519 AAAA"), **times)


@pytest.fixture
def vast(fake):
    return machines_of(fake)


def rent(vast, wanted=ANY):
    return vast.rent(Order("name", TAGS, wanted, vast.offers(wanted)[0], "echo timer"))


def running(fake, vast, wanted=ANY):
    rental = fake.rentals[int(rent(vast, wanted))]
    until(lambda: rental.status == "running", "it runs")
    return rental


def error_of(call, *arguments):
    with pytest.raises(ProviderError) as raised:
        call(*arguments)
    return raised.value


def file(group, name="w"):
    return f'[providers.vast]\nimage = "a"\n[groups.{name}]\nprovider = "vast"\n{group}\n'
