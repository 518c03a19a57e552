"""Reads a group's `pod_template`, and refuses what a node could not run with."""

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import yaml
from msgspec import Struct

Json = dict[str, Any]

CONTAINER = "node"
"""The name of the container in which the node runs."""

_OWN = "the reconciler sets it"
_FIRST = "the reconciler's own program must be process 1 of the container"
_PROBE = "it would end the pod with its outputs, and the group's `ready` can check the command"
_REFUSED = {
    "metadata": {
        "name": _OWN,
        "generateName": _OWN,
        "namespace": "the provider's `namespace` sets it",
        "finalizers": "they would keep the pod from being deleted",
    },
    "spec": {"hostPID": _FIRST, "shareProcessNamespace": _FIRST},
    CONTAINER: {
        "command": _FIRST,
        "args": _FIRST,
        "image": "the group's `image` sets it",
        "livenessProbe": _PROBE,
        "startupProbe": _PROBE,
    },
}


class _Container(Struct, rename="camel"):
    name: str
    image: str = ""
    resources: dict[str, dict[str, str | float] | list[Json]] = {}
    env: list[Json] = []
    volume_mounts: list[Json] = []
    security_context: Json = {}


class _Terms(Struct, frozen=True, rename="camel"):
    node_selector_terms: list[dict[str, list[Json]]] = []


class _NodeAffinity(Struct, frozen=True, rename="camel"):
    required_during_scheduling_ignored_during_execution: _Terms = _Terms()


class _Affinity(Struct, frozen=True, rename="camel"):
    node_affinity: _NodeAffinity = _NodeAffinity()


class _Spec(Struct, frozen=True, rename="camel"):
    containers: list[_Container] = []
    init_containers: list[_Container] = []
    volumes: list[Json] = []
    tolerations: list[Json] = []
    affinity: _Affinity = _Affinity()


class _Metadata(Struct, frozen=True):
    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}


class _Pod(Struct, rename="camel", forbid_unknown_fields=True):
    """The schema of the parts of a pod template that we modify.  The API server checks the rest."""

    api_version: str = "v1"
    kind: str = "Pod"
    metadata: _Metadata = _Metadata()
    spec: _Spec = _Spec()


def is_content(value: str) -> bool:
    """Return whether a `pod_template` value is inline JSON instead of a path."""
    return value.lstrip().startswith("{")


def read(value: str) -> Json:
    """Load and validate a pod template from a file or from inline JSON.

    Raises ValueError with a message of the form "cause; what to do".
    """
    try:
        if not is_content(value) and not os.path.isfile(value):
            raise ValueError(f"{value} is no file; give the path of a Pod manifest")
        document = (
            json.loads(value) if is_content(value) else yaml.safe_load(Path(value).read_bytes())
        )
        if document is None:
            raise ValueError("it is empty; write a Pod manifest into it, or remove the key")
        pod: Json = _without_nulls(json.loads(json.dumps(document, default=str)))
        if isinstance(pod, dict) and pod.get("kind", "Pod") != "Pod":
            raise ValueError(f"it is a {pod['kind']}; write only a pod's `metadata` and `spec`")
        msgspec.convert(pod, _Pod)
    except OSError as error:
        raise ValueError(f"it cannot be read: {error.strerror}; check the path") from None
    except (yaml.YAMLError, json.JSONDecodeError, RecursionError, TypeError) as error:
        mark = getattr(error, "problem_mark", None)
        where = f" (line {mark.line + 1})" if mark else ""
        raise ValueError(f"it is not one YAML or JSON document{where}; correct it") from None
    except msgspec.ValidationError as error:
        raise ValueError(f"{error}; write it like the manifest of a Pod") from None
    for fault in _faults(pod):
        raise ValueError(fault)
    return pod


def _without_nulls(value: Any) -> Any:  # noqa: ANN401
    """Remove null fields at all depths, since Kubernetes treats a null as a missing field."""
    if isinstance(value, dict):
        return {key: _without_nulls(item) for key, item in value.items() if item is not None}
    return [*map(_without_nulls, value)] if isinstance(value, list) else value


def _faults(pod: Json) -> Iterator[str]:
    spec = pod.get("spec", {})
    containers = {container["name"]: container for container in spec.get("containers", ())}
    for section, table in {**pod, CONTAINER: containers.get(CONTAINER, {})}.items():
        for field, reason in _REFUSED.get(section, {}).items():
            if table.get(field):
                name = (
                    f"{field} of container {section}"
                    if section == CONTAINER
                    else f"{section}.{field}"
                )
                yield f"{name} cannot be set, because {reason}; remove it"
    if spec.get("restartPolicy", "Never") != "Never":
        advice = "remove it, and set `restart` in the group"
        yield f"spec.restartPolicy cannot be set, because {_OWN}; {advice}"
    for name, container in containers.items():
        if name != CONTAINER and not container.get("image"):
            advice = f"if it is meant for the node's command, name it `{CONTAINER}`"
            yield f"container {name} is a sidecar and has no image; {advice}"
    for label in pod.get("metadata", {}).get("labels", ()):
        if label.startswith("cluster-reconciler-"):
            yield f"the label {label} cannot be set, because {_OWN}; remove it"
