"""Status and events: turns the driver's state into reports for people and programs.

Read `status.py` first, and then `events.py`.
"""
