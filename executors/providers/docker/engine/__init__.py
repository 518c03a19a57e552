"""The client for the HTTP API of a Docker or Podman engine.  Read `api.py` first."""
