"""Reads the jobs of a run from each source, and checks that the sources agree."""

import json
import os
import shutil
import subprocess
import tempfile
from contextlib import chdir, closing, contextmanager
from http.client import HTTPConnection
from itertools import combinations
from pathlib import Path
from unittest.mock import patch

import msgspec

from cluster_reconciler import Cluster, connect
from tests.kits.waiting import DEADLINE_S, until
from tests.proofs.days import programs
from tests.proofs.days.computer import Fork, ask, command
from tests.proofs.days.project import task_of

DISAGREE = "two sources disagree"
_FINAL = {"succeeded", "failed", "cancelled"}


class Account:
    """What one source says: some facts about each task.  Other sources may know other facts."""

    def __init__(self, source, facts, *, lists_all=True):
        self.source = source
        self.facts = facts
        self.lists_all = lists_all
        """Whether it has exactly the tasks of the run."""

    def without(self, *names):
        for facts in self.facts.values():
            for name in names:
                facts.pop(name, None)
        return self

    def of_records(self):
        """Drop what the records of a run without an end cannot know: what its machines do."""
        for task, facts in self.facts.items():
            if facts["state"] not in _FINAL:
                self.facts[task] = {"has_result": False}
        return self


def check_agreement(accounts):
    for one, other in combinations(accounts, 2):
        both = f"{DISAGREE}: {one.source} and {other.source}"
        if one.lists_all and other.lists_all:
            assert one.facts.keys() == other.facts.keys(), (
                f"{both} list {sorted(one.facts)} and {sorted(other.facts)}"
            )
        for task in sorted(one.facts.keys() & other.facts.keys()):
            ours, theirs = one.facts[task], other.facts[task]
            for name in sorted(ours.keys() & theirs.keys()):
                assert ours[name] == theirs[name], f"{both} on {name} of {task}: {ours}, {theirs}"


def _facts_of(node, state):
    return {"node": node, "state": state, "has_result": state in _FINAL}


def of_nodes(source, nodes):
    """Return the account in the nodes of a status."""
    tasks = {}
    for node in nodes:
        facts = _facts_of(node["node"], node["state"])
        if node["state"] in {"succeeded", "failed"}:
            facts["exit_code"] = node["exit_code"]
            facts["outputs"] = node["outputs"] and os.path.basename(node["outputs"])
        if node["state"] == "failed" and "error" in node:
            facts["cause"] = node["error"]
        if node["state"] == "succeeded" and node.get("stale") is not None:
            facts["is_stale"] = bool(node["stale"])
        tasks[task_of(node["node"], node["values"])] = facts
    return Account(source, tasks)


def of_table(source, table):
    """Return the account in a table of results."""
    tasks = {}
    for row in table["rows"]:
        facts = _facts_of(row["node"], row["state"])
        if row["state"] == "succeeded":
            facts["mark"] = row.get("mark")
            facts["is_stale"] = row["node"] in table["stale"]
        tasks[task_of(row["node"], row)] = facts
    return Account(source, tasks)


def of_plan(jobs, table):
    """Return the account in the jobs of a plan.

    A plan also knows earlier starts.  So it may have a success of a task that the last run, which
    `table` shows, has not come to.
    """
    reached = {task_of(row["node"], row) for row in table["rows"] if row["state"] in _FINAL}
    tasks = {}
    for job in jobs:
        task = task_of(job["node"], job["values"])
        if task not in reached:
            continue
        if job["state"] in {"done", "stale"}:
            tasks[task] = {"state": "succeeded", "is_stale": job["state"] == "stale"}
        else:
            tasks[task] = {"state": {"not_done": "failed"}.get(job["state"], job["state"])}
    return Account("plan", tasks, lists_all=False)


def status():
    return [of_nodes("status", ask("status", (0, 1))["nodes"])]


def wait():
    answer = ask("wait --timeout 10ms", (0, 4, 5))
    return [of_nodes("wait", answer.get("status", answer)["nodes"])]


def results_file():
    """Read the file that a run leaves at its end.  It knows of no later edit."""
    file = Path(ask("status")["run"]["folder"], "results.json")
    if not file.exists():
        return []
    return [of_nodes("results.json", json.loads(file.read_text())["nodes"]).without("is_stale")]


def python():
    def print_both():
        run = connect()
        print(msgspec.json.encode([run.status(), run.results()]).decode())
        return 0

    seen, table = json.loads(Fork("connect()", print_both).output(0))
    return [of_nodes("Run.status()", seen["nodes"]), of_table("Run.results()", table)]


def own_cluster(program):
    nodes, table = program.call(programs.nodes_of), program.call(Cluster.results)
    return [of_nodes("Cluster.status()", nodes), of_table("Cluster.results()", table)]


def dashboard():
    server = command("dashboard --json")
    try:
        until(lambda: server.printed().endswith("\n"), server.__str__)
        report = json.loads(server.printed())
        run = _get(report, "/api/runs")["chosen"]
        table = _get(report, f"/api/runs/{run}/results")
        seen = _get(report, f"/api/runs/{run}")
    finally:
        server.kill()
    return [of_nodes("the dashboard", seen["nodes"]), of_table("the dashboard's table", table)]


def _get(report, path):
    token = report["url"].partition("#token=")[2]
    with closing(HTTPConnection("127.0.0.1", report["port"], timeout=DEADLINE_S)) as connection:
        connection.request("GET", path, headers={"Authorization": f"Bearer {token}"})
        response = connection.getresponse()
        body = response.read()
    assert response.status == 200, f"the dashboard answers {path} with {body}"
    return json.loads(body)


def copy():
    """Read a copy of the project, as a colleague with another state directory would."""
    with _in_a_copy():
        nodes, table = ask("status", (0, 1))["nodes"], ask("results")
    return [of_nodes("status of a copy", nodes), of_table("results of a copy", table)]


@contextmanager
def _in_a_copy():
    folder = Path(tempfile.mkdtemp(prefix="copy-", dir=os.environ["TMPDIR"]))
    subprocess.run(["cp", "-r", ".", folder / "project"], check=True)
    with chdir(folder / "project"), patch.dict(os.environ, XDG_STATE_HOME=f"{folder}/state"):
        yield
    shutil.rmtree(folder)
