"""The kind `kubernetes`: each node is a pod."""

import json
import re
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Annotated

from cluster_reconciler.executors.durations import format_duration
from cluster_reconciler.executors.kinds import login
from cluster_reconciler.executors.kinds.key import (
    Findings,
    Key,
    Path,
    PathText,
    above_zero,
    declared,
)
from cluster_reconciler.executors.kinds.kind import Request, Values
from cluster_reconciler.executors.kinds.paths import full_path
from cluster_reconciler.executors.provider import Provider, ProviderError
from cluster_reconciler.executors.text import quoted
from cluster_reconciler.messages import RunNodeGroupSpec
from cluster_reconciler.messages.uncoded import split_advice

_PLACE = ("kubeconfig", "context", "namespace", "server")


def _template(file: str, value: str) -> str:
    """Read a pod template from a file or inline text, and return it as JSON,
    or raise ValueError."""
    from cluster_reconciler.executors.providers.kubernetes import template

    pod = template.read(value if template.is_content(value) else full_path(file, value))
    return json.dumps(pod, sort_keys=True, ensure_ascii=False)


def _check_template(findings: Findings, key_path: Path, value: str) -> None:
    try:
        if value:  # "" undoes the provider's default.
            _template(findings.file, value)
    except ValueError as error:
        findings.conflict(key_path, *split_advice(str(error)))


def _read_template(file: str, value: str) -> str:
    with suppress(ValueError):  # `_check_template` reports it.
        return _template(file, value)
    return value


def _expected_image(text: str) -> str | None:
    return None if re.fullmatch(r"[\w./:@\[\]-]*", text) else 'an image, such as "python:3.12"'


def _check_namespace(findings: Findings, key_path: Path, text: str) -> None:
    if not re.fullmatch(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", text):
        findings.fault(key_path, "a name of small letters, digits and dashes", quoted(text))


def _current(name: str) -> Callable[[Values], str | None]:
    def look_up(settings: Values) -> str | None:
        from cluster_reconciler.executors.providers.kubernetes.kubeconfig import find

        with suppress(ProviderError):  # `make` reports it.
            return find(*map(settings.get, _PLACE))[_PLACE.index(name)]
        return None

    return look_up


class GroupKeys(login.SchedulerKeys, total=False):
    """Declares the settings that a group can have when it runs on Kubernetes."""

    image: Annotated[
        str | None,
        Key('The image, such as "python:3.12".', to="shape.image", expected=_expected_image),
    ]
    disk: Annotated[
        int | None,
        Key(
            "The size of each pod's disk, in GB.  Default: what the namespace allows.",
            bounds=(1, 100_000),
            to="shape.options.pod_disk_gb",  # Released files may have a `shape.disk_gb`.
        ),
    ]
    pod_template: Annotated[
        PathText | None,
        Key(
            "A file with a Pod manifest, into which the other keys are merged.",
            to="shape.options.pod_template",
            check=_check_template,
            reads=_read_template,
        ),
    ]


class _Settings:
    kubeconfig: Annotated[
        str | None,
        Key(
            "The file with the cluster and the credentials.  Default: KUBECONFIG, or "
            "~/.kube/config.",
            is_path=True,
            locates=True,
            looks_up=_current("kubeconfig"),
        ),
    ]
    context: Annotated[
        str | None,
        Key(
            "A context of the kubeconfig.  Default: the current one at the start.",
            locates=True,
            looks_up=_current("context"),
        ),
    ]
    namespace: Annotated[
        str | None,
        Key(
            "The namespace of the pods.  Default: that of the context at the start.",
            check=_check_namespace,
            locates=True,
            looks_up=_current("namespace"),
        ),
    ]
    server: Annotated[
        str | None,
        Key(
            "The address that the context must lead to.  Default: that at the start.",
            looks_up=_current("server"),
        ),
    ]
    start_timeout: Annotated[
        timedelta | None,
        Key("How long a pod that has a host may take to start.  Default: 1h.", expected=above_zero),
    ]
    wrap_in_job: Annotated[
        bool | None,
        Key("Have a Job make each pod, where pods need an owner.  Default: false."),
    ]


class _Kubernetes(login.SchedulerKind):
    settings = declared(_Settings) | {
        name: key for name, key in login.SchedulerKind.settings.items() if name != "ssh_config"
    }
    group_keys = declared(GroupKeys)
    example_image = "python:3.12"

    def make(self, request: Request) -> Provider:
        from cluster_reconciler.executors.providers.kubernetes import KubernetesProvider

        return KubernetesProvider(**{**request.settings, **login.provider_arguments(request)})

    def results_wait(self, group: RunNodeGroupSpec) -> str:
        template, limit = group.shape.options.get("pod_template", ""), "without a time limit"
        with suppress(ValueError, LookupError, TypeError, OverflowError):
            deadline = timedelta(seconds=json.loads(template)["spec"]["activeDeadlineSeconds"])
            limit = (
                f"at most {format_duration(deadline)} from a pod's start (activeDeadlineSeconds)"
            )
        return (
            f"in their pods until they are fetched, {limit}; a pod keeps its GPUs meanwhile, and "
            "loses its files if it is evicted"
        )


KIND = _Kubernetes()
