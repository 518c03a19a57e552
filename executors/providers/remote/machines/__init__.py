"""Gets machines from a cloud.  Most parts are shared with the source for batch schedulers."""
