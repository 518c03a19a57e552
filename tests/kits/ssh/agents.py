"""A real ssh-agent."""

import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

from tests.kits.waiting import until


class Agent:
    def __init__(self, path, keys):
        self.path = str(path)
        words = ["ssh-agent", "-D", "-a", path]
        self.process = subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        add = ["env", f"SSH_AUTH_SOCK={path}", "ssh-add", *keys]
        until(lambda: not subprocess.run(add, capture_output=True, check=False).returncode, add)

    def end(self):
        self.process.terminate()
        self.process.wait()


@contextmanager
def agent_with(*keys):
    with tempfile.TemporaryDirectory(dir="/tmp") as short:
        agent = Agent(Path(short, "agent"), keys)
        try:
            yield agent
        finally:
            agent.end()
