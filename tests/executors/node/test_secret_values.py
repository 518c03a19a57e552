"""Which inherited variables and `.env` values a node masks, and which stay readable."""

import os

import pytest

from cluster_reconciler.executors.node.secret_values import env_file_secrets, unlisted_secrets

RANDOM = "MadeUp0x7Qz9Lk2Vb8Nw4Rt6Yp"


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("OPENAI_API_KEY", "made-up-key"),
        ("DB_PASSWORD", "made up words"),
        ("HF_TOKEN_2", "made-up-token"),
        ("AWS_SECRET_ACCESS_KEY", f"/{RANDOM}"),
        ("WANDB_KEY", "0123456789abcdef" * 2 + "01234567"),
        ("SLACK_WEBHOOK_URL", "https://example.invalid/made-up"),
        ("DATABASE_URL", "postgres://ada:made-up-word@db/runs"),
        ("ANYTHING", "sk-made-up-0000000000000000"),
        ("ANYTHING", RANDOM),
    ],
)
def test_a_variable_that_looks_like_a_secret_is_masked(name, value):
    assert value in unlisted_secrets([(name, value)])


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("DB_PASSWORD", "1234"),
        ("DB_PASSWORD", "12345678"),
        ("API_KEY", "test"),
        ("LOSS_PER_TOKEN", "1.2345e-05"),
        ("MONITOR_KEY", "val_loss"),
        ("TOKENIZER", "bert-base-uncased"),
        ("EOS_TOKEN", "<|endoftext|>"),
        ("SSH_PRIVATE_KEY", "/etc/keys/id_ed25519"),
        ("GOOGLE_APPLICATION_CREDENTIALS", "keys/account.json"),
        ("S3_KEY", "datasets/imagenet/train-00001.tar"),
        ("TMPDIR", f"/scratch/{RANDOM}"),
        ("MLFLOW_RUN_ID", "0123456789abcdef" * 2),
        ("CONDA_DEFAULT_ENV", "hf-finetuning-experiments"),
        ("MODEL", "Wav2Vec2ForSequenceClassification"),
    ],
)
def test_numbers_short_values_paths_and_settings_stay_readable(name, value):
    assert not unlisted_secrets([(name, value)])


def test_the_usual_env_files_and_their_forms_of_assignment_are_read(tmp_path):
    (tmp_path / "app").mkdir()
    (tmp_path / ".env").write_bytes(
        b"\xef\xbb\xbfA_TOKEN=made-up-1 # why\r\nnot a line \xff\n# B_TOKEN=a-comment\nLR=0.001\n"
    )
    (tmp_path / ".env.local").write_text("export A_TOKEN = 'made-up-2'\nURL=db://a:made-up-3@b")
    (tmp_path / "keys.env").write_text('A_SECRET="made-up-4\nmade-up-5\\nmade-up-6"')
    (tmp_path / "app/.env").write_text("A_TOKEN=made-up-7")
    (tmp_path / ".env-prod").write_text("A_TOKEN=made-up-8")

    found = env_file_secrets(str(tmp_path))

    assert found >= {f"made-up-{number}" for number in range(1, 9)}
    assert all("made-up" in text for text in found)


def test_a_pipe_a_virtual_environment_or_a_missing_folder_has_no_secrets(tmp_path):
    (tmp_path / ".env").mkdir()
    os.mkfifo(tmp_path / ".env.local")

    assert not env_file_secrets(str(tmp_path))
    assert not env_file_secrets(str(tmp_path / "missing"))
