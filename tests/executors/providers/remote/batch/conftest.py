"""A user who has no scheduler but that of the test."""

from tests.kits.clocks import clock, paused_clock
from tests.kits.clouds.fixtures import own_state
from tests.kits.schedulers.fixtures import (
    kubernetes,
    no_settings_of_the_user,
    running_kubernetes,
    running_slurm,
    slurm,
)

__all__ = [
    "clock",
    "kubernetes",
    "no_settings_of_the_user",
    "own_state",
    "paused_clock",
    "running_kubernetes",
    "running_slurm",
    "slurm",
]
