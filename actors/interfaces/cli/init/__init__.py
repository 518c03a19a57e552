"""The subcommand `init`, which writes a first shape file for the project that it finds.

Read `command.py` first.
"""
