"""Only those edits of a `pod_template` that can change a result make it stale."""

import json

import pytest

from cluster_reconciler.executors.providers.kubernetes.template_digest import template_digest


def digest(*, rate="1", token="a" * 20, claim="a", folder="a", size="1Gi", volume="v", **spec):
    node = {
        "name": "node",
        "resources": {"limits": {"memory": size}},
        "env": [{"name": "LR", "value": rate}, {"name": "HF_TOKEN", "value": token}],
        "volumeMounts": [
            {"name": volume, "mountPath": "/data", "subPath": folder},
            {"name": "scratch", "mountPath": "/scratch"},
        ],
    }
    volumes = [
        {"name": volume, "persistentVolumeClaim": {"claimName": claim}},
        {"name": "scratch", "emptyDir": {"sizeLimit": size}},
    ]
    return template_digest(json.dumps({"spec": {"containers": [node], "volumes": volumes, **spec}}))


@pytest.mark.parametrize(
    ("edit", "counts"),
    [
        ({"rate": "2"}, True),
        ({"claim": "b"}, True),
        ({"folder": "b"}, True),
        ({"initContainers": [{"name": "download", "image": "a"}]}, True),
        ({"token": "b" * 20}, False),
        ({"size": "2Gi"}, False),
        ({"volume": "renamed"}, False),
        ({"nodeSelector": {"zone": "a"}}, False),
    ],
)
def test_an_edit_counts_if_the_job_gets_other_variables_or_data(edit, counts):
    assert (digest(**edit) != digest()) is counts


def test_a_template_that_only_places_the_pod_is_as_good_as_none():
    assert template_digest('{"spec": {"nodeName": "a", "containers": [{"name": "node"}]}}') == ""
