"""Decides which earlier results a start or an edit keeps, and puts them into the run.

Read `stored_jobs.py` first for the steps of a start, and then `keeping.py` for the decision.
"""
