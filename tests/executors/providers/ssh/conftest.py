"""A lab of SSH hosts."""

from tests.kits.clocks import clock
from tests.kits.ssh.fixtures import lab, own_user, pings, start, time_for_a_loaded_machine

__all__ = ["clock", "lab", "own_user", "pings", "start", "time_for_a_loaded_machine"]
