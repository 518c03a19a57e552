"""The code that runs on a node's machine, such as the keeper, which supervises the command.

This code is sent to the machine on standard input, so it uses only the standard library of Python
3.8.  Begin with `protocol.py` and `keeper/keeper.py`.
"""
