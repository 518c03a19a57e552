"""Decides what a caller's shapes, orders and verdicts change.  Each rule returns a `Revision`."""
