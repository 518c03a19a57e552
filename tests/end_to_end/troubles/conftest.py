"""Real schedulers, and a user who has no others."""

from tests.kits.schedulers.fixtures import (
    kubernetes,
    no_settings_of_the_user,
    running_kubernetes,
    running_slurm,
    slurm,
)

__all__ = ["kubernetes", "no_settings_of_the_user", "running_kubernetes", "running_slurm", "slurm"]
