"""A login program that prints a prompt and waits, until the user has logged in.

The prompt has the two parts that int128/kubelogin prints for a device code (its issue 717).
"""

from pathlib import Path

CODE, URL = "QTB-VRB-LGN", "https://id.invalid/device"
PROMPT = (
    f"Please enter the following code when asked in your browser: {CODE}\n"
    f"Please visit the following URL in your browser: {URL}\n"
)


class LoginProgram:
    """Once the user is logged in, the program at `path` runs its arguments."""

    def __init__(self, folder, prompt=PROMPT, stream=2):
        self.path, self._token = Path(folder, "sso"), Path(folder, "sso.token")
        self._prompts = Path(folder, "sso.prompts")
        self._prompts.touch()
        Path(folder, "sso.text").write_text(prompt)
        self.path.write_text(
            '#!/bin/sh\n[ -e "$0.token" ] && exec "$@"\n'
            f'cat "$0.text" >&{stream}; echo $$ >> "$0.prompts"; exec sleep 1000\n'
        )
        self.path.chmod(0o755)

    def prompts(self):
        """Return the pid of each start that has prompted."""
        return self._prompts.read_text().split()

    def log_in(self):
        self._token.touch()

    def expire(self):
        self._token.unlink()
