"""With `keep_cache`, a host reuses the uploads of earlier runs, but never wrong data."""

import mmap
import os
import random
import subprocess
from pathlib import Path

import pytest

from cluster_reconciler.executors.node.machine import is_locked
from tests.kits.control.fixtures import user  # noqa: F401
from tests.kits.ssh.outage_kit import write_project
from tests.kits.ssh.slow_line import SlowLine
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
