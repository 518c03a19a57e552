"""The keeper: the process that starts, watches and stops the command of one node.

Read `keeper.py` first.
"""
