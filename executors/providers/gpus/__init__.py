"""Hands out GPUs to local, SSH and Docker nodes, and queues the nodes that must wait.

Read `queue.py` first: its `GpuQueue` is what the providers call.
"""
