"""A job's shell exits at the first failure, names the line, and otherwise runs the text as it is."""

import os
import shutil
import subprocess

import pytest

from cluster_reconciler.executors.node.reasons import failed_line_hint
from cluster_reconciler.executors.providers.common.strict_shell import strict_arguments

pytestmark = pytest.mark.process
SHELLS = pytest.mark.parametrize("shell", [(), ("bash",), ("env", "bash", "-l")], ids=" ".join)


@pytest.fixture(autouse=True)
def own_home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)


def run(line, shell=(), *, sh=("/bin/sh",), **env):
    words = [*(shell or sh), "-c", *strict_arguments(line, shell)]
    return subprocess.run(words, capture_output=True, text=True, env=os.environ | env, check=False)


def hint(line, done):
    return failed_line_hint(done.returncode, done.stderr.splitlines(), line)


@SHELLS
@pytest.mark.parametrize(
    ("line", "number"),
    [
        ("sh -c 'exit 7' | cat", 1),
        ("sh -c 'exit 7'; echo late", 1),
        ("# it's a comment\n\ntrue # a; b\n  sh -c 'exit 7'\necho late", 4),
        ("true \\\n  a\ntrue &&\n  true\nsh -c 'exit 7' |\n  cat\necho late", 5),
        ("cat >x <<'EOF'\nit's; a\nEOF\nsh -c 'exit 7'\necho late", 4),
        ('true\nfor n in 7 0; do\n  sh -c "exit $n"\ndone\necho late', 2),
        ('codes=(7 0)\nsh -c "exit ${codes[0]}"\necho late', 2),
        ("N=$((1<<20))\nsh -c 'exit 7'\necho late", 2),
        ("cat >x <<'END-X'\na\nEND-X\nsh -c 'exit 7' | cat", 4),
        ("""a="$(echo "it's")"\nsh -c 'exit 7'\necho 'late'""", 2),
        ("set -x\nsh -c 'exit 7'\necho late", 2),
    ],
)
def test_the_first_failure_ends_the_command_and_its_line_is_named(line, number, shell):
    done = run(line, shell)

    assert (done.returncode, done.stdout) == (7, "")
    assert f"line {number} failed: `{line.splitlines()[number - 1].strip()}`" in hint(line, done)


@SHELLS
@pytest.mark.parametrize(
    "line",
    [
        'echo "$(echo "a\nb; c")"\necho \'d\ne\'',
        "cat <<A; cat <<B\na\nA\nb; c\nd\nB\necho $# \\; e",
        "case a in\n  a) echo 1;;\n  b) echo 2;;\nesac\nf()\n{ echo 3; }\nf",
        "false && true\necho $?\n! true; echo $?",
        "false || code=$?\necho $code",
        "printf '%s\\n' {a,b}; echo 'a\\tb'",
        "printf '%s\\n' {a,b} | cat; echo 'a\\tb'",
        "trap 'echo bye' EXIT\necho a &\nwait",
    ],
)
def test_a_command_without_a_failure_prints_what_it_would_in_a_plain_shell(line, shell):
    plain = subprocess.check_output([*(shell or ["/bin/sh"]), "-c", line], text=True)

    done = run(line, shell)

    assert (done.returncode, done.stdout, done.stderr) == (0, plain, "")


@pytest.mark.parametrize(
    "line", ["exec train 'a|b;c' # d", "cd x && train\n", "call && { test -f a || false; }"]
)
def test_a_command_that_can_hide_no_failure_is_run_as_it_is(line):
    assert strict_arguments(line, ()) == strict_arguments(line, ("bash",)) == (line,)


@pytest.mark.parametrize("shell", [("sh",), ("zsh",), ("python3",)])
def test_other_shells_get_the_text_as_it_is(shell):
    assert strict_arguments("a | b; c", shell) == ("a | b; c",)


@pytest.mark.parametrize("line", ["true; false", "true || exit 2; exit 1; true", "set +e\nfalse"])
def test_a_failure_that_ends_any_shell_gets_no_hint(line):
    done = run(line)

    assert (done.returncode, done.stderr) == (1, "")


@SHELLS
@pytest.mark.parametrize(
    "line",
    [
        'a="$(false | tail -1)"',
        'a="`false | tail -1`"; echo late',
        "cat >x <<'THE END'\na\nTHE END\nfalse | cat",
        "cat >x <<E'N'D\na\nEND\nfalse\necho late",
    ],
)
def test_a_failure_counts_in_text_that_is_hard_to_tell_from_a_string(line, shell):
    done = run(line, shell)

    assert (done.returncode, done.stdout) == (1, "")


def test_a_pipe_leaves_variables_ordinary_that_are_special_in_bash():
    line = "GROUPS=8; UID=5; echo $GROUPS $UID | cat"
    plain = subprocess.run(["/bin/sh", "-c", line], capture_output=True, text=True, check=False)

    assert run(line).stdout == plain.stdout


def test_a_closed_pipe_gets_a_hint():
    assert "`{ zcat data || true; } | head`" in hint("yes | head -n 1", run("yes | head -n 1"))


@SHELLS
@pytest.mark.parametrize("end", [";", "\n"])
@pytest.mark.parametrize("line", ["false | true; false; echo $?", "false; [[ a ]] && echo 1"])
def test_the_advised_prefix_ignores_failures(line, end, shell):
    assert "harmless, begin the script with `set +e +o pipefail;`" in hint(line, run(line, shell))

    done = run(f"set +e +o pipefail{end} {line}", shell)

    assert (done.returncode, done.stdout, done.stderr) == (0, "1\n", "")


def test_bash_keeps_its_variables_about_the_last_command():
    assert run("true | true; echo ${#PIPESTATUS[@]}; : a; echo $_", ("bash",)).stdout == "2\na\n"


def test_a_failure_in_a_login_profile_is_ignored(tmp_path):
    (tmp_path / ".bash_profile").write_text("false | true; false\nexport A=1\n")

    assert run("true; echo $A", ("bash", "-l")).stdout == "1\n"


@pytest.mark.parametrize("line", ["echo a | cat", "source /dev/null; echo a"])
def test_under_sshd_the_chosen_bash_reads_no_bashrc(line, tmp_path):
    (tmp_path / ".bashrc").write_text("echo read\n")

    assert run(line, SSH_CLIENT="127.0.0.1 1 22", SHLVL="0").stdout == "a\n"


@pytest.mark.parametrize(("name", "code", "warns"), [("dash", 0, True), ("busybox", 1, False)])
def test_a_machine_without_bash_still_runs_a_pipe(name, code, warns, tmp_path):
    if not (program := shutil.which(name)):
        pytest.skip(f"needs {name}")
    (tmp_path / "sh").symlink_to(program)
    machine = {"sh": (tmp_path / "sh",), "PATH": str(tmp_path)}
    if warns and not subprocess.call([program, "-c", "set -o pipefail 2>&-"]):
        pytest.skip("this dash has pipefail")

    done = run("echo $#; false | true", **machine)
    lenient = run("set +e +o pipefail; false; false | true", **machine)

    assert (done.returncode, done.stdout, "no bash" in done.stderr) == (code, "0\n", warns)
    assert (lenient.returncode, lenient.stderr) == (0, "")
