"""Keeps the import path that `actors.checks.doctor` had in version 0.3.0."""

from cluster_reconciler.actors.checks.doctor import DoctorReport, diagnose

__all__ = ["DoctorReport", "diagnose"]
