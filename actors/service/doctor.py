"""The documented import path of `diagnose`."""

from cluster_reconciler.actors.checks.doctor import diagnose

__all__ = ["diagnose"]
