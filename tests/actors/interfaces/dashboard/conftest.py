"""A user with real runs, and their dashboard."""

import pytest

from tests.kits.control.fixtures import user  # noqa: F401
from tests.kits.web.web_kit import dashboard


@pytest.fixture
def site(user):  # noqa: F811
    """The dashboard of `user`, who starts real runs with `user("up -d")`."""
    with dashboard() as made:
        yield made
