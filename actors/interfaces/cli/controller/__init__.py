"""Forwards subcommands to a controller, over the connection of `actors/interfaces/controller`.

On the laptop, route.py decides whether a subcommand is forwarded, commands.py forwards it, and
relay.py prints.  On the host, hosted.py runs the subcommand.

Read `route.py` first.
"""
