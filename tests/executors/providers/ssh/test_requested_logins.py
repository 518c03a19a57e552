"""A request of the user tries a repaired login at once, however long its pause has become."""

import os

import pytest

from tests.kits.control.fixtures import user  # noqa: F401
from tests.kits.ssh.outage_kit import write_project
from tests.kits.waiting import DEADLINE_S, until

# ruff: noqa: F811  # `user` is a fixture

pytestmark = pytest.mark.server

LONG_PAUSES = """
from cluster_reconciler.executors.providers.remote.transport import login_backoff
login_backoff.FIRST_REFUSED_PAUSE_S = login_backoff.REFUSED_PAUSE_MAX_S = 3600
"""


@pytest.mark.parametrize("request_", ["down", "cancel job-0", "hosts resume", "a second down"])
def test_a_request_uses_a_key_that_is_accepted_again(user, lab, tmp_path, monkeypatch, request_):
    # given
    (site := tmp_path / "site").mkdir()
    (site / "sitecustomize.py").write_text(LONG_PAUSES)
    monkeypatch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)
    host = lab.host(f"AuthorizedKeysFile {lab.folder}/keys\nLogLevel VERBOSE")
    (keys := lab.folder / "keys").write_text(key := (lab.folder / "key.pub").read_text())
    write_project(user.folder, lab, {"job": {"command": "sleep 1000", "restart": "never"}})
    user("up -d")
    until(lambda: user.json("status")["nodes"][0]["state"] == "running", "the job runs")
    keys.write_text("")
    host.hang_up()
    until(lambda: "no key is accepted" in user("status"), "the login is refused")
    if request_ == "a second down":
        user("down --timeout 5s", 1)
        until(lambda: host.log.read_text().count("closed by authenticating user") == 2)
    keys.write_text(key)

    # when
    user(f"{request_.removeprefix('a second ')} --timeout {DEADLINE_S}s")

    # then
    if request_ == "hosts resume":
        until(lambda: "answers again" in user("events"), "the host is reached")
    else:
        until(lambda: not host.processes("sleep"), "the job ends")
