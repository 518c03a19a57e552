"""A variable such as `a.b` reaches a line's first program, and never changes what the line does."""

import subprocess

import pytest

from cluster_reconciler.executors.providers.docker.scripts import environment

pytestmark = pytest.mark.process


@pytest.fixture
def run(tmp_path):
    """Runs a line as a container does, with dash for both shells."""
    (tmp_path / "lib.sh").write_text("activate() { echo active; }\n")
    (tmp_path / "lr=1").mkdir()
    (tmp_path / "lr=1/train").write_text("echo trains")
    (tmp_path / "lr=1/train").chmod(0o755)
    (tmp_path / "lr=1/parent").write_text('cat /proc/$$/environ | tr "\\0" "\\n" | grep -c ^a.b=')
    (tmp_path / "lr=1/parent").chmod(0o755)
    (tmp_path / "a b").mkdir()
    (tmp_path / "a b/env").symlink_to("/usr/bin/env")

    def run(line, odd):
        spec = {"env": {"DIR": "lr=1", **odd}, "shell": ["dash"]}
        job = f"{environment.export_variables_script(spec)}\nexec {environment.run_command_script(spec, line)}"
        done = subprocess.run(
            ["dash", "-c", job], cwd=tmp_path, capture_output=True, text=True, check=False
        )
        return done.returncode, done.stdout.splitlines()

    return run


@pytest.mark.parametrize(
    "line",
    [
        ". ./lib.sh; activate",
        "command -v nosuch || echo missing",
        "type ls",
        "ls () { echo mine; }; ls",
        "if true; then echo yes; fi",
        "cd lr=1 && ./train",
        "cd $DIR && ./parent",  # With musl, `env` cannot run a script that lacks "#!".
        "./lr=1/train",
        'exec "$DIR/train"',
        "exec 2>&1; echo goes on",
        "A=1 export B=2; echo $A$B",
        "A=x\\ ls printenv A",
        "cat <<E\nls $DIR\nE",
        "nosuch",
    ],
)
def test_a_dotted_environment_variable_does_not_change_how_a_shell_command_behaves(run, line):
    assert run(line, {"a.b": "x"}) == run(line, {})


@pytest.mark.parametrize(
    "line", ["env", "exec './a b/env'", "env | sort; exit 3", 'cd "$DIR" && A=1 B="a b" exec env']
)
def test_an_env_var_with_a_dot_in_its_name_is_passed_to_the_first_program_of_a_shell_command(
    run, line
):
    assert "a.b=it's $x" in run(line, {"a.b": "it's $x"})[1]


@pytest.mark.parametrize("line", ["env; false; true", "cd /\nenv | cat\nfalse | true"])
def test_a_job_gets_a_dotted_variable_and_still_ends_at_its_first_failure(line):
    spec = {"env": {"a.b": "it's $x"}}
    command = environment.run_command_script(spec, line, is_strict=True)
    job = f"{environment.export_variables_script(spec)}\nexec {command}"

    done = subprocess.run(["dash", "-c", job], capture_output=True, text=True, check=False)

    assert done.returncode == 1 and "a.b=it's $x" in done.stdout.splitlines()
