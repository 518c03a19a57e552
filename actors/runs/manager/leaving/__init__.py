"""Answers "what happens if I leave now?" with the rule in `decider/leaving.py`.

These modules gather facts, choose the advice and word it.  Read `advice.py` first.
"""
