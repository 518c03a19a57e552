"""Counts the user's requests, each of which gives every paused login of this process one try."""

count = 0


def request_login_try() -> None:
    """Let each login that is backing off, or has stopped, be tried once more without delay."""
    global count  # noqa: PLW0603 - the backoffs belong to the whole process
    count += 1
