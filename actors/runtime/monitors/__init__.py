"""Monitors that watch a running cluster's leases, hosts, capacity, usage, spend and images.

A monitor gathers facts from providers or files, and reports them to the driver or in the status.
Read `checkpoints.py` first, as a short example.
"""
