"""A state directory for each test."""

from tests.kits.clocks import clock, paused_clock
from tests.kits.clouds.fixtures import own_state

__all__ = ["clock", "own_state", "paused_clock"]
