"""Runs calls of Python functions as jobs: packs them, follows them, and reads their outcomes.

Read `executor.py` first, which defines `ClusterExecutor`.
"""
