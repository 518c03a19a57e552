"""A plug-in that sells three machines, and whose table says what is wrong with it."""

import threading

from cluster_reconciler.executors.machines import Throttled, Traits
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.renting import Finding, Offer
from tests.kits.waiting import DEADLINE_S

STOCK = (
    Offer("a", 0.40, "1x RTX 4090", "Oslo", details={"traffic": "$0.01/GB"}),
    Offer("b", 0.50, "1x RTX 4090", "Lima"),
    Offer("c", 0.90, "1x A100", "Oslo", is_spot=True),
)
calls = []
"""Each call that would rent, and each `close`."""
both_ask = threading.Barrier(2)
answer = threading.Event()


class Silent:
    """A plug-in with the four methods alone."""

    def create(self, *order):
        calls.append("create")
        raise ProviderError("nothing may be rented")

    def list(self, tags):
        return []

    def address(self, machine):
        return None

    def destroy(self, machine):
        return True


class Shop(Silent):
    traits = Traits(sells=True)
    rent = Silent.create

    def __init__(self, token="", mood=""):
        self.token, self.mood = token, mood

    def offers(self, shape):
        if self.mood == "hangs":
            answer.wait(DEADLINE_S)
        if self.mood == "busy":
            self.mood = ""
            raise Throttled("too many requests", retry_after=0.01)
        if self.mood == "closed":
            raise Throttled("too many requests", retry_after=3600)
        if self.mood == "types":
            return [Offer("large", 2.0, is_single=False), Offer("small", 1.0, is_single=False)]
        if self.mood == "unpriced":
            return [Offer("a", None)]
        limit = float(shape.options.get("max_price", "inf"))
        if fit := [offer for offer in STOCK if offer.price <= limit]:
            return fit
        raise ProviderError(f"no offer costs at most {limit}; raise max_price")

    def diagnose(self, groups):
        if self.mood == "hangs":
            answer.wait(DEADLINE_S)
        if self.mood == "meets":
            both_ask.wait(DEADLINE_S)
        if self.mood == "raises":
            raise KeyError(self.token)
        if self.mood == "refuses":
            return [Finding("credentials", "error", f"{self.token} is refused", "make a new one")]
        return [Finding("credentials", "ok", "the token is accepted")]

    def close(self):
        calls.append("close")
