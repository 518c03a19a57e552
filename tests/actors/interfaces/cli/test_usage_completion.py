"""The script of `--completion`, as bash runs it."""

import os
import pty
import select
import subprocess
import time
from contextlib import suppress

import pytest

from cluster_reconciler.actors.interfaces.cli.arguments import make_parser
from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.interfaces.cli.usage import SHELLS
from tests.kits.waiting import DEADLINE_S

TAB, ALL = "\t", "\x1b*"
"""Keys of readline: complete; insert all that could complete."""

# Instead of running, the program writes down the words that it gets.
TOLD = """\
source ../completion.bash
cluster-reconciler() { printf '%s\\0' "$@" > ../told; exit; }
"""

NAMES = (
    "$(touch PWNED).toml", "a b.toml", "a;b.toml", "dir with", "dir.toml", "err or",
    "new\nline.toml", "q'x.toml", "x.txt", "é.yaml",
)  # fmt: skip


def typed(line, folder):
    """The words that the program gets when somebody types this in bash, at a terminal."""
    ours, its = pty.openpty()
    bash = subprocess.Popen(
        ["bash", "--norc", "--noprofile", "-i"],
        stdin=its, stdout=its, stderr=its, start_new_session=True, cwd=folder,
        env={"PATH": os.environ["PATH"], "TERM": "dumb", "INPUTRC": os.devnull, "HISTFILE": "",
             "LC_ALL": "C.UTF-8", "XDG_STATE_HOME": str(folder.parent)},
    )  # fmt: skip
    os.close(its)
    os.write(ours, f"{TOLD}cluster-reconciler {line}\n".encode())
    seen, deadline = b"", time.monotonic() + DEADLINE_S
    try:
        while bash.poll() is None:
            assert time.monotonic() < deadline, f"it has not ended: {seen!r}"
            if select.select([ours], [], [], 0.02)[0]:
                with suppress(OSError):  # nobody writes any more
                    seen += os.read(ours, 65536)
    finally:
        bash.kill()
        bash.wait()
        os.close(ours)
    return (folder.parent / "told").read_text().split("\0")[:-1]


@pytest.mark.process
@pytest.mark.parametrize(
    ("line", "words"),
    [
        (ALL, sorted(make_parser().verbs)),
        (f"down {ALL}", ["down", "job", "other"]),
        (f"logs -r j{TAB} {ALL}", ["logs", "-r", "job", "web", "web-0"]),
        (f"restart a{TAB}", ["restart", "a b-0"]),
        (f"exec -n web-{TAB}-- cat x{TAB}", ["exec", "-n", "web-0", "--", "cat", "x.txt"]),
        (f"cp x{TAB} web-{TAB}data", ["cp", "x.txt", "web-0:data"]),
        (f"port-forward web-{TAB}80", ["port-forward", "web-0", "80"]),
        (f"scale w{TAB}3", ["scale", "web=3"]),
        (f"apply q{TAB}", ["apply", "q'x.toml"]),
        (f"--ver{TAB}", ["--version"]),
        (f"va{TAB} {ALL}", ["validate", *NAMES]),
        (f"plan a\\ b.toml --ex{TAB} --from q{TAB}", ["plan", "a b.toml", "--exit-code", "--from", "q'x.toml"]),
        (f'up "a b{TAB}', ["up", "a b.toml"]),
        (f"up 'a {TAB}--js{TAB}", ["up", "a b.toml", "--json"]),
        (f"up dir\\ w{TAB}i{TAB}", ["up", "dir with/in.toml"]),
        (f"up x --log=a\\ {TAB}", ["up", "x", "--log=a b.toml"]),
        (f"up new{TAB}", ["up", "new\nline.toml"]),
        (f"up \\${TAB}", ["up", "$(touch PWNED).toml"]),
        (f"trace x{TAB}", ["trace", "x.txt"]),
        (f"replay x{TAB}", ["replay", "x.txt"]),
        (f"up x 2> err\\ {TAB}", ["up", "x"]),
    ],
)  # fmt: skip
def test_bash_completes_subcommands_options_runs_and_unusual_file_names(
    tmp_path, capsys, line, words
):
    assert main(["--completion", "bash"]) == 0
    (tmp_path / "completion.bash").write_text(capsys.readouterr().out)
    for run, names in {"job": "group web\nnode web-0", "other": "node a b-0"}.items():
        (stored := tmp_path / "cluster-reconciler" / "runs" / run).mkdir(parents=True)
        (stored / "names").write_text(f"run {run}\n{names}\n")
    folder = tmp_path / "here"
    (folder / "dir with").mkdir(parents=True)
    for name in (*NAMES, "dir with/in.toml"):
        if name != "dir with":
            (folder / name).touch()

    assert typed(line, folder) == words
    assert sorted(found.name for found in folder.iterdir()) == list(NAMES)


@pytest.mark.parametrize("shell", SHELLS)
def test_completion_prints_a_script_for_each_supported_shell(shell, capsys):
    code = main(["--completion", shell])
    out, errors = capsys.readouterr()
    assert (code, "drain-timeout" in out, errors) == (0, True, "")
