"""Scenarios with jobs whose reconciler is away for hours, on machines that end by themselves."""
