"""Lists what a state directory holds, and removes the environments and caches that are unused."""
