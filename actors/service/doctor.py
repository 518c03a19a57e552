"""The documented import path of `diagnose`."""

from cluster_reconciler.actors.runs.doctor.doctor import diagnose

__all__ = ["diagnose"]
