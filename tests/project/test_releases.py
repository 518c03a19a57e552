"""The tests of upgrades get the code of a release, and cannot pass in CI without it."""

import subprocess

import pytest

from tests.kits.releases import LAST_RELEASE, released_build

pytestmark = pytest.mark.process


@pytest.mark.parametrize("has_git", [False, True])
@pytest.mark.parametrize(("ci", "outcome"), [("", "Skipped"), ("true", "Failed")])
def test_a_missing_release_fails_in_ci_and_skips_elsewhere(
    tmp_path, monkeypatch, has_git, ci, outcome
):
    monkeypatch.setenv("CI", ci)
    monkeypatch.delenv("REQUIRE_SERVICES", raising=False)
    if has_git:
        subprocess.run(["git", "init", "--quiet", tmp_path], check=True)

    with pytest.raises(BaseException, match="fetch the full history") as raised:
        released_build(LAST_RELEASE, tmp_path)

    assert raised.typename == outcome


def test_a_release_is_unpacked_once_however_its_commit_is_abbreviated():
    module = "cluster_reconciler/__init__.py"
    first = (released_build(LAST_RELEASE[:8]) / module).stat()

    second = (released_build(LAST_RELEASE) / module).stat()

    assert (second.st_ino, second.st_ctime_ns) == (first.st_ino, first.st_ctime_ns)
