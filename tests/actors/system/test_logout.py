"""Whether a logout ends the reconciler, with stand-ins for systemd's files and for `busctl`."""

import sys

import pytest

from cluster_reconciler.actors.system import logout

SESSION, USER_UNIT = "session-c4.scope", "user@1000.service/app.slice/run-1.scope"


@pytest.mark.process
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has systemd")
@pytest.mark.parametrize(
    ("unit", "policy", "lingers", "remedy"),
    [
        (SESSION, "b true\nas 0\nas 0", True, "systemd-run"),
        (SESSION, "b false\nas 0\nas 0", False, ""),
        (SESSION, 'b true\nas 0\nas 2 "root" "ann"', False, ""),
        (SESSION, 'b true\nas 1 "bob"\nas 0', False, ""),
        (SESSION, 'b false\nas 1 "ann"\nas 0', False, "systemd-run"),
        (SESSION, "no bus", False, ""),
        (USER_UNIT, "", False, "enable-linger"),
        (USER_UNIT, "", True, ""),
        ("slurmd.service", "b true\nas 0\nas 0", False, ""),
    ],
)
def test_a_logout_that_kills_has_a_remedy(tmp_path, monkeypatch, unit, policy, lingers, remedy):
    (tmp_path / "cgroup").write_text(f"0::/user.slice/user-1000.slice/{unit}\n")
    (tmp_path / "busctl").write_text(f"#!/bin/sh\necho '{policy}'\n")
    (tmp_path / "busctl").chmod(0o755)
    (tmp_path / ("ann" if lingers else "bob")).touch()
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(logout, "CGROUP", tmp_path / "cgroup")
    monkeypatch.setattr(logout, "LINGERING", tmp_path)
    monkeypatch.setattr(logout, "_current_user_name", lambda: "ann")
    monkeypatch.setattr(
        logout, "_logout_kills_processes", logout._logout_kills_processes.__wrapped__
    )

    said = logout.logout_survival_advice()

    assert (remedy in said, bool(said)) == (True, bool(remedy))
