"""A user with a state directory of their own."""

from tests.kits.control.fixtures import user

__all__ = ["user"]
