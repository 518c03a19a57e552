"""The command line: parses arguments, handles the terminal and signals, and prints text or JSON.

It starts runs through `runs.start`, and reaches existing ones through `runs.control`.  It makes no
decisions about nodes.

Read `main.py` first.  `arguments.py` defines all subcommands and options.
"""
