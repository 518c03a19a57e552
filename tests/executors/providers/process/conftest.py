"""Real nodes on this machine."""

from tests.kits.clocks import keeper_clock
from tests.kits.process.fixtures import containment, ground, port

__all__ = ["containment", "ground", "keeper_clock", "port"]
