"""A project with its environment and data in place, and two steps that run in it."""

import json
import os

STEPS = """
name = "here"

[groups.train]
provider = "cluster"
workdir = "."
setup = "pwd -P >set-up"
command = ".venv/bin/train"
restart = "never"
outputs = ["**/*.pt", "runs", "old.txt", "old"]
require_outputs = false
summary = "metrics.json"

[groups.judge]
provider = "cluster"
workdir = "."
after = ["train"]
command = "cat outputs/train-0/model.pt >verdict"
restart = "never"
outputs = ["verdict"]
"""
_TRAIN = """#!/bin/sh
cat data/set >model.pt; echo new >runs/2; echo scratch >unnamed; echo '{"loss": 0.5}' >metrics.json
"""
_FILES = {
    ".venv/bin/train": _TRAIN,
    "data/set": "the data",
    "old.txt": "of an earlier run",
    "old/deep/file": "of an earlier run",
    "runs/1": "of an earlier run",
}
_WRITTEN = {"model.pt", "runs/2", "unnamed", "metrics.json", "set-up", "verdict"}


def write_steps(folder, uid=-1):
    """Returns the files that no job writes."""
    for name, text in {**_FILES, "model.pt": "old data"}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    (folder / ".venv/bin/train").chmod(0o755)
    for path in folder.rglob("*"):
        os.lchown(path, uid, uid)
    return versions(folder, _FILES)


def versions(folder, names):
    return {
        name: (one := (folder / name).stat(), one.st_ino, one.st_ctime_ns)[1:] for name in names
    }


def files_in(folder):
    """Return the relative paths of the folder's files, except the records of results."""
    files = (path.relative_to(folder) for path in folder.rglob("*") if not path.is_dir())
    return {str(file) for file in files if ".results" not in file.parts}


def assert_ran_in_place(folder, before, results):
    assert versions(folder, before) == before
    own = {name for name in files_in(folder) if not name.startswith("outputs/")}
    assert own == {*before, *_WRITTEN, "cluster.toml"}
    fetched = folder / "outputs/train-0"
    assert files_in(fetched) == {"model.pt", "runs/2", "metrics.json"}
    assert not (fetched / "old").exists()
    assert (folder / "outputs/judge-0/verdict").read_text() == "the data"
    assert '"loss": 0.5' in json.dumps(json.loads(results))
