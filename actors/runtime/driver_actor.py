"""Keeps the import path that `actors.driver.actor` had in version 0.9.0."""

from cluster_reconciler.actors.driver.actor import DriverActor

__all__ = ["DriverActor"]
