"""Fixtures for the tests of a controller."""

import pytest

from tests.kits.ssh.controller import controller_in, laptop_in


@pytest.fixture(scope="package")
def shared_lab(tmp_path_factory):
    with controller_in(tmp_path_factory.mktemp("home")) as lab:
        yield lab


@pytest.fixture
def laptop(tmp_path, shared_lab):
    with laptop_in(tmp_path, shared_lab) as made:
        yield made
