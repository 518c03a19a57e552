"""Where people are sent who look for logs or for the status."""

import re
from pathlib import Path

import pytest

from cluster_reconciler.actors.interfaces.cli.main import main
from tests.kits.cli.process_kit import up  # noqa: F401


@pytest.mark.parametrize(("verb", "hint"), [("tail", "`logs`"), ("describe", "`status")])
def test_typing_another_tools_subcommand_exits_2_and_suggests_this_tools_equivalent(
    verb, hint, capsys
):
    assert main([verb]) == 2
    assert hint in capsys.readouterr().err


@pytest.mark.process
@pytest.mark.parametrize(("head", "group"), [("", "w"), ('name = "training"', "w+")])
def test_up_command_says_once_where_the_logs_of_a_failed_node_are(up, tmp_path, head, group):  # noqa: F811
    text = f'{head}\nretry.initial_delay = "10ms"\n[groups."{group}"]\ncommand = "echo oh; exit 3"'
    (tmp_path / "c.toml").write_text(text)

    run = up("c.toml", "--once")

    assert run.wait() == 4
    [place] = map(Path, re.findall("is kept in (.*)", run.errors))
    assert "oh\n" in [log.read_text() for log in place.parent.glob(f"{place.name}/stdout.log")]
