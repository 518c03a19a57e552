"""Manages one run: its folder, control socket and shape file.  It never uses the terminal.

Read `supervisor.py` first, which takes a run from start to end, and then `run_service.py`.
"""
