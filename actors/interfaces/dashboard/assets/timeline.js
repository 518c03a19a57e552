// What each node has done over time: as bars on one axis, and as a list for a single node.

import { get, runPath } from "./api.js";
import { h } from "./dom.js";
import { useFeed } from "./feeds.js";
import { clock, secondsBetween, span } from "./format.js";
import { NAME, STATE } from "./nodes.js";
import { inView, rows } from "./rows.js";
import { plain } from "./terminal.js";
import { empty, icon, percent, placeholder } from "./widgets.js";

const PHASES = {
  queued: "queued", booting: "booting", setup: "setup", running: "running", finishing: "finishing",
  stopping: "stopping", backoff: "waiting to restart",
};
const ENDS = { failed: "bad", succeeded: "done", cancelled: "off" };
const MOST_BARS = 200;
const MOST_STEPS = 8;

function usePhases(purpose, { run }, names) {
  const load = () => get(runPath(run.id, "timeline"), { node: names });
  return useFeed(["timeline", run.id, purpose], load, { every: 2000, wants: names.join() });
}

/** The times between which the phases lie.  Without a reconciler, nobody knows how one goes on. */
function axisOf(phases, { now }, status) {
  const last = phases.reduce((most, { start, end }) => Math.max(most, Date.parse(end ?? (status.isLive ? now : start))), 0);
  const first = phases.reduce((least, { start }) => Math.min(least, Date.parse(start)), last);
  return { first, last, at: (time) => (new Date(time ?? last) - first) / Math.max(1, last - first) };
}

function bars(phases, axis) {
  const shown = phases.slice(-MOST_BARS);
  return h("div.bars", { role: "img", "aria-label": shown.slice(-MOST_STEPS).map((each) => describe(each, axis)).join("; ") },
    shown.map((each) =>
      h("i", {
        class: `phase-${each.phase}`, title: `${clock(each.start)} ${describe(each, axis)}`,
        style: { left: percent(axis.at(each.start)), width: percent(axis.at(each.end) - axis.at(each.start)) },
      })),
    shown.filter((each) => each.outcome in ENDS).map((each) =>
      h("b", { title: describe(each, axis), style: { left: percent(axis.at(each.end)) } },
        icon(ENDS[each.outcome]))));
}

const lengthOf = (phase, axis) => span(secondsBetween(phase.start, phase.end ?? axis.last));

const endOf = ({ outcome, text }) => [!text.startsWith(outcome) && outcome, plain(text)].filter(Boolean).join(": ");

const describe = (each, axis) =>
  [`${PHASES[each.phase]} for ${lengthOf(each, axis)}`, endOf(each)].filter(Boolean).join(", ");

export function timeline(status, nodes) {
  const feed = usePhases("all", status, inView(nodes).shown.map((node) => node.node));
  const known = new Map(Object.entries(feed.data?.nodes ?? {}));
  const phases = [...known.values()].flat();
  const axis = phases.length > 0 && axisOf(phases, feed.data, status);
  const ticks = axis && [0, 1, 2, 3, 4].map((n) => h("span", clock(axis.first + (n * (axis.last - axis.first)) / 4)));
  return [
    feed.error && placeholder(feed),
    rows("Timeline", nodes, [
      NAME, STATE, { name: "track", title: h("div.ticks", ticks), cell: ({ node }) => axis && bars(known.get(node) ?? [], axis) },
    ]),
    h("p.legend.key",
      Object.entries(PHASES).map(([phase, word]) => h("span", h("i", { class: `phase-${phase}` }), word)),
      feed.data?.dropped && h("span", "Earlier phases are no longer kept.")),
  ];
}

export function history(status, name) {
  const feed = usePhases(`of ${name}`, status, [name]);
  if (!feed.data) return placeholder(feed);
  const phases = Object.values(feed.data.nodes).flat();
  if (!phases.length) return empty("No events of this node are kept.");
  const axis = axisOf(phases, feed.data, status);
  return [
    bars(phases, axis),
    h("ol.steps", phases.slice(-MOST_STEPS).map((each) =>
      h("li", { key: `${each.start} ${each.phase}` },
        h("time", clock(each.start)),
        h("i", { class: `phase-${each.phase}` }),
        h("span", PHASES[each.phase], each.outcome && h("span.outcome", { class: each.outcome, title: endOf(each) }, ` · ${endOf(each)}`)),
        h("span.note", lengthOf(each, axis))))),
  ];
}
