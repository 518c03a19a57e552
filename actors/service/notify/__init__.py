"""Sends notifications about a run to webhooks and commands.

See docs/reference/notifications.md.
"""
