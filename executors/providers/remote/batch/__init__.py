"""Gets machines from a batch scheduler, watches its queue, and reports the jobs that it ends.

Read `scheduler.py` first, and then `queue_poller.py`.  Code shared with clouds is in `../machines`.
"""
