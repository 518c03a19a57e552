"""Gets machines from a batch scheduler, watches its queue, and reports the jobs that it ends."""
