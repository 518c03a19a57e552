"""Starts runs: gathers the facts about the last run, decides by a table, and acts.

A start has four steps: plan, listen, start, attach.  `own_process.py` takes them for `up`,
`from_file.py` for `Cluster.from_file`, and `embedded.py` for `Cluster.start`.  `plan_start` in
`reconciler.py` follows the rules in `table.py`, for which `last_run.py` gathers the facts, and
`loop.py` carries out the steps.
"""
