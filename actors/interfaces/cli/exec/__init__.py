"""The subcommands that reach into a node: `exec`, `cp` and `port-forward`.

Read `commands.py` first.
"""
