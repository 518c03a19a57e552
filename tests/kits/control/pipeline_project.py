"""A project that trains a model, and serves it."""

import json

import pytest

from cluster_reconciler import connect
from tests.kits.waiting import until

SLEEP = "echo up; exec sleep 1000"


class Project:
    """Training copies the file `data`, and fails if it says so.  Each replica notes its model."""

    def __init__(self, user):
        self.user, self.data, self.served = user, user.folder / "data", user.folder / "served"
        self.served.mkdir()
        self.data.write_text("v1")
        self.train = {
            "command": f"cat {self.data} > model; ! grep -q bad model",
            "outputs": ["model"],
            "restart": "never",
        }

    def service(self, step="train", **more):
        note = f"echo $(cat outputs/{step}-0/model) >> {self.served}/$CLUSTER_RECONCILER_NODE"
        keys = {"after": [step], "command": f"{note}; {SLEEP}", "ready.output": "up"}
        return keys | {"min_healthy_time": "10ms", **more}

    def write(self, **groups):
        lines = ['name = "model"', 'retry = { initial_delay = "20ms" }']
        for name, keys in groups.items():
            lines += [f"[groups.{name}]", *(f"{k} = {json.dumps(v)}" for k, v in keys.items())]
        (self.user.folder / "cluster.toml").write_text("\n".join(lines))

    def starts(self):
        """The model of each start, by replica."""
        return {path.name: path.read_text().split() for path in self.served.iterdir()}

    def await_starts(self, expected):
        until(lambda: self.starts() == expected, self.starts)

    def retrain(self, data, code=0, step="train"):
        self.data.write_text(data)
        connect().restart(step, wait=False)
        self.user("wait", code)


@pytest.fixture
def project(user):
    return Project(user)


def states():
    return {node.node: node.state for node in connect().status().nodes}
