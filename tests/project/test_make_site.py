"""Tests what the script for the manual's site refuses.  `.ci/run` builds the site."""

import runpy
import sys

import pytest

from tests.kits.documents import HERE


@pytest.fixture
def build_without_the_extra(monkeypatch):
    def build(folder):
        monkeypatch.setitem(sys.modules, "zensical", None)
        monkeypatch.setattr(sys, "argv", ["make_site.py", f"--build={folder}"])
        with pytest.raises(SystemExit) as refusal:
            runpy.run_path(str(HERE / "docs/make_site.py"), run_name="__main__")
        return str(refusal.value)

    return build


@pytest.mark.parametrize("target", [".", "index.html"])
def test_the_site_is_not_built_over_other_files(tmp_path, build_without_the_extra, target):
    (tmp_path / "index.html").write_text("my home page")

    assert "name a new or empty folder" in build_without_the_extra(tmp_path / target)


@pytest.mark.parametrize("target", [".", "new/site"])
def test_a_missing_extra_is_named(tmp_path, build_without_the_extra, target):
    assert "pip install -e '.[docs]'" in build_without_the_extra(tmp_path / target)
