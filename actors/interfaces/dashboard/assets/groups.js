// The groups of a run, each with its numbers, its actions and, if it is large, a map of its nodes.

import { actionButton, restart, scale } from "./actions.js";
import { h } from "./dom.js";
import { counted, dollars, number, sum, valuesOf } from "./format.js";
import { waitsAsPlanned } from "./health.js";
import { nodeMap } from "./map.js";
import { plain } from "./terminal.js";
import { badge, legend, prose } from "./widgets.js";

const MAP_FROM = 25;
const SET_ASIDE = { failing: "bad", budget_spent: "off" };

export function groups(status) {
  const hasMaps = status.nodes.length >= MAP_FROM;
  return status.groups.length > 0 && h("section.box.groups", { "aria-label": "Groups" },
    status.groups.map((group) =>
      h("div.group", { key: group.group },
        h("h3", group.group),
        h("span.about", about(group)),
        legend(group.nodes, { wait: waitOf(group) }),
        rateOf(group),
        status.run.state === "running" && group.provider && h("span.buttons",
          group.count > 0 && actionButton("Restart", restart(group.group), `Restart ${group.group}`),
          !group.nodes.some(valuesOf) && actionButton("Scale", scale(group), `Scale ${group.group}`)),
        group.providers?.length > 0 && h("ul.entries", { "aria-label": `Providers of ${group.group}` },
          group.providers.map((entry) => entryLine(entry, group, status))),
        hasMaps && group.nodes.length > 0 && nodeMap(group.nodes, status.nodes.length))));
}

function about(group) {
  if (group.nodes.some((node) => node.is_pool)) return `${counted(group.nodes.length, "reused machine")} · ${group.nodes[0].provider}`;
  if (!group.provider) return "being removed";
  const size = counted(group.count, group.is_job && !group.together ? "job" : "node");
  const differs = group.count === group.count_in_file ? "" : ` (${group.count_in_file} in the file)`;
  // A resumed run may keep results from another provider.
  const used = [...new Set(group.nodes.map((node) => node.provider).filter(Boolean))].join(", ");
  const where = group.providers?.length ? counted(group.providers.length, "provider") : used || group.provider;
  return `${group.together ? "gang of " : ""}${size}${differs} · ${where}`;
}

/** One entry of a job's list of providers.  Its state is known only while a reconciler answers. */
function entryLine(entry, { nodes }, { isLive }) {
  const count = (state) => nodes.filter((node) => node.provider === entry.provider && node.state === state).length;
  const tasks = ["running", "succeeded", "failed"].filter(count).map((state) => `${number(count(state))} ${state}`);
  const tone = isLive && entry.state ? (SET_ASIDE[entry.state] ?? (count("running") ? "ok" : "wait")) : "off";
  return h("li", { key: entry.provider },
    badge(tone, entry.provider),
    h("span", tasks.join(", ")),
    h("span.note", isLive && prose(plain(entry.text))));
}

function waitOf({ nodes }) {
  const queued = nodes.filter((node) => node.tone === "wait");
  if (queued.some((node) => node.wait_kind === "provider")) return null; // The lines of the entries say why.
  return queued.length > 0 && queued.every(waitsAsPlanned) && h("span.planned", `· ${queued.length > 1 ? "each " : ""}${queued[0].why}`);
}

function rateOf({ nodes }) {
  const rate = sum(nodes, (node) => node.price);
  return rate > 0 && h("span.rate", `${dollars(rate)} per hour`);
}
