"""In a project with two experiments, each command acts on the run that the user means."""

import re
import shutil
from pathlib import Path

import pytest

from cluster_reconciler.actors.interfaces.cli.suggestions import CommandSuggestions
from cluster_reconciler.actors.runs.control.client.selection import find_run
from cluster_reconciler.actors.runs.control.run_dir.folder import runs_dir

pytestmark = pytest.mark.process


def write(file, size, *, name="", group="t"):
    top = f'name = "{name}"' if name else ""
    Path(file).write_text(
        f'{top}\n[groups."{group}"]\nmatrix.model = [{size}]\nrestart = "never"\n'
        "command = 'echo size $model | tee out'\nscalars.size = 'size {}'\noutputs = ['out']"
    )


def sizes(user, line):
    return [row["size"] for row in user.json(line)["rows"]]


@pytest.mark.parametrize("names", [("first", "second"), ("", "")], ids=["named", "nameless"])
def test_the_suggested_results_and_the_files_path_show_the_second_experiment(user, names):
    write("cluster.toml", 7, name=names[0])
    write("second.toml", 70, name=names[1])
    assert "`results`" in user("up")
    assert "showing run" not in user("results")

    [suggested] = re.findall("`(results[^`]*)`", user("up second.toml"))

    assert "size 70" in user("logs second.toml t-0")
    for _source in "the state directory", "the records alone":
        for line in suggested, "results second.toml", "results --all ./second.toml":
            assert sizes(user, line) == [70], line
        assert sizes(user, "results -r cluster.toml") == [7]
        assert f"showing run {names[0] or 1} (cluster.toml)" in user("results")
        assert "showing" not in user.out
        shutil.rmtree(runs_dir().parent, ignore_errors=True)


@pytest.mark.parametrize("word", ["lr=1", "second.toml"])
def test_the_name_of_a_group_wins_over_a_setting_and_over_a_file(user, word):
    write("cluster.toml", 7, name="first", group=word)
    write("second.toml", 70, name="second")
    user("up")
    user("up second.toml")

    for line in f"results {word}", f"results --all {word}", f"results --all {word}-0":
        assert sizes(user, line) == [7], line


def test_the_name_of_a_run_wins_over_a_file(user):
    write("cluster.toml", 7, name="second.toml")
    write("second.toml", 70, name="second")
    user("up")
    assert "there is no run ./second.toml" in user("results ./second.toml", 2)
    user("up second.toml")

    assert sizes(user, "results second.toml") == [7]
    assert sizes(user, "results ./second.toml") == [70]


def test_advice_from_the_reconciler_names_the_run_that_it_is_about(user):
    # given two runs that are up, with nodes of the same names
    user.write(count=1, command="echo up '`down`'; exec sleep 300")
    Path("my second.toml").write_text(Path("cluster.toml").read_text().replace("job", "second"))
    user("up -d")
    user("up -d 'my second.toml'")

    # when the user follows the advice in a refusal, then only the second run changes
    assert user("exec 'my second.toml' w-0 -- echo inside") == "inside\n"
    assert "up `down`" in user("status 'my second.toml' w-0")
    user(re.findall("`(stop[^`]*)`", user("cancel 'my second.toml' w-0", 2))[0])
    assert [user.json(f"status {run}")["run"]["running"] for run in ("job", "second")] == [1, 0]

    # and a start gets the file, while other quoted text stays as it is
    complete = CommandSuggestions(find_run("second")).add_run_to_commands
    assert complete("`up -d --stale`") == "`up -d --stale 'my second.toml'`"
    others = '`results --all`, `down -r job`, `restart = "never"`, `exec sleep 1`, `start.sh`'
    assert complete(others) == others
    error = "w-0 exited with code 1: missing field `status`"
    assert complete(f"{error}; see `logs`") == f"{error}; see `logs -r second`"
    assert "run second has ended" in user("down 'my second.toml'")
    user("down")


@pytest.mark.parametrize(
    "start", ["up second.toml", "run --name second --copy code --outputs out -- sh train.sh"]
)
def test_the_command_that_is_suggested_for_stale_jobs_explains_that_run(user, start):
    write("cluster.toml", 7, name="first")
    write("second.toml", 70, name="second")
    Path("second.toml").write_text(Path("second.toml").read_text() + "\ncopy = 'code'")
    Path("code").mkdir()
    Path("code/train.sh").write_text("echo 1 > out")
    user(start)
    Path("code/train.sh").write_text("echo 22 > out")

    [suggested] = re.findall("1 stale .* see `([^`]*)`", user("status second"))

    assert "train.sh has changed" in user(suggested)
