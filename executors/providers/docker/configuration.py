"""Reads the user's Docker configuration with docker-py: the engine, certificates and logins."""

import os
from importlib import import_module

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.docker.connection import Location, Tls
from cluster_reconciler.executors.providers.docker.settings import expected

SYSTEM_SOCKETS = ("/var/run/docker.sock", "/run/podman/podman.sock")


def locate(host: str) -> Location:
    """Where the engine is.  Connects to nothing.  Raises ProviderError."""
    docker = import_module("docker")
    try:
        found = docker.utils.kwargs_from_env()
        if not host and "base_url" not in found:
            name = os.environ.get("DOCKER_CONTEXT")
            name = name or docker.context.config.get_current_context_name()
            if name != "default" and not (found := docker.ContextAPI.kwargs_from_context(name)):
                raise LookupError(f"there is no context {name!r}")
    except Exception as error:
        raise ProviderError(
            f"Docker's configuration cannot be used: {error}; see `docker context ls`, or set host"
        ) from error
    url = (host or found.get("base_url") or _usual_socket()).removeprefix("http+")
    if wanted := expected("host", url):
        raise ProviderError(f"DOCKER_HOST or the Docker context: expected {wanted}, found {url!r}")
    if tls := found.get("tls"):
        return Location(url, Tls(bool(tls.verify), tls.ca_cert, tls.cert))
    return Location(url, Tls() if url.startswith("https:") else None)


def _usual_socket() -> str:
    own = os.environ.get("XDG_RUNTIME_DIR") or f"/run/user/{os.getuid()}"
    docker, podman = SYSTEM_SOCKETS
    paths = (docker, f"{own}/docker.sock", f"{own}/podman/podman.sock", podman)
    return "unix://" + next((path for path in paths if os.access(path, os.W_OK)), docker)


def login_headers(image: str) -> dict[str, str]:
    """What `docker login` has stored for the image's registry.  Raises ProviderError."""
    auth = import_module("docker.auth")
    try:
        login = auth.load_config().resolve_authconfig(auth.resolve_repository_name(image)[0])
    except Exception as error:
        raise ProviderError(f"its login cannot be read: {error}") from error
    return {"X-Registry-Auth": auth.encode_header(login).decode()} if login else {}
