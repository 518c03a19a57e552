"""What test_stored_data.py and test_takeover.py both check, each for its own kind of old run."""

from tests.compat.runs import await_states, until

DONE = {"trial-0": ("1e-1", "first"), "trial-1": ("1e-2", "first")}


TEXTS = {"a.txt": "one", "b.txt": "two", "c.txt": "three", "d.txt": "four"}


WHOLE, CURVES = ("succeeded", 2, 20), [([1, 2, 3], [3, 1, 2]), ([1, 2, 3], [10, 30, 20])]


def cells(place, command="results", columns=("lr", "saves")):
    """Of the tasks that have succeeded."""
    rows = (row for row in place.one(command, "results")["rows"] if row["state"] == "succeeded")
    return {row["node"]: tuple(row[column] for column in columns) for row in rows}


def trials(place):
    """By their `lr`: the state, and the last printed and the last written number."""
    rows = place.one("results", "results")["rows"]
    return {row["lr"]: (row["state"], row["loss"], row["score"]) for row in rows}


def curves(node):
    from cluster_reconciler import connect

    series = connect().series(node)[0].series
    return [(list(series[name].steps), list(series[name].values)) for name in ("loss", "score")]


def providers_in(table):
    """Of the samples that have succeeded, by their names."""
    rows = (row for row in table["rows"] if row["state"] == "succeeded")
    return {row["name"]: row[table["provider"]] for row in rows}


def ends_of(nodes):
    """How each job has ended. None of them may be stale."""
    assert [one["node"] for one in nodes if one["stale"]] == []
    return {one["node"]: "pruned" if one["pruned"] else one["result"] for one in nodes}


def finish_the_steered_sweep(place):
    """See `Place.steer`. Its added rows and its cancellation must have outlasted the takeover."""
    from cluster_reconciler import connect

    connect("sweep").close_matrix("trial")
    place.ask("wait")
    done = dict.fromkeys(["1e-1", "1e-2", "1e-3", "1e-5"], WHOLE)
    assert trials(place) == done | {"1e-4": ("cancelled", None, None)}
    made = [place.lines(f"outputs/trial-{number}/made") for number in (0, 1, 2, 4)]
    assert made == [["first"]] * 3 + [["second"]], "a job that had begun has got the edit"


def finish_the_texts(place):
    """See `Place.open_a_gap`. The gap must have outlasted the takeover. Returns the last status."""
    place.ask("wait")
    status = place.one("status", "status")
    assert [one["node"] for one in status["nodes"] if one["group"] == "web"] == ["web-1", "web-2"]
    assert [one["node"] for one in status["nodes"] if one["stale"]] == []
    tasks = (one for one in status["nodes"] if one["group"] == "text")
    made = {one["values"]["text"]: place.lines(f"{one['outputs']}/made") for one in tasks}
    assert made == {f"texts/{name}": [text, "installed"] for name, text in TEXTS.items()}
    return status


def await_new_machine(node, old_machines):
    """Returns the services' nodes once all of them run, and this one has another machine."""

    def replaced():
        nodes = await_states("services", dict.fromkeys(["worker-0", "api-0", "api-1"], "running"))
        return nodes if nodes[node].machine not in old_machines else None

    return until(replaced, f"a new machine for {node}")


def begin_the_pipeline(place, build=None):
    """Starts `pipeline.toml` of 0.12.0, and returns once its service runs with the first result of
    `train`, which has since made a second one."""
    place.use("pipeline.toml")
    for name in ("app/code", "trainer/code", "labels", "weights"):
        place.write(name, "first")
    place.ask("up -d", build=build)
    place.ask("wait", build=build)
    place.write("weights", "second")
    place.ask("restart train", build=build)
    place.ask("wait", build=build)
    assert place.lines("outputs/train-0/model") == ["second"]
    assert place.lines("served") == ["plain first first first"]


def finish_the_pipeline(place):
    """The service of `begin_the_pipeline` must take only the new code at a restart. `apply` must
    then give it the second result, the mode "fast" and a new input."""
    before = len(place.lines("served"))

    place.ask("restart serve")
    place.write("labels", "second")
    place.ask("apply --yes")

    assert place.lines("served")[before:] == [
        "plain second first first",
        "fast second second second",
    ]
    assert (place.one("down", "down")["drained"], place.machines()) == (True, {})


def finish_the_stalled_update(place, machines):
    """Both old replicas of `Place.stall_update` must survive a crash with the first code. A fix
    must then reach all replicas, on the same machines."""
    assert place.crash("web-2") == ["web-2 first"]
    assert place.crash("web-1") == ["web-1 first"]
    before = len(place.lines("ran"))

    place.write("app/code", "fixed")
    place.ask("apply --yes")

    assert sorted(place.lines("ran")[before:]) == ["web-0 fixed", "web-1 fixed", "web-2 fixed"]
    assert place.machines().keys() == machines.keys()
    assert (place.one("down", "down")["drained"], place.machines()) == (True, {})
