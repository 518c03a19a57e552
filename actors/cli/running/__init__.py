"""The verbs for a run that another process keeps."""
