"""Monitors that watch a running cluster's leases, hosts, usage, spend and images."""
