"""What a run keeps on disk for other processes: its record, journal and archive.

The code that builds a status or a table of results from those files also belongs here.  Read
`folder.py` first, and then `stored.py`.
"""
