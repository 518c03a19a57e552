"""What jobs leave behind: their records, their logs, and the metrics that they report.

Read `records` first.
"""
