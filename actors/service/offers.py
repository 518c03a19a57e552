"""Keeps the import path that `actors.prices.offers` had in version 0.3.0."""

from cluster_reconciler.actors.prices.offers import OffersReport, offers_for

__all__ = ["OffersReport", "offers_for"]
