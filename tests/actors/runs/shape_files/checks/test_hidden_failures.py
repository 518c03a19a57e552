"""A notice for a job's command whose failure the shell would hide, with a remedy that works."""

import json
import re
import shlex
import subprocess
import time

import pytest

from cluster_reconciler import Group
from cluster_reconciler.executors.providers.common.strict_shell import strict_arguments
from tests.kits.cli.shape_file_kit import read
from tests.kits.log_kit import logged


def notices(**keys):
    loading = read(json.dumps({"groups": {"w": {"restart": "never", **keys}}}), "json")
    assert loading.loaded and all(one.is_notice for one in loading.cautions)
    return [one.text for one in loading.cautions]


HIDDEN_BY_SH = [
    "false | cat",
    "cd / && A=1 false 2>&1 |\n cat",
    "set -e; false | cat",
    "false | cat || exit 1",
    "expr 0 | grep 0 || exit 1",
    "false\ncat /dev/null",
    "false; echo done",
    "false; exit 0",
    "false | cat\nfalse\necho 'a|b'",
    "false <<EOF\na\nEOF\necho done",
    "for n in 1 2; do expr $n - 1; done",
    "if true; then false; fi; echo done",
    "if false; then :; else false | cat; fi",
]


def succeeds(command, shell=""):
    words = tuple(shell.split())
    argv = [*(words or ["/bin/sh"]), "-c", *strict_arguments(command, words)]
    return subprocess.run(argv, capture_output=True, check=False).returncode == 0


@pytest.mark.process
@pytest.mark.parametrize("shell", ["", "bash", "bash -l"])
@pytest.mark.parametrize("command", HIDDEN_BY_SH)
def test_a_failure_that_fails_the_job_gets_no_notice(command, shell):
    keys = {"shell": shell} if shell else {}

    assert (succeeds(command, shell), notices(command=command, **keys)) == (False, [])


@pytest.mark.process
@pytest.mark.parametrize("script", HIDDEN_BY_SH)
def test_another_shell_or_an_inner_one_gets_a_notice_whose_remedy_works(script):
    command = f"sh -c {shlex.quote(script)}"
    [notice] = {*notices(command=command), *notices(command=script, shell="sh")}
    assert succeeds(command) and succeeds(script, "sh")

    command = command.replace("sh", re.search("use `(.*?)`", notice)[1], 1)

    assert (succeeds(command), notices(command=command)) == (False, [])


@pytest.mark.process
@pytest.mark.parametrize("command", ["false && true\ntrue", "if :; then false && :; fi; true"])
def test_an_and_list_before_the_last_line_gets_a_notice_whose_remedy_works(command):
    [notice] = notices(command=command)
    assert succeeds(command) and "write `;` or a new line in place of `&&`" in notice

    command = command.replace("&&", ";")

    assert (succeeds(command), notices(command=command)) == (False, [])


@pytest.mark.process
@pytest.mark.parametrize(
    "command",
    [
        "false & true & wait",
        "false & p=$!; true & wait $p $!",
        'false & ids+=($!); true & ids+=($!); wait "${ids[@]}"',
        'for a in false true; do $a & ids="$ids $!"; done; wait $ids',
        "for n in 1 2; do false & done\nwait",
        "train() { false; }; train & train & wait",
        "echo a | while read -r n; do false & wait; done",
        "if true; then false & fi; wait",
        "cleanup() { kill $(jobs -p); }; trap cleanup INT; false & true & wait",
    ],
)
def test_a_wait_for_several_programs_gets_a_notice_whose_remedy_works(command):
    [notice] = notices(command=command)
    assert succeeds(command)

    collect, wait = re.search("put `(.*?)`.* wait with `(.*?)`", notice).groups()

    for programs in "false true", "true false", "true true":
        command = f"for a in {programs}; do $a & {collect}; done; {wait}"
        assert succeeds(command) == succeeds(command, "sh") == ("false" not in programs)
        assert notices(command=command) == []


@pytest.mark.process
def test_a_pipe_in_the_background_gets_a_notice_whose_remedy_works():
    rest = "p=$!; while kill -0 $p; do sleep 0.01; done; wait $p"
    [notice] = notices(command=f"false | tee /dev/null & {rest}")

    remedy = re.search("as in `(.*?)`", notice)[1]

    command = f"{remedy.replace('a |', 'false |').replace('log', '/dev/null')} {rest}"
    assert (succeeds(command), notices(command=command)) == (False, [])


@pytest.mark.parametrize("saving", ["ids[0]=$!; p=${ids[0]}", "export p=$!", "echo started; p=$!"])
def test_a_pipe_in_the_background_gets_a_notice_however_its_id_is_saved(saving):
    [notice] = notices(command=f"watch & w=$!; train | tee log & {saving}; wait $p; kill $w")

    assert "put the pipe in braces" in notice


@pytest.mark.parametrize(
    "command",
    [
        "train --only 'a|b' \"c;d\" e\\;f # g | h; i",
        "train || report",
        "prepare && train &&\n  report\n",
        "train \\\n  --fast;",
        "set -eu\nprepare\ntrain",
        "cd x\nexport A=1 B=$(a | b; c)\nC=${D:-;}\n. venv/bin/activate\nmkdir -p out; train",
        "python - <<'EOF'\na = 1 | 2; b()\nc()\nEOF\n",
        "echo y | train",
        "train | head -n 3",
        "serve & train",
        "sleep 9 & wait",
        "serve | tee log & train & wait $!",
        "cleanup() { kill $(jobs -p); wait; }; trap cleanup EXIT; serve & train",
        "set -e; serve | tee log & s=$!; train; kill $s; wait $s || true",
        "serve | tee log &\ntrain &\nwait $!",
        "case $A in a|b) train & p=$!;; esac; wait $p",
        "pip list | grep torch || pip install torch",
        "set -e; for n in 1 2; do [ -e $n ] && continue; train; done",
        "pause() { sleep 9 & wait; }; pause",
        "set +e +o pipefail; train & train & wait",
        "train | tee log || true",
        "if probe && count; then train; elif probe; then resume; else report; fi",
        "prepare || exit\ntrain",
        "train; code=$?; report; exit $code",
        "if probe | count; then\n  train\nelse\n  report\nfi",
        "case $A in a|b) train;; *) report;; esac",
        "train >| log",
        "nvidia-smi; which python; uname -a\nrm -rf out; train",
        "exec >log 2>&1; train",
        "train; exit",
        "sh -ec 'prepare; train'",
        "bash -eo pipefail -c 'train | tee log; report'",
        "sh -c 'train | tee log' || true",
        "python -c 'a = 1 | 2; b()'",
    ],
)
def test_a_shell_command_that_propagates_its_failures_gets_no_notice_about_ignored_exit_codes(
    command,
):
    assert notices(command=command) == notices(command=command, shell="sh") == []


@pytest.mark.parametrize(
    ("keys", "remedy"),
    [
        ({"command": "exec sh", "args": ["-c", "train | tee log"]}, "`sh` ignores"),
        ({"command": "/bin/bash -lc 'train | tee log'"}, "`/bin/bash` ignores"),
        ({"command": "sh -c 'train; report'", "shell": "bash -e"}, "`sh` ignores"),
    ],
)
def test_validation_detects_ignored_exit_codes_inside_a_nested_shell_script(keys, remedy):
    [notice] = notices(**keys)

    assert remedy in notice


@pytest.mark.parametrize("command", ["[[" * 20_000, "cat <<a " * 1200], ids=["long", "deep"])
def test_the_check_for_ignored_shell_exit_codes_is_fast_on_huge_commands(command):
    began = time.process_time()

    assert notices(command=f"echo; {command}") == []
    assert time.process_time() - began < 2


@pytest.mark.filterwarnings("error")
def test_defining_a_group_in_python_logs_a_warning_if_a_shell_pipe_would_hide_the_commands_failure():
    with logged("WARNING") as lines:
        Group("w", command="sh -c 'train | tee log'", restart="never")

    assert ["bash -eo pipefail" in line for line in lines] == [True]


def test_validation_reports_ignored_exit_codes_in_a_services_setup_but_not_in_its_main_command():
    [notice] = notices(restart="always", setup="fetch && build; test", command="a && b; serve &")

    assert "`&&`" in notice


@pytest.mark.parametrize("shell", ["bash -leo pipefail", "fish", "python3"])
def test_the_warning_about_ignored_exit_codes_is_skipped_for_shells_that_stop_on_errors_or_are_unknown(
    shell,
):
    assert notices(command="a | b; c", shell=shell) == []
