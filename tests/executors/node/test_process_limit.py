"""The measurement of the limit on processes and threads, on a made-up /proc and /sys."""

import os
import resource

import pytest

from cluster_reconciler.executors.node.process_limit import tightest_process_limit

SLICE, SESSION = "user.slice/user-7.slice", "user.slice/user-7.slice/session-1.scope"


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")


def cgroup(folder, limit, used):
    folder = f"sys/fs/cgroup/{folder}"
    return {f"{folder}/pids.max": limit, f"{folder}/pids.current": used}


@pytest.fixture
def ulimit(monkeypatch):
    def set_limit(limit):
        monkeypatch.setattr(resource, "getrlimit", lambda _kind: (limit, limit))

    set_limit(resource.RLIM_INFINITY)
    return set_limit


@pytest.mark.usefixtures("ulimit")
@pytest.mark.parametrize(
    ("line", "files", "expected"),
    [
        (f"0::/{SESSION}", cgroup(SLICE, 128, 30) | cgroup(SESSION, "max", 9), (98, 128)),
        (f"0::/{SESSION}", cgroup(SLICE, 128, 120) | cgroup(SESSION, 64, 9), (8, 128)),
        (f"4:memory:/a\n8:pids:/{SLICE}\n0::/", cgroup(f"pids/{SLICE}", 128, 30), (98, 128)),
        ("8:pids:/docker/not-mounted", cgroup("pids", 512, 2), (510, 512)),
        (f"0::/{SESSION}", cgroup(SLICE, "max", 30), None),
    ],
)
def test_the_cgroup_with_the_least_free_counts(line, files, expected, tmp_path):
    write(tmp_path, {"proc/self/cgroup": line, **files})

    found = tightest_process_limit(str(tmp_path))

    assert (found and found[:2]) == expected


def test_ulimit_counts_every_thread_of_the_user(ulimit, tmp_path, monkeypatch):
    threads = dict.fromkeys(["proc/5/task/5", "proc/5/task/6", "proc/9/task/9"], "")
    write(tmp_path, {"proc/self/cgroup": "0::/", **threads})
    if os.getuid() == 0:
        write(tmp_path, {"proc/1/task/1": ""})
        for pid in 5, 9:
            os.chown(tmp_path / f"proc/{pid}/task", 7, 7)
        monkeypatch.setattr(os, "getuid", lambda: 7)
    ulimit(128)

    assert tightest_process_limit(str(tmp_path)) == (125, 128, "`ulimit -u`")


def test_a_system_without_proc_has_no_known_limit(ulimit, tmp_path):
    ulimit(128)

    assert tightest_process_limit(str(tmp_path)) is None
