"""Runs nodes on a machine through its agent: links, commands, files, exec and usage.

The agent is our helper program on the machine, and a link is the connection to it.  Read
`runner.py` first, and then `node.py` and `link.py`.
"""
