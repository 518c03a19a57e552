"""Detects the GPUs of a machine, and records which node holds each one.

Read `ledger.py` first.
"""
