"""Prints the requests of Vast.ai's own client beside ours, as the stand-in gets them on loopback.

    python -m tests.proofs.vast_client PYTHON

PYTHON is an interpreter that has the package `vastai`.  Both search, rent, list, stop and destroy.
The exit code is 1 if a method or a path differs.  Fields that differ are marked with `!`.
"""

import json
import re
import subprocess
import sys
import tempfile

from cluster_reconciler import DesiredNodeShape
from cluster_reconciler.executors.machines import Order
from cluster_reconciler.executors.providers.vast.api import VastApi
from cluster_reconciler.executors.providers.vast.machines import VastMachines
from tests.kits.clouds.fake_vast import KEY, FakeVast

THEIRS = """
import os
from vastai.api import instances, offers
from vastai.api.client import VastClient
client = VastClient(os.environ["VAST_API_KEY"], os.environ["VAST_URL"])
query, order = {"gpu_name": {"in": ["RTX 4090"]}}, [["dph_total", "asc"]]
found = offers.search_offers(client, query, order=order, limit=10, storage=20)
made = instances.create_instance(
    client, found[0]["id"], "pytorch/pytorch", 20, label="a", onstart_cmd="true",
    cancel_unavail=True, ssh=True, direct=True,
)["new_contract"]
instances.show_instances_v1(client, {"order_by": [{"col": "id", "dir": "asc"}], "limit": 25})
instances.stop_instance(client, made)
instances.destroy_instance(client, made)
"""


class Recording(FakeVast):
    def __init__(self):
        self.seen = []
        super().__init__(speed=1e9)

    def answer(self, method, path, query, body, key):
        self.seen.append((f"{method} {re.sub('/[0-9]+', '/ID', path)}", {**query, **(body or {})}))
        if "runtype" in (body or {}):  # The stand-in knows only the documented name.
            body = {name: value for name, value in body.items() if value is not None}
            body["runtype"] = "ssh_direct"
        return super().answer(method, path, query, body, key)


def theirs(python):
    with Recording() as fake, tempfile.TemporaryDirectory() as home:
        env = {"HOME": home, "VAST_URL": fake.url, "VAST_API_KEY": KEY}
        env |= {"VASTAI_NO_UPDATE_CHECK": "1", "NO_PROXY": "*"}
        subprocess.run([python, "-c", THEIRS], env=env, cwd=home, check=True)
        return fake.seen


def ours():
    shape = DesiredNodeShape("pytorch/pytorch", gpu_name="RTX 4090")
    with Recording() as fake:
        times = {"rate_factor": fake.speed, "load_timeout": 600, "settle_time": 60}
        vast = VastMachines(VastApi(fake.url, KEY), ("key-file", "ssh-ed25519 AAAA"), **times)
        made = vast.rent(Order("a", {}, shape, vast.first_offers(shape, 10)[0]))
        vast.list({})
        vast.stop(made)
        vast.destroy(made)
        return fake.seen


def main(python):
    pairs = [*zip(theirs(python), ours(), strict=True)]
    for (their_line, their_fields), (our_line, our_fields) in pairs:
        print(f"\n{'the client: ' + their_line:<62} ours: {our_line}")
        for name in sorted({*their_fields, *our_fields}):
            a, b = (json.dumps(f[name]) if name in f else "-" for f in (their_fields, our_fields))
            print(f"{' ' if a == b else '!'} {name:<19} {a[:40]:<40} {b[:40]}")
    return int(any(one[0] != other[0] for one, other in pairs))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
