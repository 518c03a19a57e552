"""With `keep_cache`, a host reuses the uploads of earlier runs, but never wrong data."""

import mmap
import os
import random
import re
import subprocess
from pathlib import Path

import pytest

from cluster_reconciler.executors.node.files import mark_outputs_fetched, record_unfetched_outputs
from cluster_reconciler.executors.node.machine import is_locked
from cluster_reconciler.executors.node.spare_inputs import record_originals, spare_inputs
from cluster_reconciler.executors.node.trees.delivery import INPUTS, deliver
from tests.kits.control.fixtures import user  # noqa: F401
from tests.kits.file_trees import write
from tests.kits.ssh.outage_kit import write_project
from tests.kits.ssh.slow_line import SlowLine
from tests.kits.trees import tree_of
from tests.kits.waiting import until

# ruff: noqa: F811  # `user` is a fixture

pytestmark = pytest.mark.server
MB = 10**6
KEEP = 'keep_cache = "7d"'


def write_job(user, lab, provider=KEEP, *, megabytes=3, name="lab"):
    """Write a job that fails unless it has the current code and data, and then damages both."""
    data = user.folder / f"{name}.data"
    if not data.exists():
        data.write_bytes(random.Random(name).randbytes(megabytes * MB))
    Path("app").mkdir(exist_ok=True)
    Path("app/train.py").write_text("first")
    check = f"cmp data {data} && cmp train.py {user.folder}/app/train.py"
    command = f"{check} && echo x 1<>data && echo x 1<>train.py && touch result"
    job = {"copy": "app", "inputs.data": data.name, "command": command, "restart": "never"}
    write_project(user.folder, lab, {"job": job | {"outputs": ["result"]}}, provider)
    file = Path("cluster.toml")
    file.write_text(file.read_text().replace('name = "lab"', f'name = "{name}"\nowner = "team"'))
    return data


def run(user, host, command="up"):
    printed = user(command)
    until(lambda: not host.processes(), "the agent has left the host")
    return printed


def caches(host):
    return [*host.home.glob(".local/state/*/host-*/cache/*")]


def test_the_next_up_sends_only_what_has_changed_and_gc_removes_the_cache(user, lab):
    line = SlowLine(lab, host := lab.host())
    data = write_job(user, lab)
    run(user, host)
    assert host.logins() == 1

    # when the code is edited, then the data is not sent again
    before = line.sent
    Path("app/train.py").write_text("other")
    run(user, host)
    assert line.sent - before < 2 * MB

    # when the data changes without a new size or date, then the job still gets it
    dates = data.stat().st_atime_ns, data.stat().st_mtime_ns
    data.write_bytes(data.read_bytes()[::-1])
    os.utime(data, ns=dates)
    run(user, host)

    [cache] = caches(host)
    assert not [path for path in (cache, *cache.rglob("*")) if path.stat().st_mode & 0o077]
    assert cache.name in user("gc --disk --json")
    assert cache.exists()
    user("gc --disk --yes")
    assert not cache.exists()


def test_a_second_write_through_an_open_memory_map_reaches_the_next_job(user, lab):
    host = lab.host()
    data = write_job(user, lab, megabytes=1)
    if subprocess.check_output(["stat", "-f", "-c", "%T", data], text=True).strip() == "tmpfs":
        pytest.skip("tmpfs dates only the first write through a memory map")

    with data.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        for version in b"first", b"other":
            mapped[:5] = version

            assert "job-0 succeeded" in run(user, host)


def test_another_computer_with_the_same_owner_and_metadata_sends_its_own_data(
    user, lab, monkeypatch
):
    line = SlowLine(lab, host := lab.host())
    write_job(user, lab)
    run(user, host)
    before = line.sent

    monkeypatch.setenv("XDG_STATE_HOME", str(user.folder / "other-computer"))
    run(user, host)

    assert len(caches(host)) == 1
    assert line.sent - before > 3 * MB


def test_removing_the_key_makes_no_result_stale_and_the_next_run_removes_the_cache(user, lab):
    host = lab.host()
    write_job(user, lab, megabytes=1)
    run(user, host)

    write_job(user, lab, "")

    assert "runs 0 of 1" in run(user, host, "up --stale")
    run(user, host)
    assert not caches(host)


def test_the_cache_of_a_running_service_survives_gc_and_goes_with_the_run_once_the_key_is_removed(
    user, lab
):
    host = lab.host()
    write_job(user, lab, megabytes=0)
    write_project(user.folder, lab, {"w": {"copy": "app", "command": "exec sleep 1000"}}, KEEP)
    file = Path("cluster.toml")
    file.write_text(f'unattended = "1h"\n{file.read_text()}')
    user("up -d")

    user("gc --disk --yes")

    [cache] = caches(host)
    assert [cached.read_text() for cached in cache.glob("*/*")] == ["first"]

    # when a reconciler without the key takes the service over, and so uploads nothing
    user.kill()
    until(lambda: not is_locked(str(cache / "held"), even_shared=True), "its agent has ended")
    file.write_text(file.read_text().replace(KEEP, ""))
    assert "1 kept" in user("up -d")
    run(user, host, "down")

    assert not cache.exists()


@pytest.mark.parametrize(
    ("megabytes", "meanwhile"), [(16, "true"), (3, "! cat /dev/zero >~/filler")]
)
def test_a_kept_cache_gives_way_to_another_project_on_a_small_or_full_disk(
    user, lab, megabytes, meanwhile
):
    host = lab.small_host(20)
    write_job(user, lab, megabytes=7)
    run(user, host)
    is_cached = "find ~/.local/state/*/host-*/cache -size +6M | grep -q ."
    subprocess.run(["ssh", "-F", lab.config, host.name, f"{is_cached} && {meanwhile}"], check=True)

    write_job(user, lab, "", megabytes=megabytes, name="second")

    assert "succeeded" in user("up")


def cached_texts(host):
    return sorted(file.read_text() for cache in caches(host) for file in cache.glob("*/*"))


def write_readers(user, lab, **inputs):
    """Write a group for each argument, which reads that folder as `data`."""
    job = {"restart": "never", "command": "cat data/* > result", "outputs": ["result"]}
    groups = {name: job | {"inputs.data": folder} for name, folder in inputs.items()}
    write_project(user.folder, lab, groups, KEEP)


def test_the_cache_has_one_version_of_each_input_after_edits_and_renames(user, lab):
    host = lab.host()
    write(user.folder, {"one/a": "a1", "one/b": "b1", "one/c": "c1", "two/a": "x", "new/a": "y"})
    write_readers(user, lab, first="one", second="two")
    run(user, host)
    assert cached_texts(host) == ["a1", "b1", "c1", "x"]

    # when files are edited, renamed and removed, and the other group does not run
    Path("one/a").write_text("a2")
    Path("one/b").rename("one/d")
    Path("one/c").unlink()
    write_readers(user, lab, first="one")
    run(user, host)
    assert Path("outputs/first-0/result").read_text() == "a2b1"
    assert cached_texts(host) == ["a2", "b1", "x"]

    # when the input is taken from another folder
    write_readers(user, lab, first="new")
    run(user, host)

    # then the first folder stays cached, because it can be used again
    assert cached_texts(host) == ["a2", "b1", "x", "y"]


def test_a_disk_with_space_for_one_cached_version_runs_the_job_after_each_edit(user, lab):
    lab.small_host(24)
    Path("data").write_bytes(random.Random(0).randbytes(5 * MB))
    command = "head -c 11000000 /dev/urandom > scratch && rm scratch"
    job = {"restart": "never", "inputs.data": "data", "command": command}
    write_project(user.folder, lab, {"job": job}, KEEP)

    for mode in 0o644, 0o600:
        Path("data").chmod(mode)

        assert "job-0 succeeded" in user("up")


@pytest.mark.parametrize("reuse", [False, True])
def test_a_kept_folder_loses_only_the_inputs_that_the_job_has_left_alone(user, lab, reuse):
    host = lab.host()
    names = "same", "deep/same", "edited", "swapped", "moved", "linked"
    write(user.folder, {f"data/{name}": name[:4] for name in names} | {"single": "text"})
    command = (
        "echo more >> data/edited && cp -p data/same twin && touch -r data/swapped twin && "
        "cp -p twin data/swapped && rm twin && mv data/moved moved && ln data/linked link && "
        "touch data/added train.log"
    )
    job = {"restart": "never", "command": command}
    of_row = {
        "reuse": True,
        "matrix.a": ["data"],
        "matrix.b": ["single"],
        "row_files": ["a", "b"],
    }
    more = of_row if reuse else {"inputs.data": "data", "inputs.single": "single"}
    write_project(user.folder, lab, {"job": job | more})

    said = run(user, host)

    [kept] = host.home.glob("**/kept/[!.]*")
    left = sorted(str(path.relative_to(kept)) for path in kept.rglob("*"))
    inside = [f"data/{name}" for name in ("added", "edited", "linked", "swapped")]
    assert left == ["data", *inside, "link", "moved", "train.log"]
    assert "the job wrote train.log, data/added, data/edited, which `outputs`" in said
    assert Path("data/deep/same").exists()


def test_a_kept_folder_in_memory_keeps_an_input_that_was_changed_through_a_memory_map(user, lab):
    host = lab.small_host(24)
    write(user.folder, {"data": "old"})
    edit = "f = open('data', 'r+b'); m = mmap.mmap(f.fileno(), 0); m[0]; m[:] = b'new'; m.flush()"
    command = f'python3 -c "import mmap; {edit}"; touch log'
    job = {"restart": "never", "inputs.data": "data", "command": command}
    write_project(user.folder, lab, {"job": job})

    kept = re.search(r"kept as (/[^;\s]+)", " ".join(user("up").split()))[1]

    read = "ssh", "-F", lab.config, host.name, "cat", f"{kept}/data"
    assert subprocess.check_output(read, text=True) == "new"


def test_a_folder_that_is_kept_because_its_fetch_has_failed_keeps_its_inputs(tmp_path):
    tree = tree_of(write(tmp_path / "project", {"data": "x", "carried.pt": "y"}))
    folder, work = str(tmp_path), str(tmp_path / "work")
    deliver(tree, folder, work, "all", INPUTS)
    assert spare_inputs(folder, work, folder) == set(), "an earlier release has sent the files"
    record_originals(folder, ["data"])

    record_unfetched_outputs(folder, ["result"])
    assert spare_inputs(folder, work, folder) == set()

    mark_outputs_fetched(folder, ["result"])
    assert spare_inputs(folder, work, folder) == {"data"}
