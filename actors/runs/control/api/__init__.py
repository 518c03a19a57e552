"""The requests and reports that pass between a run and its clients.

Functions that interpret or format a report also belong here.  Read `protocol.py` first, and then
`reports.py`.
"""
