// What has happened in a run, newest first.

import { get, runPath } from "./api.js";
import { h } from "./dom.js";
import { useFeed } from "./feeds.js";
import { clock } from "./format.js";
import { href } from "./route.js";
import { plain } from "./terminal.js";
import { empty, icon, placeholder } from "./widgets.js";

const TONES = {
  failed: "bad", given_up: "bad", blocked: "bad", budget_spent: "bad", retry: "warn", warning: "warn",
  ready: "ok", converged: "ok", succeeded: "done", fetched: "done", finished: "done",
};

export function events({ run }) {
  const feed = useFeed(["events", run.id], () => get(runPath(run.id, "events"), { tail: 300 }), { every: 2000 });
  if (!feed.data || feed.error) return placeholder(feed);
  // Among jobs this comes with each start and end, also after a failure, and tells nothing.
  const shown = feed.data.events.filter((event) => !(run.jobs && event.kind === "converged"));
  if (!shown.length) return empty("Nothing has happened yet.");
  return h("ol.events", { "aria-label": "Events", tabindex: 0 }, shown.toReversed().map((event) =>
    h("li", { key: `${event.at} ${event.node} ${event.text}` },
      h("time", clock(event.at)),
      icon(TONES[event.kind] ?? "off"),
      event.node ? h("a", { href: href({ node: event.node }) }, event.node) : h("span.note", "run"),
      h("span", plain(event.text)))));
}
