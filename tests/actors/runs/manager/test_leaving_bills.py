"""For which machines the advice on leaving says how long they are billed."""

from contextlib import closing
from types import SimpleNamespace

import pytest
import yaml

from cluster_reconciler import KubernetesProvider
from cluster_reconciler.actors.runs.manager.leaving import words
from cluster_reconciler.actors.runs.manager.leaving_answer import _GroupUnattendedBehaviours
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.decider.leaving import (
    NodeProgress,
    UnattendedBehaviour,
    UnattendedMachineFate,
    outlook_if_user_leaves,
)

KUBECONFIG = {
    "current-context": "a",
    "contexts": [{"name": "a", "context": {"cluster": "c"}}],
    "clusters": [{"name": "c", "cluster": {"server": "https://127.0.0.1:1"}}],
}
SHAPE = """[providers.kubernetes]
image = "python"
[groups.w]
provider = "kubernetes"
command = "sleep 9"
restart = "never"
outputs = ["model.pt"]
"""
RENTED = UnattendedBehaviour(True, None, UnattendedMachineFate.STOPS, is_rented=True)
IDLE = SimpleNamespace(group="r.pool", provider="cloud", is_pool=True, lease_id="i-1")
BILLED = ["machines bill until their timers stop them"]


@pytest.mark.parametrize(
    ("beside", "idle", "clauses"),
    [([], [], []), ([RENTED], [], BILLED), ([], [IDLE], BILLED)],
    ids=["alone", "beside a rented machine", "beside an idle rented machine"],
)
def test_a_pod_that_would_lose_its_outputs_is_not_said_to_bill(tmp_path, beside, idle, clauses):
    (tmp_path / "kubeconfig").write_text(yaml.safe_dump(KUBECONFIG))
    (tmp_path / "cluster.toml").write_text(SHAPE)
    file = load(str(tmp_path / "cluster.toml")).loaded
    with closing(KubernetesProvider(kubeconfig=tmp_path / "kubeconfig")) as provider:
        cluster = SimpleNamespace(internals=SimpleNamespace(providers=[provider], shape=file.shape))
        groups = _GroupUnattendedBehaviours(SimpleNamespace(cluster=cluster, file=file), [])
    groups.by_group["r"] = {"cloud": RENTED}
    pod = groups.by_group["w"]["kubernetes"]
    cases = [
        words.UnattendedCase(["w-0"], terms, outlook_if_user_leaves(terms, NodeProgress.BEGUN))
        for terms in (pod, *beside)
    ]

    assert cases[0].outlook.loses_outputs
    assert [*words.billing_clauses(groups.machine_fates_for_billing(cases, idle))] == clauses
