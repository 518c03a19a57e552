"""What nodes get of an `environment.yml`, and which files are refused."""

import base64
import json
import zlib

import msgspec
import pytest

from cluster_reconciler.executors.sources import requirements

EXPORTED = """\
name: paper
channels:
  - https://conda.example.org/t/ab-12-secret/lab
  - https://conda.example.org/t/${TOKEN}/$TEAM
dependencies:
  - python=3.10.4=h12debd9_0  # as on the laptop
  - conda-forge::numpy >=1.2
  -
  - pip:
    - -r file:more.txt
    - lib @ git+https://example.org/lib@abc#egg=lib
variables:
  RELEASE: 3.10
prefix: C:\\Users\\me\\envs\\paper
"""


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_an_exported_file_reaches_the_nodes_without_its_name_and_prefix(tmp_path, encoding):
    (tmp_path / "env.yaml").write_text(EXPORTED, encoding, newline="\r\n")
    (tmp_path / "more.txt").write_text("tiny\n")

    packed = requirements.pack_requirements(str(tmp_path / "env.yaml"))

    data = zlib.decompress(base64.b64decode(packed.data))
    files = msgspec.json.decode(data, type=dict[str, bytes])
    assert json.loads(files.pop("env.yaml")) == {
        "channels": [line[4:] for line in EXPORTED.splitlines()[2:4]],
        "dependencies": ["python=3.10.4=h12debd9_0", "conda-forge::numpy >=1.2"],
        "pip": "pip.txt",
        "variables": {"RELEASE": "3.10"},
    }
    assert files == {
        "pip.txt": b"-r ./0-more.txt\nlib @ git+https://example.org/lib@abc#egg=lib\n",
        "0-more.txt": b"tiny\n",
    }
    assert (packed.passwords, packed.variables) == (("ab-12-secret",), ("TEAM",))


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "no `dependencies`"),
        ("- numpy==2\n", "must be a YAML mapping"),
        ("dependencies:\n\t- a", "line 2 is not valid YAML"),
        ("dependencies: a", "must be a list"),
        (
            "dependencies:\n- pip\n  - a",
            "line 2, an entry of `dependencies` is not a conda package",
        ),
        ("dependencies:\n- python: 3.9", "only `pip:` can start a nested list"),
        ("dependencies:\n- pip:\n  - -e . --no-deps", "`-e . --no-deps`"),
        ("dependencies: [a]\ndependencies: [b]", "duplicate key"),
        ("dependencies: [a]\npip: [b]", "outside `dependencies`"),
        ("dependencies: [a]\nchannels: [./mine]", "not copied to the nodes"),
        ("dependencies: [a]\nvariables: {a b: c}", "not a valid name for an environment"),
    ],
)
def test_a_file_that_cannot_be_built_as_it_was_meant_is_refused(tmp_path, text, cause):
    (tmp_path / "environment.yml").write_text(text)

    with pytest.raises(requirements.UnusableRequirements, match=cause):
        requirements.pack_requirements(str(tmp_path / "environment.yml"))


@pytest.mark.parametrize(
    ("name", "text", "name_on_nodes"),
    [
        ("a.yml", "# note: old\n-i https://h/simple\ntiny==1\n", "a.yml.txt"),
        ("a.YML", "dependencies: [upper]", "a.yml"),
    ],
)
def test_the_suffix_that_nodes_get_fits_the_format(tmp_path, name, text, name_on_nodes):
    (tmp_path / name).write_text(text)

    assert requirements.pack_requirements(str(tmp_path / name)).name == name_on_nodes
