"""Sends notifications about a run to webhooks and commands.

Read `notifier.py` first, which connects alerts, deduplication and delivery.  See also
docs/reference/notifications.md.
"""
