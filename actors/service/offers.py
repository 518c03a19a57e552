"""Keeps the import path that `actors.checks.offers` had in version 0.3.0."""

from cluster_reconciler.actors.checks.offers import OffersReport, offers_for

__all__ = ["OffersReport", "offers_for"]
