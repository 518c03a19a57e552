"""Runs nodes as containers of a Docker or Podman engine.  Read `provider.py` first.

The provider is imported when it is first used, because checking a shape file does not need it.
"""

lazy from cluster_reconciler.executors.providers.docker.provider import DockerProvider

__all__ = ["DockerProvider"]
