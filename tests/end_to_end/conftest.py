"""A user with a state directory of their own, and an account at the fake Vast.ai."""

from tests.kits.clouds.vast_kit import vast
from tests.kits.control.fixtures import user

__all__ = ["user", "vast"]
