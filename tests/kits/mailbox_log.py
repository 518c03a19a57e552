"""Collects the mailbox log of a test."""

from contextlib import contextmanager

import loguru

from cluster_reconciler.executors.support.log import logger


class MailboxLog:
    def __init__(self):
        self._entries = []

    def add(self, line):
        self._entries.append(line.record)

    def _with(self, *keys):
        assert logger.complete(60)
        return [entry for entry in self._entries if entry["extra"].keys() & keys]

    @property
    def lines(self):
        return [entry["message"] for entry in self._with("mailbox", "wait")]

    @property
    def records(self):
        return [entry["extra"]["mailbox"] for entry in self._with("mailbox")]

    @property
    def waits(self):
        return [entry["extra"]["wait"] for entry in self._with("wait")]

    def causes(self, node):
        """Return the causes of the node's waits so far.  None is the end of a wait."""
        return [wait.cause for wait in self.waits if wait.node == node]

    def last_wait(self, node):
        """Return the cause of the node's latest wait, followed by what it names."""
        wait = [wait for wait in self.waits if wait.node == node][-1]
        return (wait.cause, *wait.names) if wait.names else wait.cause


@contextmanager
def mailbox_log():
    log = MailboxLog()
    loguru.logger.enable("cluster_reconciler")
    sink = loguru.logger.add(log.add, level="TRACE")
    try:
        yield log
    finally:
        loguru.logger.remove(sink)
