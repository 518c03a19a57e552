"""A lab of SSH hosts."""

from tests.kits.ssh.fixtures import impatient, lab, own_user, start, time_for_a_loaded_machine

__all__ = ["impatient", "lab", "own_user", "start", "time_for_a_loaded_machine"]
