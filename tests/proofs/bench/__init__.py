"""Measures the CPU time and memory that the reconciler needs.

The code here builds clusters from the production parts and answers their requests at once.  It
does not change the parts that it measures.  Only `local` uses a provider and real nodes.

Read `__main__.py` first, and then `run.py`.
"""
