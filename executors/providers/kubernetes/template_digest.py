"""Hashes the parts of a `pod_template` that can change what a job computes."""

import json
from functools import lru_cache
from hashlib import sha256
from typing import Any

from cluster_reconciler.executors.redaction.secret_references import mask
from cluster_reconciler.executors.redaction.secret_words import HARMLESS_NAME, secret_values

Json = dict[str, Any]

_AS_WRITTEN = "image", "command", "args", "envFrom", "workingDir"


# Cache the digest, because all tasks of a sweep have the same template.
@lru_cache(maxsize=16)
def template_digest(text: str) -> str | None:
    """Hash the parts of a pod template's JSON that can affect a job's result.

    These are environment variables, volumes and extra containers, but not resources, placement or
    secrets.  Return "" if there are none, and None if the text is not a valid manifest.  Job
    records store the hash, so it must stay the same across releases.
    """
    try:
        spec = json.loads(text).get("spec", {})
        volumes = {volume["name"]: volume for volume in spec.get("volumes", ())}
        containers = *spec.get("initContainers", ()), *spec.get("containers", ())
        parts = {
            container["name"]: _result_affecting_settings(container, volumes)
            for container in containers
        }
    except ValueError, LookupError, TypeError, AttributeError:
        return None
    parts = {name: own for name, own in parts.items() if own}
    return sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()[:16] if parts else ""


def _result_affecting_settings(container: Json, volumes: dict[str, Json]) -> Json:
    """Return the container's settings that can affect a job's result, without secrets."""
    parts = {key: container[key] for key in _AS_WRITTEN if container.get(key)}
    for variable in container.get("env", ()):
        name = variable["name"]
        value = str(variable.get("value", ""))
        source = variable.get("valueFrom", {})
        secrets = secret_values({name: value}, HARMLESS_NAME)
        if value not in secrets and "secretKeyRef" not in source:
            parts[f"${name}"] = mask(value, secrets), source
    for mount in container.get("volumeMounts", ()):
        volume = volumes.get(mount["name"], {})
        if not volume.keys() & {"emptyDir", "secret"}:
            source = {key: value for key, value in volume.items() if key != "name"}
            parts[mount["mountPath"]] = source, mount.get("subPath"), mount.get("subPathExpr")
    return parts
