"""`outputs_to` is read without the loader, and must still name the loader's folders."""

import json
import tomllib

import pytest
import yaml

from cluster_reconciler.actors.results.records.homes import record_folders_of_shape
from cluster_reconciler.actors.runs.control.run_dir.locations import folders_named_in, named_folders
from cluster_reconciler.actors.runs.shape_files.shape_file import load

JOB = 'command = "true"\nrestart = "never"\n'
WITH_OUTPUTS = f'{JOB}outputs = ["model"]\n'
SHAPES = [
    f"[groups.a]\n{WITH_OUTPUTS}",
    *(
        f'[groups.a]\n{WITH_OUTPUTS}outputs_to = "{path}"'
        for path in ("models/", "./a/../b", "..", ".", "~/m", "$HOME/m", "${HOME}", "$X", "/m", "é")
    ),
    f'[groups.a]\n{WITH_OUTPUTS}outputs_to = "models"\n[groups.b]\n{WITH_OUTPUTS}',
    f'[groups.a]\n{JOB}[groups.b]\n{WITH_OUTPUTS}outputs_to = "models"',
    f'[groups.a]\n{WITH_OUTPUTS}env.outputs_to = "a variable"',
    f'[groups.a]\n{WITH_OUTPUTS}matrix.outputs_to = ["a", "b"]',
    f'[groups.a]\n{JOB}summary = "s.json"\noutputs_to = "models"',
    f'[groups.a]\n{WITH_OUTPUTS}boot.lifecycle.outputs_to = "models"',
    f'[[groups]]\ngroup_id = "a"\n{WITH_OUTPUTS}outputs_to = "models"',
]
FORMATS = {
    "toml": lambda text: text,
    "json": lambda text: json.dumps(tomllib.loads(text)),
    "yml": lambda text: yaml.safe_dump(tomllib.loads(text)),
}


@pytest.mark.parametrize("suffix", FORMATS)
@pytest.mark.parametrize("text", SHAPES)
def test_the_named_folders_are_those_of_the_loaded_shape(tmp_path, text, suffix):
    file = tmp_path / f"shape.{suffix}"
    file.write_text(FORMATS[suffix](text))
    shape = load(str(file), advises=False).loaded.shape
    recorded = {g.group_id: "former" if g.boot.lifecycle.outputs else "" for g in shape.groups}

    named = named_folders(str(tmp_path), file.name, recorded)

    assert named == record_folders_of_shape(shape, str(tmp_path))


@pytest.mark.parametrize(
    "text", ["outputs_to = [", "groups.a.outputs_to = 3", 'groups = ["outputs_to"]', None]
)
def test_a_broken_or_missing_shape_file_names_no_folder(tmp_path, text):
    if text:
        (tmp_path / "shape.toml").write_text(text)

    assert named_folders(str(tmp_path), "shape.toml", {"a": ""}) == {}


@pytest.mark.parametrize("path", ["\ud800", "a\0b", ""])
def test_a_value_that_cannot_be_a_path_names_no_folder(tmp_path, path):
    (tmp_path / "data.json").write_text(json.dumps({"groups": {"a": {"outputs_to": path}}}))

    assert [*folders_named_in(str(tmp_path))] == []
