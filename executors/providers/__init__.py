"""The providers that come with the package, and the code that they share.

Read `executors/provider.py` first, for their interface, and then `memory.py` as an example.
"""
