"""Reads a group's `pod_template`, and refuses what a node could not run with."""

import json
import os
from collections.abc import Iterator
from typing import Any

import msgspec
import yaml
from msgspec import Struct

from cluster_reconciler.executors.support.file_limits import OverLimit, check_yaml, read_limited

Json = dict[str, Any]

CONTAINER = "node"
"""The name of the container in which the node runs."""

_SET_BY_RECONCILER = "the reconciler sets it"
_NEEDS_PID_1 = "the reconciler's own program must be process 1 of the container"
_PROBE = "it would end the pod with its outputs, and the group's `ready` can check the command"
_REFUSED = {
    "metadata": {
        "name": _SET_BY_RECONCILER,
        "generateName": _SET_BY_RECONCILER,
        "namespace": "the provider's `namespace` sets it",
        "finalizers": "they would keep the pod from being deleted",
    },
    "spec": {"hostPID": _NEEDS_PID_1, "shareProcessNamespace": _NEEDS_PID_1},
    CONTAINER: {
        "command": _NEEDS_PID_1,
        "args": _NEEDS_PID_1,
        "image": "the group's `image` sets it",
        "livenessProbe": _PROBE,
        "startupProbe": _PROBE,
    },
}


class _ContainerSchema(Struct, rename="camel"):
    """The schema for validating a container in the user's pod template."""

    name: str
    image: str = ""
    resources: dict[str, dict[str, str | float] | list[Json]] = {}
    env: list[Json] = []
    volume_mounts: list[Json] = []
    security_context: Json = {}


class _NodeSelectorSchema(Struct, frozen=True, rename="camel"):
    """The schema of the terms by which a pod template restricts the hosts for its pod."""

    node_selector_terms: list[dict[str, list[Json]]] = []


class _NodeAffinitySchema(Struct, frozen=True, rename="camel"):
    """The schema of `spec.affinity.nodeAffinity` in the user's pod template."""

    required_during_scheduling_ignored_during_execution: _NodeSelectorSchema = _NodeSelectorSchema()


class _AffinitySchema(Struct, frozen=True, rename="camel"):
    """The schema of `spec.affinity` in the user's pod template."""

    node_affinity: _NodeAffinitySchema = _NodeAffinitySchema()


class _PodSpecSchema(Struct, frozen=True, rename="camel"):
    """The schema for validating `spec` in the user's pod template."""

    containers: list[_ContainerSchema] = []
    init_containers: list[_ContainerSchema] = []
    volumes: list[Json] = []
    tolerations: list[Json] = []
    affinity: _AffinitySchema = _AffinitySchema()


class _MetadataSchema(Struct, frozen=True):
    """The schema for validating `metadata` in the user's pod template."""

    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}


class _PodSchema(Struct, rename="camel", forbid_unknown_fields=True):
    """The schema of the parts of a pod template that we modify.  The API server checks the rest."""

    api_version: str = "v1"
    kind: str = "Pod"
    metadata: _MetadataSchema = _MetadataSchema()
    spec: _PodSpecSchema = _PodSpecSchema()


def is_inline_json(value: str) -> bool:
    """Return whether a `pod_template` value is inline JSON instead of a path."""
    return value.lstrip().startswith("{")


def load_pod_template(value: str) -> Json:
    """Load and validate a pod template from a file or from inline JSON.

    Raises ValueError with a message of the form "cause; what to do".
    """
    try:
        if not is_inline_json(value) and not os.path.isfile(value):
            raise ValueError(f"{value} is not a file; give the path of a Pod manifest")
        if is_inline_json(value):
            document = json.loads(value)
        else:
            check_yaml(content := read_limited(value))
            document = yaml.safe_load(content)
        if document is None:
            raise ValueError(
                "the pod template is empty; write a Pod manifest into it, or remove `pod_template`"
            )
        pod: Json = _without_nulls(json.loads(json.dumps(document, default=str)))
        if isinstance(pod, dict) and pod.get("kind", "Pod") != "Pod":
            raise ValueError(
                f"the pod template is a {pod['kind']}, but must be a Pod; "
                "write only a pod's `metadata` and `spec`"
            )
        msgspec.convert(pod, _PodSchema)
    except OverLimit as error:
        raise ValueError(f"cannot read {value}: {error}; simplify the pod template") from None
    except OSError as error:
        raise ValueError(
            f"cannot read the pod template: {error.strerror}; check the path"
        ) from None
    except (yaml.YAMLError, json.JSONDecodeError, RecursionError, TypeError) as error:
        mark = getattr(error, "problem_mark", None)
        where = f" (line {mark.line + 1})" if mark else ""
        raise ValueError(
            f"the pod template must be a single valid YAML or JSON document{where}"
        ) from None
    except msgspec.ValidationError as error:
        raise ValueError(f"{error}; the pod template must be a valid Pod manifest") from None
    for fault in _template_errors(pod):
        raise ValueError(fault)
    return pod


def _without_nulls(value: Any) -> Any:  # noqa: ANN401
    """Remove null fields at all depths, since Kubernetes treats a null as a missing field."""
    if isinstance(value, dict):
        return {key: _without_nulls(item) for key, item in value.items() if item is not None}
    return [*map(_without_nulls, value)] if isinstance(value, list) else value


def _template_errors(pod: Json) -> Iterator[str]:
    """Yield a message, with advice, for each unsupported setting in the user's pod template."""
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
        yield f"spec.restartPolicy cannot be set, because {_SET_BY_RECONCILER}; {advice}"
    for name, container in containers.items():
        if name != CONTAINER and not container.get("image"):
            advice = f"if it is meant for the node's command, name it `{CONTAINER}`"
            yield f"container {name} is a sidecar and has no image; {advice}"
    for label in pod.get("metadata", {}).get("labels", ()):
        if label.startswith("cluster-reconciler-"):
            yield f"the label {label} cannot be set, because {_SET_BY_RECONCILER}; remove it"
