"""The keeper: the program that starts, watches and stops a node's command on its machine.

It is sent to the machine on standard input, so it uses only the standard library of Python 3.8.
Begin with `protocol.py` and `keeper.py`.
"""
