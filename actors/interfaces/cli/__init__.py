"""The command line: parses arguments, handles the terminal and signals, and prints text or JSON.

It starts runs through `start` and `service`, and reaches existing ones through `control`.  It makes
no decisions about nodes.

Read `main.py` first.  `arguments.py` defines all subcommands and options.
"""
