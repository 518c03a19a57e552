"""The documented import path of `offers_for`."""

from cluster_reconciler.actors.runs.prices.offers import offers_for

__all__ = ["offers_for"]
