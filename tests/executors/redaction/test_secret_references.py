"""References to secrets are read, and secrets are masked in texts."""

import os

import pytest

from cluster_reconciler.executors.redaction.secret_references import (
    ReferenceUnresolved,
    looks_like_secret,
    mask,
    resolve,
    resolve_env,
)
from cluster_reconciler.executors.redaction.secret_words import (
    line_without_secrets,
    mask_secret_arguments,
    node_secrets_to_mask,
    redact_excerpt,
    with_secrets_masked,
)
from cluster_reconciler.messages import BootSpec


def test_env_and_file_references_are_resolved_and_plain_values_are_unchanged(tmp_path, monkeypatch):
    monkeypatch.setenv("KEY", "x")
    (tmp_path / "key").write_bytes("gehe\u00efm \r\n".encode())
    values = ("hello", "", "env:KEY", f"file:{tmp_path / 'key'}")
    assert [resolve(value) for value in values] == ["hello", "", "x", "gehe\u00efm "]


def test_one_error_lists_every_secret_whose_env_var_or_file_is_missing_and_reveals_no_values(
    monkeypatch,
):
    monkeypatch.setenv("THERE", "the-secret")
    monkeypatch.delenv("MISSING", raising=False)
    env = {"A": "env:MISSING", "B": "file:/nowhere/at/all", "C": "env:THERE"}
    with pytest.raises(ReferenceUnresolved) as refused:
        resolve_env(env)
    said = refused.value.reason
    assert "env A = env:MISSING: the variable MISSING is not set" in said
    assert "env B = file:/nowhere/at/all: cannot be read: No such file" in said
    assert "the-secret" not in said


@pytest.mark.parametrize("text", ["env:", "env:A=B", "env:prod,team:ml", "file:", "plain-env:"])
def test_a_value_that_only_resembles_a_reference_to_a_secret_is_left_unchanged(text):
    assert resolve(text) == text


def test_an_env_value_marked_as_plain_text_is_redacted_only_if_it_looks_like_a_secret(
    monkeypatch,
):
    monkeypatch.setenv("M", "bert")
    env = {"URI": "literal:file:./runs", "MODEL": "plain-env:M", "PASSWORD": "literal:env:hunter2"}

    values = resolve_env(env)

    assert values == {"URI": "file:./runs", "MODEL": "bert", "PASSWORD": "env:hunter2"}
    assert node_secrets_to_mask(BootSpec(env=env), values) == ("env:hunter2",)
    with pytest.raises(ReferenceUnresolved, match='put "literal:" before it'):
        resolve_env({"URI": "file:./absent"})


@pytest.mark.parametrize("name", ["", "pipe", "huge", "bytes", "nul"])
def test_a_secret_cannot_be_read_from_a_folder_a_pipe_a_large_file_or_a_binary_file(tmp_path, name):
    os.mkfifo(tmp_path / "pipe")
    for file, content in (("huge", b"x" * 70_000), ("bytes", b"\xff\xfe"), ("nul", b"a\0b")):
        (tmp_path / file).write_bytes(content)
    with pytest.raises(ReferenceUnresolved):
        resolve(f"file:{tmp_path / name}")


def test_a_byte_order_mark_is_no_part_of_a_secret(tmp_path):
    (tmp_path / "key").write_text("the-secret\r\n", "utf-8-sig")

    assert resolve(f"file:{tmp_path}/key") == "the-secret"


def test_secrets_read_from_environment_variables_are_hidden_from_repr_and_str(monkeypatch):
    monkeypatch.setenv("KEY", "the-secret")
    resolved = resolve_env({"KEY": "env:KEY", "GREETING": "hello"})
    assert dict(resolved) == {"KEY": "the-secret", "GREETING": "hello"}
    assert "the-secret" not in f"{resolved!r} {resolved}"


def test_a_plain_text_password_in_the_env_setting_is_recognized_as_a_secret_to_redact():
    env = {"DB_PASSWORD": "hunter2", "GREETING": "hello", "MAX_TOKENS": "4096", "K": "env:K"}
    resolved = {**env, "K": "the-secret"}
    assert node_secrets_to_mask(BootSpec(env=env), resolved) == ("hunter2", "the-secret")


def test_masking_replaces_longer_secrets_first_and_leaves_very_short_secrets_visible():
    assert mask("abcdefgh abcd ab", ["abcd", "abcdefgh", "ab"]) == "*** *** ab"


LOOK_LIKE_SECRETS = (
    "sk-proj-" + "a1B2c3D4e5F6g7H8",
    "ghp_" + "A1b2C3d4E5f6G7h8I9j0K1l2",
    "AKIA" + "ABCDEFGHIJKLMNOP",
    "-----BEGIN RSA PRIVATE KEY-----\nMII",
    "postgres://me:hunter2@db/x",
    "dGhpcyBpcyBub3Qgc2VjcmV0IGJ1dCBsb29rcw0x",
    "9f86d081884c7d659a2feaa0c55ad015",
    "PurpleMonkeyDishwasher42",
    "XkqZrtw7PlmVbnQwzHjkd",
)
DO_NOT = (
    "",
    "hello",
    "env:API_KEY",
    "file:/run/secrets/key",
    "/usr/local/lib/python3.11/site-packages",
    "https://example.org/a/b?c=d",
    "postgres://me@db/x",
    "123e4567-e89b-12d3-a456-426614174000",
    "a sentence of several words, 42 of them",
    "meta-llama/Llama-3.1-8B-Instruct",
    "HalfCheetahBulletEnv-v0",
    "MsPacmanNoFrameskip-v4",
    "ALE/MontezumaRevenge-v5",
    "Wav2Vec2ForSequenceClassification",
    "runs/InvertedDoublePendulum_seed1",
)


def test_literals_that_look_like_secrets_are_recognised():
    assert [each for each in (*DO_NOT, *LOOK_LIKE_SECRETS) if looks_like_secret(each)] == [
        *LOOK_LIKE_SECRETS
    ]


def test_secret_detection_takes_the_variable_name_into_account():
    values = [("hunter2", "DB_PASSWORD"), ("hunter2", "GREETING"), ("4096", "MAX_TOKENS")]
    values += [("env:X", "DB_PASSWORD"), ("8839201775", "DB_PASSWORD"), ("4096", "PASSWORD_LENGTH")]
    assert [looks_like_secret(*value) for value in values] == [True, *[False] * 3, True, False]


WITHOUT_SECRETS = (
    "python3 -m http.server 0 --bind 127.0.0.1",
    "while :; do echo the token is ready, it is $(date); sleep 1; done",
    'serve --password "$PASSWORD" --token ${TOKEN} --max-tokens 4096',
    "curl -H 'Authorization: Bearer $TOKEN' x",
    "docker run -u 1000:1000 image:tag@sha256:abc",
    "serve --token-file /run/token --password-path x",
    'API_KEY = "env:KEY"',
    "API_KEY:env:KEY token-server:latest",
    "docker run -p80:80 x -p 80; ssh -p22 x",
    '"a' + '\\": \\"b' * 20 + '..."',
    "mysql -p db; mysql -h x -P 3306; mysql -p$PW db",
    'args = ["--verbose", "--port", "80"]',
)


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("serve --password hunter2 -v", "serve --password *** -v"),
        ("serve --api-key=hunter2", "serve --api-key=***"),
        ("serve --token 'hun ter2'", "serve --token '***'"),
        ('TOKEN="hun ter2" serve', 'TOKEN="***" serve'),
        ("sh -c 'export DB_PWD=\"hun ter2\"'", "sh -c 'export DB_PWD=\"***\"'"),
        ("TOKEN='hunter2 unclosed", "TOKEN='***"),
        ("curl -H 'Authorization: Bearer hunter2' x", "curl -H 'Authorization: Bearer ***' x"),
        ("curl -H 'Authorization: hunter2' x", "curl -H 'Authorization: ***' x"),
        ('"X-Api-Key": "hunter2",', '"X-Api-Key": "***",'),
        ("Bearer hunter2", "Bearer ***"),
        ("curl -u me:hunter2 x", "curl -u me:*** x"),
        ("git clone https://me:hunter2@host/x", "git clone ***"),
        ("redis://:hunter2@host/0", "***"),
        ("scp me:hunter2@host", "scp me:***@host"),
        ('args = ["--secret", "hunter2"]', 'args = ["--secret", "***"]'),
        ("API_KEY: hunter2 # mine", "API_KEY: *** # mine"),
        ("curl -H 'Cookie: session=hunter2; b=c' x", "curl -H 'Cookie: ***' x"),
        ("curl 'https://s/x?X-Amz-Signature=hunter2'", "curl 'https://s/x?X-Amz-Signature=***'"),
        ("curl 'https://s/x?sig=hunter2&a=b#c'", "curl 'https://s/x?sig=***&a=b#c'"),
        ("X-Amz-Signature=hunter2&a=b", "X-Amz-Signature=***&a=b"),
        ("https://s/x?token=hunter2&api_key=hunter2&n=1", "https://s/x?token=***&api_key=***&n=1"),
        ("PASSWORD='hun&ter=2' serve", "PASSWORD='***' serve"),
        ("PW=hunter2 serve", "PW=*** serve"),
        ("env: {API_KEY:hunter2}", "env: {API_KEY:***}"),
        ("TOKEN:hunter2", "TOKEN:***"),
        ("login hunter2 --password hunter2", "login *** --password ***"),
        ("mysql -u root -phunter2 db", "mysql -u root -p*** db"),
        ("mysqldump -h db -p'hunter2' x", "mysqldump -h db -p'***' x"),
        ("sshpass -phunter2 ssh -p22 x", "sshpass -p*** ssh -p22 x"),
        ("{'args': ['--password', 'hunter2']}", "{'args': ['--password', '***']}"),
        *((text, text) for text in WITHOUT_SECRETS),
    ],
)
def test_substrings_that_look_like_secrets_are_masked_in_free_text(text, shown):
    assert with_secrets_masked(text) == shown


def test_the_values_of_command_line_flags_such_as_token_and_secret_are_redacted():
    words = ["--token", "hunter2", "--verbose", "-u", "me:hunter2", "Bearer", "hunter2", "--port"]
    words += ["80", "--password", "--secret", "$S", "--token-file", "/x", "--secret=hunter2"]
    assert mask_secret_arguments(words) == (
        "--token",
        "***",
        "--verbose",
        "-u",
        "me:***",
        "Bearer",
        "***",
        "--port",
        "80",
        "--password",
        "--secret",
        "$S",
        "--token-file",
        "/x",
        "--secret=***",
    )


def test_the_dash_p_value_is_masked_for_mysql_but_not_for_other_programs():
    words = ("/bin/mysql", "-h", "x", "-phunter2", "-p")
    assert mask_secret_arguments(words) == ("/bin/mysql", "-h", "x", "-p***", "-p")
    assert mask_secret_arguments(("nc", "-p80")) == ("nc", "-p80")


@pytest.mark.parametrize(
    ("before", "line", "shown"),
    [
        ('args = ["--password",', '"hunter2", 3]', '"***", 3]'),
        ("{'args': ['--password',", "'hunter2', 3]", "'***', 3]"),
        ("- --password", "- hunter2", "- ***"),
        ("- --port", "- 80a", "- 80a"),
        ("- --password", "- env:X", "- env:X"),
    ],
)
def test_a_secret_is_redacted_even_if_its_command_line_flag_is_at_the_end_of_the_previous_line(
    before, line, shown
):
    assert line_without_secrets(line, before) == shown


def test_a_secret_detected_in_a_command_line_is_also_masked_where_other_text_repeats_it():
    line = "curl 'https://s/x?sig=hunter2&a=b'"
    assert redact_excerpt("hunter2 at a", line, with_secrets_masked(line)) == "*** at a"
