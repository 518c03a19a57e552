"""`validate` with several files, and --version."""

import json

import pytest

from cluster_reconciler.actors.interfaces.cli.main import main
from tests.kits.cli.shape_file_kit import YAML


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "sound.yaml").write_text(YAML)
    (tmp_path / "broken.toml").write_text("run_id = 1\ngruops = []\n")


SOUND = "sound.yaml: valid: run 1, 1 node\n"
BROKEN = 'broken.toml:2:1: gruops: expected a known key, found "gruops" (did you mean "groups"?)\n'


def test_validate_reports_every_file_and_exits_2_if_any_is_invalid(capsys):
    assert main(["validate", "sound.yaml"]) == 0
    assert capsys.readouterr() == (SOUND, "")
    assert main(["validate", "broken.toml", "sound.yaml"]) == 2
    assert capsys.readouterr() == (BROKEN + SOUND, "")


def test_validate_json_reports_a_file_whose_name_is_not_valid_unicode(capsys):
    assert main(["validate", "--json", "no-\udcff.toml", "sound.yaml"]) == 2
    report = json.loads(capsys.readouterr().out)
    assert [(each["file"], each["valid"]) for each in report["files"]] == [
        ("no-\udcff.toml", False),
        ("sound.yaml", True),
    ]


def test_the_version_flag_prints_the_program_name_and_version(capsys):
    assert main(["--version"]) == 0
    assert capsys.readouterr().out.startswith("cluster-reconciler 0.")
