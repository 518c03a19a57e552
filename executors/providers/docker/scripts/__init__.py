"""The shell code that runs in containers.

Read `node.py` first: it describes the container's processes and the files that they share.
"""
