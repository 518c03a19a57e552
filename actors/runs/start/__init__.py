"""Starts runs: gathers the facts about the last run, decides by a table, and acts.

Read `table.py` first, which holds the rules.  `last_run.py` gathers the facts, and `loop.py`
carries out the steps.
"""
