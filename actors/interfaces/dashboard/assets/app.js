// The frame of the page: chooses what to show, and says whether that is live.

import { acceptedToast } from "./actions.js";
import { get, hasToken, runPath } from "./api.js";
import { closeDialog, dialog } from "./dialog.js";
import { h, onRedraw, redraw, render } from "./dom.js";
import { dropFeeds, expireFeeds, isFresh, loadDueFeeds, sweepFeeds, useFeed } from "./feeds.js";
import { clock, sentence } from "./format.js";
import { judged } from "./health.js";
import { onKey, showKeys } from "./keys.js";
import { panel } from "./panel.js";
import { go, href, route, takeToken } from "./route.js";
import { clearSelection } from "./rows.js";
import { runPage } from "./run.js";
import { runsPage } from "./runs.js";
import { themeButton } from "./theme.js";
import { badge, empty, notice, prose } from "./widgets.js";

const REPEATED_MS = 5000;
let hasJustArrived = takeToken();
let shownRun;

async function loadRuns() {
  const { runs, chosen, troubles } = await get("runs");
  if (hasJustArrived && chosen) go({ run: chosen }, { replace: true });
  hasJustArrived = false;
  return runs.map((run) => ({ ...run, trouble: troubles[run.id] }));
}

/** The server asks a large run less often, and repeats its answer in between. */
async function loadRun(run, before) {
  const status = await get(runPath(run));
  const since = before?.at === status.at ? before.since : Date.now();
  return { ...judged(status), since };
}

function page() {
  if (!hasToken()) return locked("This address has no token.");
  const { run, node } = route();
  const feed = run ? useFeed(["run", run], (before) => loadRun(run, before)) : useFeed(["runs"], loadRuns, { every: 2000 });
  feed.paused = feed.error?.status === 401;
  if (feed.paused) return locked("The token is wrong, or that of an earlier dashboard.");
  const status = run ? feed.data : null;
  const isStale = Boolean(feed.data) && !isFresh(feed);
  const failing = status?.tones.get("bad");
  document.title = [status && `${failing && !isStale ? `(${failing}) ` : ""}${status.run.name}`, "cluster-reconciler"].filter(Boolean).join(" · ");
  return [
    bar(run && (status?.run.name ?? run), liveness(feed, status)),
    h("div.outage", { role: "alert" }, outage(feed)),
    h("div.layout", { class: isStale && "stale" },
      h("main", { key: run ?? "" }, feed.data ? (run ? runPage(status, !isStale) : runsPage(feed.data)) : !feed.error && empty("Loading…")),
      status && node && panel(status, node)),
    dialog(status),
    acceptedToast(run),
  ];
}

const bar = (name, state) =>
  h("header.bar",
    h("nav", { "aria-label": "Place" },
      h("span.brand", h("img", { src: "/assets/icon.svg", alt: "" }), h("span", "cluster-reconciler")),
      h("a", { href: href({}, {}) }, "Runs"),
      name && h("span.here", name)),
    h("span.liveness", state),
    h("button.quiet.keys", { onclick: showKeys }, "Keys"),
    themeButton());

function liveness(feed, status) {
  if (feed.error) return badge("bad", "Not live");
  if (!isFresh(feed)) return badge("wait", feed.at ? `As of ${clock(feed.at)}` : "Connecting");
  if (status?.run.state === "ended") return badge("off", "Ended");
  if (status && !status.isLive) return badge("bad", "Not live");
  const isRepeated = status && Date.now() - status.since > REPEATED_MS;
  return isRepeated ? badge("wait", `As of ${clock(status.at)}`) : badge("ok", "Live");
}

function outage({ error, at }) {
  if (!error) return null;
  const age = at ? `What you see is from ${clock(at)}. ` : "";
  if (error.status !== 0) return notice("bad", `${sentence(error.message)}.`, age);
  return notice("bad", error.message, `${age}Your runs do not depend on it. Run \`cluster-reconciler dashboard\` again, and open the address that it prints.`);
}

const locked = (title) => [
  bar(),
  h("div.locked", { role: "alert" },
    h("h1", title),
    h("p", prose("Open the whole address that `cluster-reconciler dashboard` has printed, with the part after `#token=`."))),
  dialog(null),
];

onRedraw(() => {
  // Other runs have nodes of the same names, which a leftover selection would offer to cancel.
  if (route().run !== shownRun) clearSelection();
  shownRun = route().run;
  render(document.body, page());
  sweepFeeds();
});
addEventListener("hashchange", () => {
  closeDialog();
  hasJustArrived = takeToken();
  if (hasJustArrived) dropFeeds();
  redraw();
});
addEventListener("keydown", onKey);
addEventListener("resize", redraw);
document.addEventListener("visibilitychange", expireFeeds);
setInterval(loadDueFeeds, 200);
// Data grows stale without any event.
setInterval(() => document.hidden || redraw(), 2000);
redraw();
