"""Keeps the rules by which 0.7.0 ran a job that lists providers, so that its traces replay.

That release judged whole providers, refunded tries, and left a scheduler's queue without having
seen free capacity.  Only a replay imports these modules.  Their behaviour must never change.

Read `policy.py` first, which combines the other two modules.
"""
