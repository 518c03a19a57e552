"""Lets a test make the driver's plans."""

from cluster_reconciler.actors.driver.planning import SelfCheckingPlanner


def plan_by(monkeypatch, plan):
    """From now on, every driver applies what `plan(state, desired, now)` returns."""

    def decide(self, state, desired, now):
        self.latest = plan(state, desired, now)
        return self.latest

    monkeypatch.setattr(SelfCheckingPlanner, "decide", decide)
