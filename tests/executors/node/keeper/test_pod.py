"""A pod's home and log, with a folder and a pipe in their places."""

import os
from types import SimpleNamespace

from cluster_reconciler.executors.node.keeper import pod


def test_a_pod_with_a_read_only_home_gets_a_writable_home_that_still_shows_the_original_files(
    tmp_path, monkeypatch
):
    old, new = tmp_path / "old", tmp_path / "new"
    for name in (".local/package", ".cache/hub/model"):
        (old / name).mkdir(parents=True)
    monkeypatch.setattr(os, "environ", {"HOME": str(old), pod.VARIABLE: str(new)})
    monkeypatch.setattr(os, "access", lambda *_: False)  # Root may write everywhere.
    monkeypatch.setattr(pod, "TERMINATION_LOG", str(tmp_path / "no" / "file"))

    pod.set_up_pod_environment()
    (new / ".cache/torch").mkdir()

    assert os.environ.keys() == {"HOME", "USER"} and os.environ["HOME"] == str(new)
    assert (new / ".local/package").is_dir() and (new / ".cache/hub/model").is_dir()
    assert os.listdir(old / ".cache") == ["hub"]


def test_pod_log_with_a_stalled_reader_reports_the_number_of_dropped_lines(tmp_path, monkeypatch):
    os.mkfifo(path := tmp_path / "log")
    reader, due, data = os.open(path, os.O_RDONLY | os.O_NONBLOCK), {}, b""
    loop = SimpleNamespace(
        watch=lambda file, call, _: due.update({file: call}),
        forget=lambda file, _: due.pop(file, None),
    )
    monkeypatch.setattr(pod.PodLog, "path", str(path))
    monkeypatch.setattr(pod, "UNSENT_MAX", 10_000)
    log = pod.PodLog(loop)

    for _ in range(200):
        log.add("x" * 999)
    [(writer, send)] = due.items()
    while due:
        data += os.read(reader, 1 << 20)
        send()
    *lines, note = (data + os.read(reader, 1 << 20)).decode().splitlines()
    os.close(reader)
    os.close(writer)

    assert {*lines} == {"x" * 999}
    assert note == f"[keeper] {200 - len(lines)} lines are missing here"
