"""The examples of the guides.  `.ci/run --release` runs those that need PyTorch or other libraries."""

import json
import re
import shutil
import tomllib

import pytest

from cluster_reconciler import Cluster, load_shape
from tests.kits.documents import blocks, read

GUIDES = "docs/guides/training.md", "docs/guides/sweeps.md"


@pytest.mark.process
def test_the_shape_files_shown_in_the_job_guides_match_the_example_files(repository):
    files = [repository / "examples" / name / "cluster.toml" for name in ("train", "sweep")]

    shown = [tomllib.loads(blocks(page, "toml")[0]) for page in GUIDES]

    assert shown == [tomllib.loads(file.read_text()) for file in files]
    assert [warning for file in files for warning in load_shape(file).warnings] == []


@pytest.mark.scan
def test_the_sweeps_guide_shows_both_shape_files_of_the_evaluation_example():
    files = [read(f"examples/evaluation/{name}.toml") for name in ("train", "evaluate")]

    assert blocks("docs/guides/sweeps.md", "toml")[1:3] == files


@pytest.mark.process
def test_the_code_shown_in_the_frameworks_guide_matches_the_recipe_files(
    repository, monkeypatch, tmp_path
):
    monkeypatch.setenv("STUDY", "/shared/study")
    page, recipes = "docs/guides/frameworks.md", repository / "examples" / "recipes"
    folders = [recipes / name for name in re.findall(r"`examples/recipes/(\w+)/`", read(page))]
    files = [folder / "cluster.toml" for folder in folders]
    programs = [file.read_text() for file in recipes.glob("*/*.py")]
    programs.append((repository / "examples" / "dask_adaptive.py").read_text())

    assert sorted(files) == sorted(recipes.glob("*/cluster.toml"))
    assert blocks(page, "toml") == [file.read_text() for file in files]
    for excerpt in blocks(page, "py"):
        assert any(all(part in one for part in excerpt.split("...\n")) for one in programs), excerpt
    copy = shutil.copytree(recipes, tmp_path / "recipes")
    (copy / "uv/uv.lock").write_text('requires-python = ">=3.9"')  # The page asks for `uv lock`.
    files = copy.glob("*/cluster.toml")
    assert [warning for file in files for warning in load_shape(file).warnings] == []


@pytest.mark.proof  # The README's commands run it in CI.
def test_the_sweep_example_picks_the_best_of_all_its_trials(repository, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    folder, earlier = tmp_path / "sweep", shutil.ignore_patterns("outputs")
    shutil.copytree(repository / "examples" / "sweep", folder, ignore=earlier)

    with Cluster.from_file(folder / "cluster.toml") as cluster:
        cluster.wait_finished(60)

    scores = [json.loads(path.read_text()) for path in folder.glob("outputs/trial-*/score.json")]
    best = json.loads((folder / "outputs/best-0/best.json").read_text())
    assert len({score["k"] for score in scores}) == 12
    assert best == min(scores, key=lambda score: score["loss"]) | {"trials": 12}
