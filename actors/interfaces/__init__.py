"""The command line, and the programs that it starts or serves.

Read `cli` first.
"""
