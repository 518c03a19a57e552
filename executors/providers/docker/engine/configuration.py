"""Reads the user's Docker configuration with docker-py: the engine, certificates and logins."""

import json
import os
import signal
import subprocess
from contextlib import suppress
from importlib import import_module

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.docker.engine.connection import EngineAddress, Tls
from cluster_reconciler.executors.providers.docker.settings import expected_if_invalid

SYSTEM_SOCKETS = ("/var/run/docker.sock", "/run/podman/podman.sock")
HELPER_S = 20.0
"""The timeout for a credential helper, which may wait for a passphrase that nobody types."""


def locate_engine(host: str) -> EngineAddress:
    """Find the address of Docker or Podman from `host` or the user's Docker configuration, without
    connecting.

    Raises ProviderError.
    """
    docker = import_module("docker")
    try:
        config = docker.utils.kwargs_from_env()
        if not host and "base_url" not in config:
            name = os.environ.get("DOCKER_CONTEXT")
            name = name or docker.context.config.get_current_context_name()
            if name != "default" and not (config := docker.ContextAPI.kwargs_from_context(name)):
                raise LookupError(f"there is no Docker context {name!r}")
    except Exception as error:
        raise ProviderError(
            f"Docker's configuration cannot be used: {error}",
            advice="see `docker context ls`, or set host",
        ) from error
    url = (host or config.get("base_url") or _default_socket_url()).removeprefix("http+")
    if wanted := expected_if_invalid("host", url):
        raise ProviderError(f"DOCKER_HOST or the Docker context: expected {wanted}, found {url!r}")
    if tls := config.get("tls"):
        return EngineAddress(url, Tls(bool(tls.verify), tls.ca_cert, tls.cert))
    return EngineAddress(url, Tls() if url.startswith("https:") else None)


def _default_socket_url() -> str:
    """Return the URL of the first usable Docker or Podman socket at the standard paths."""
    runtime = os.environ.get("XDG_RUNTIME_DIR") or f"/run/user/{os.getuid()}"
    docker, podman = SYSTEM_SOCKETS
    paths = (docker, f"{runtime}/docker.sock", f"{runtime}/podman/podman.sock", podman)
    return "unix://" + next((path for path in paths if os.access(path, os.W_OK)), docker)


def proxy_variables(url: str) -> dict[str, str]:
    """Return the proxy variables that `docker run` would set for this engine, from config.json."""
    proxies = import_module("docker.utils.config").load_general_config().get("proxies")
    chosen = proxies.get(url, proxies.get("default")) if isinstance(proxies, dict) else None
    variables: dict[str, str] = {}
    if not isinstance(chosen, dict):
        return variables
    for scheme in ("http", "https", "ftp", "no", "all"):
        value = chosen.get(f"{scheme}Proxy")
        if isinstance(value, str) and value:
            variables |= dict.fromkeys((f"{scheme}_proxy", f"{scheme.upper()}_PROXY"), value)
    return variables


def login_headers(image: str) -> tuple[dict[str, str], str]:
    """Build the HTTP headers that log in to the image's registry.  Return `(headers, "")`.

    If the user's credentials cannot be read, return `({}, reason)` instead of raising, because a
    public image can be pulled without them.
    """
    auth = import_module("docker.auth")
    try:
        config, registry = auth.load_config(), auth.resolve_repository_name(image)[0]
        helper = config.get_credential_store(registry)
        server = auth.INDEX_URL if registry == auth.INDEX_NAME else registry
        login = _ask_credential_helper(f"docker-credential-{helper}", server) if helper else None
        login = login or auth.AuthConfig({"auths": config.auths}).resolve_authconfig(registry)
    except Exception as error:  # noqa: BLE001 - docker-py raises many kinds
        return {}, f"the registry login cannot be read: {error}"
    return {"X-Registry-Auth": auth.encode_header(login).decode()} if login else {}, ""


def _ask_credential_helper(program: str, server: str) -> dict[str, str] | None:
    """Get the login for `server` from a credential helper, or None if the helper has none.

    docker-py is not used for this, because it would wait without a timeout.
    """
    pipe = subprocess.PIPE
    with subprocess.Popen(
        [program, "get"], stdin=pipe, stdout=pipe, stderr=pipe, start_new_session=True
    ) as helper:
        try:
            output, complaint = helper.communicate(server.encode(), HELPER_S)
        except subprocess.TimeoutExpired:
            with suppress(OSError):
                os.killpg(helper.pid, signal.SIGKILL)
            raise TimeoutError(
                f"{program} did not answer within {HELPER_S:g} s; unlock its key store, or "
                "remove it from Docker's config.json"
            ) from None
    if helper.returncode:
        if b"credentials not found" in output:
            return None
        raise OSError(f"{program} failed: {' '.join(os.fsdecode(output + complaint).split())}")
    login = json.loads(output)
    user, secret = login["Username"], login["Secret"]
    if user == "<token>":
        return {"ServerAddress": server, "IdentityToken": secret}
    return {"ServerAddress": server, "Username": user, "Password": secret} if secret else None
