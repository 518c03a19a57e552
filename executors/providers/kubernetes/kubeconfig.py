"""Finds the user's cluster and namespace as kubectl does.  It does not use the network.

Functions raise ProviderError.  No message quotes a kubeconfig, because it holds credentials.
"""

import json
import os
import re
from functools import lru_cache
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.executors.support.file_limits import OverLimit, check_yaml, read_limited
from cluster_reconciler.executors.support.synced import write_atomically
from cluster_reconciler.executors.support.text import join_first_few

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
"""The directory in which a pod has the credentials of its service account."""
_PREFERENCES = {"defaults", "overrides", "aliases"}


class KubernetesTarget(NamedTuple):
    """The cluster and namespace in which a provider creates its pods."""

    kubeconfig: str
    """The kubeconfig paths, as in KUBECONFIG.  Empty for the cluster in which this process runs."""
    context: str
    namespace: str
    server: str = ""
    """The URL of the Kubernetes API server.  A kubeconfig context that points elsewhere is refused,
    because all pods would seem to be gone there.
    """

    def kubectl_prefix(self) -> tuple[str, ...]:
        """Return the start of a kubectl command line that is pinned to this cluster and
        namespace."""
        if self.kubeconfig:
            resolve_target(*self)
        file = self.kubeconfig or _write_in_cluster_kubeconfig()
        variables, options = _kuberc_overrides()
        options += [f"--context={self.context or 'in-cluster'}", f"--namespace={self.namespace}"]
        # `--kubeconfig` accepts only one file, but the environment variable KUBECONFIG accepts
        # several.
        if len(_split_paths(file)) > 1:
            variables.append(f"KUBECONFIG={file}")
        else:
            options.insert(0, f"--kubeconfig={file}")
        return *(["env", *variables] if variables else ()), "kubectl", *options


def resolve_target(
    kubeconfig: str | None = None,
    context: str | None = None,
    namespace: str | None = None,
    server: str | None = None,
) -> KubernetesTarget:
    """Resolve the cluster and namespace, filling in missing arguments as kubectl would."""
    named = kubeconfig or os.environ.get("KUBECONFIG") or os.path.expanduser("~/.kube/config")
    files = [os.path.abspath(path) for path in _split_paths(named) if os.path.exists(path)]
    if not files:
        if kubeconfig:
            raise _user_error(f"the kubeconfig {kubeconfig} does not exist", "restore that file")
        if context or not (
            "KUBERNETES_SERVICE_HOST" in os.environ and _read_service_account_file("token")
        ):
            raise _user_error(
                f"there is no kubeconfig at {named}", "set KUBECONFIG or `kubeconfig`"
            )
        return KubernetesTarget(
            "", "", namespace or _read_service_account_file("namespace") or "default"
        )
    current, contexts, clusters = _merge_kubeconfigs(files)
    joined = os.pathsep.join(files)
    context = context or current
    if context not in contexts:
        cause = f"{joined} has no " + (f"context {context}" if context else "current context")
        advice = f"set `context` to one of {join_first_few(sorted(contexts))}"
        raise _user_error(cause, advice if contexts else "log in to your cluster first")
    # Refuse a context without a server, because kubectl would fall back to localhost:8080.
    if not (
        address := _url_without_credentials(
            clusters.get(contexts[context].get("cluster"), {}).get("server")
        )
    ):
        raise _user_error(
            f"the context {context} of {joined} has no server address", "set another `context`"
        )
    # Raise an error if the context now points to another server.  That server would not list the
    # run's pods, so they would all seem to be gone.
    if server and _url_without_credentials(server) != address:
        raise _user_error(
            f"the context {context} of {joined} points to {address}, but the pods of this run "
            f"belong on {_url_without_credentials(server)}",
            f'restore the context, or if the cluster has moved, set `server = "{address}"` in the '
            "provider and start the reconciler again",
        )
    namespace = namespace or contexts[context].get("namespace") or "default"
    return KubernetesTarget(joined, context, namespace, address)


def _url_without_credentials(server: object) -> str:
    """Return the server's URL without a user and a password."""
    return re.sub(r"//[^/]*@", "//", str(server or "")).rstrip("/")


def _split_paths(text: str) -> list[str]:
    """Split a KUBECONFIG value into its paths, unless the whole value is an existing path."""
    return [text] if os.path.exists(text) else [*filter(None, text.split(os.pathsep))]


def _merge_kubeconfigs(files: list[str]) -> tuple[str, dict[str, Any], dict[str, Any]]:
    """Merge these kubeconfig files, with earlier files taking precedence.  Return the name of the
    current context, all contexts by name, and all clusters by name.
    """
    current = ""
    tables: dict[str, dict[str, Any]] = {"context": {}, "cluster": {}}
    for file in files:
        try:
            content = _parse_kubeconfig(read_limited(file))
            current = current or content.get("current-context") or ""
            for kind, table in tables.items():
                for entry in content.get(f"{kind}s") or ():
                    table.setdefault(entry["name"], dict(entry.get(kind) or {}))
        except OverLimit as error:
            raise _user_error(f"{file} cannot be read: {error}", "check KUBECONFIG") from None
        except OSError as error:
            raise _user_error(
                f"{file} cannot be read: {error.strerror}", "check KUBECONFIG"
            ) from None
        except yaml.YAMLError, AttributeError, LookupError, TypeError, ValueError, RecursionError:
            raise _user_error(
                f"{file} is not a valid kubeconfig",
                "run `kubectl config view` to see what is wrong with the kubeconfig",
            ) from None
    return current, tables["context"], tables["cluster"]


class _StringScalarLoader(yaml.SafeLoader):
    """A YAML loader that keeps scalars as text, since a namespace may be called `2024` or `no`."""

    yaml_implicit_resolvers = {  # noqa: RUF012
        first: [resolver for resolver in resolvers if resolver[0].endswith((":null", ":merge"))]
        for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }


@lru_cache(16)
def _parse_kubeconfig(content: bytes) -> Any:  # noqa: ANN401
    """Parse a kubeconfig.  The result is cached, because the files are read before each call."""
    check_yaml(content)
    return yaml.load(content, _StringScalarLoader) or {}  # noqa: S506


def _kuberc_overrides() -> tuple[list[str], list[str]]:
    """Return the variables and options that make kubectl ignore the default options of a kuberc.

    Such defaults could make a delete interactive, turn a create into a dry run, or give an exec a
    terminal.  The rest of the kuberc stays in force, such as the allowed credential plug-ins.
    """
    if os.environ.get("KUBERC") == "off" or os.environ.get("KUBECTL_KUBERC") == "false":
        return [], []
    parts: list[dict[str, Any]] = []
    # Read both files, because kubectl 1.34 reads ~/.kube/kuberc even if KUBERC names another.
    for file in os.environ.get("KUBERC", ""), os.path.expanduser("~/.kube/kuberc"):
        if os.path.isdir(file):
            continue
        try:
            check_yaml(content := read_limited(file))
            parts += [dict(document) for document in yaml.safe_load_all(content) if document]
        except OverLimit as error:
            raise _user_error(
                f"{file} cannot be read: {error}", "correct that file, or set KUBERC=off"
            ) from None
        except OSError:
            continue
        except yaml.YAMLError, TypeError, ValueError, RecursionError:
            # Leave it to kubectl to report the invalid kuberc.
            return [], []
    kept = [{k: v for k, v in document.items() if k not in _PREFERENCES} for document in parts]
    if kept == parts:
        return [], []
    rest = [document for document in kept if document.keys() - {"apiVersion", "kind"}]
    if rest:
        return [], [f"--kuberc={_store_file('kuberc', yaml.safe_dump_all(rest))}"]
    # We need nothing from kubectl's preferences file (kuberc), so disable it.  Use the environment
    # variable, because an older kubectl would reject the option `--kuberc`.
    return ["KUBERC=off"], []


def _read_service_account_file(name: str) -> str:
    """Read a service account file of the pod in which this process runs, or return ""."""
    try:
        return (ACCOUNT / name).read_text().strip()
    except OSError:
        return ""


def _write_in_cluster_kubeconfig() -> str:
    """Write a kubeconfig for a reconciler that itself runs in a pod, and return the file's path.

    The file logs in with the pod's service account. kubectl normally does that without a file, but
    some command-line options turn that fallback off.
    """
    host = os.environ["KUBERNETES_SERVICE_HOST"]
    host = f"[{host}]" if ":" in host else host
    port = os.environ.get("KUBERNETES_SERVICE_PORT")
    parts = {
        "cluster": {
            "server": f"https://{host}:{port or 443}",
            "certificate-authority": str(ACCOUNT / "ca.crt"),
        },
        "user": {"tokenFile": str(ACCOUNT / "token")},
        "context": {"cluster": "in-cluster", "user": "in-cluster"},
    }
    tables = {f"{kind}s": [{"name": "in-cluster", kind: part}] for kind, part in parts.items()}
    return _store_file("in-cluster", json.dumps({"apiVersion": "v1", "kind": "Config", **tables}))


def _store_file(name: str, text: str) -> str:
    """Write the text to a file in the state directory, unless it exists, and return the path."""
    file = default_state_dir() / f"{name}-{sha256(text.encode()).hexdigest()[:12]}.yaml"
    try:
        if not file.exists():
            file.parent.mkdir(0o700, parents=True, exist_ok=True)
            write_atomically(file, text.encode(), sync=False)
    except OSError as error:
        raise _user_error(
            f"{file} cannot be written: {error.strerror}", "set XDG_STATE_HOME"
        ) from None
    return str(file)


def _user_error(cause: str, advice: str) -> ProviderError:
    """Build a ProviderError for a problem that only the user can fix."""
    return ProviderError(cause, needs_user=True, advice=advice)
