"""Runs nodes on machines that can be logged in to: SSH hosts, and any kind of `Machines`.

Read `provider.py` first: a provider combines the `Runner` of `agent/` with one `MachineSource`.
Nodes and their connections (links) live on one asyncio thread.  The other end of each connection is
`executors/node/agent`.
"""
