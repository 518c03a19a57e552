"""Reads the metrics that jobs report, such as a loss, as series of steps and values.

Read `series.py` first, and then `files.py` for summary files or `printed.py` for log lines.
"""
