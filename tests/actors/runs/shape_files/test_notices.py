"""Notices: what may well be meant, is named all the same, and does not fail `--strict`."""

import json
import threading

import pytest

from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.runs.shape_files.checks import jobs
from cluster_reconciler.executors.sources.omissions import Cause, Omission, OmissionFinder
from tests.kits.cli.shape_file_kit import read, told
from tests.kits.waiting import DEADLINE_S


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ({"command": "source venv/bin/activate\npython a.py"}, '`source`; add shell = "bash"'),
        ({"before_stop": "set -euo pipefail; make"}, "`pipefail`"),
        ({"setup": "set -euo pipefail; make"}, None),
        ({"command": "source venv/bin/activate\npython a.py", "restart": "never"}, None),
        ({"verify": ["true", "if [[ -d a ]]; then :; fi"]}, "`[[`"),
        ({"command": "module load a && conda activate b"}, 'add shell = "bash -l"'),
        ({"command": "cd a && conda activate b"}, "`conda run --no-capture-output -n NAME`"),
        ({"command": "source activate b && x"}, "`conda run --no-capture-output -n NAME`"),
        ({"command": "mamba activate b && x"}, "`mamba run -n NAME`"),
        ({"setup": "micromamba activate b && x"}, "`micromamba run -n NAME`"),
        ({"command": "conda activate b; x", "shell": "bash"}, "`conda run "),
        ({"command": "conda activate b; x", "shell": "/bin/bash -eo pipefail"}, "`conda run "),
        ({"command": "source conda.sh && conda activate b"}, '`source`; add shell = "bash"'),
        ({"command": "source conda.sh && conda activate b", "shell": "bash"}, None),
        ({"command": 'eval "$(conda shell.bash hook)"; conda activate b', "shell": "bash"}, None),
        ({"command": "module load a && conda activate b", "shell": "bash"}, None),
        ({"command": "source activate b && x", "shell": "bash"}, None),
        ({"command": "conda activate b && x", "shell": "bash -l"}, None),
        ({"command": "conda activate b", "shell": "bash", "env": {"BASH_ENV": "/a.sh"}}, None),
        (
            {"command": "conda activate b", "shell": "bash", "provider": "docker", "image": "a"},
            None,
        ),
        ({"command": "echo 'conda activate b' # ; conda activate b"}, None),
        ({"command": "conda run --no-capture-output -n b python a.py"}, None),
        ({"command": "source a", "shell": "bash"}, None),
        ({"command": "bash -c 'a; source b' && sync --source a # ; source c"}, None),
        ({"command": ". conda.sh && conda activate b"}, None),
        ({"env": {"HF_HOME": "$SCRATCH/hf"}}, "begin the command with `export HF_HOME="),
        ({"env": {"TAGS": "env:prod,team:ml"}}, "passed on as text"),
        ({"env": {"A": "literal:$HOME", "B": "literal:address:w", "C": "5$ a$b"}}, None),
        ({"env": {"URI": "literal:file:./runs", "MY_TOKEN": "plain-env:PATH"}}, None),
    ],
)
def test_strict_validation_suggests_a_fix_for_a_likely_mistake_in_a_group_but_still_exits_0(
    tmp_path, capsys, keys, words
):
    (file := tmp_path / "shape.json").write_text(json.dumps({"groups": {"w": keys}}))

    assert main(["validate", "--strict", str(file)]) == 0

    notices = capsys.readouterr().out.splitlines()[:-1]
    assert [": notice: " in line and words in line for line in notices] == [True] * bool(words)


@pytest.mark.parametrize(
    ("suffix", "text"),
    [
        ("toml", "groups.w.env = { N = 3, M = %s }"),
        ("yaml", "groups:\n  w:\n    env:\n      N: 3\n      M: %s # a remark\n"),
    ],
)
def test_an_unquoted_environment_variable_value_is_accepted_only_if_it_is_a_plain_decimal_integer(
    suffix, text
):
    [group] = read(text % "-1", suffix).loaded.shape.groups

    assert group.boot.env == {"N": "3", "M": "-1"}
    for number in ("0x10", "+3", "3.10", "true"):
        [fault] = told(text % number, suffix)
        assert fault.endswith("put it in quotes")


def test_fetched_outputs_are_not_searched_for_links_because_they_are_not_copied(tmp_path, capsys):
    (tmp_path / "outputs/a-0").mkdir(parents=True)
    (tmp_path / "outputs/a-0/data").symlink_to("/absent")
    (file := tmp_path / "shape.toml").write_text(
        '[groups.a]\ncopy = "."\ncommand = "true"\nrestart = "never"\noutputs = ["out"]'
    )

    assert main(["validate", str(file)]) == 0

    assert "without their targets" not in "".join(capsys.readouterr())


def test_validation_gives_one_notice_for_symlinks_that_point_outside_the_copied_project_folder(
    tmp_path,
):
    (tmp_path / "data").symlink_to("/absent")
    (tmp_path / "inside").symlink_to("data.py")

    [notice] = read(f'providers.process.copy = "{tmp_path}"\n[groups.a]\n[groups.b]').cautions

    assert (notice.line, notice.is_notice) == (1, True)
    assert 'without their targets: "data"; unless' in notice.text


def test_validation_gives_up_on_a_slow_scan_of_the_project_for_symlinks(monkeypatch):
    released, late = threading.Event(), Omission(Cause.LINK_LEADS_OUT, ("late",))
    monkeypatch.setattr(jobs, "HAZARD_SEARCH_S", 0.01)
    monkeypatch.setattr(
        OmissionFinder, "find_placeholders", lambda *_: [late] * released.wait(DEADLINE_S)
    )

    loading = read('groups.w.copy = "."')
    released.set()

    assert loading.loaded and loading.cautions == ()
