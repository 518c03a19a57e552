"""Decides what a caller's shapes, orders and verdicts change."""
