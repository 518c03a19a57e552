"""Manages one run: its folder, control socket and shape file.  It never uses the terminal.

Read `supervisor.py` first, which watches a run and ends it, and then `run_service.py`.
"""
