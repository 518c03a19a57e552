// The table of nodes, and the filter that it shares with the timeline.

import { h } from "./dom.js";
import { filterBox, parseFilter, useSelected } from "./filter.js";
import { bytes, cores, counted, dollars, number, secondsBetween, span, valuesOf } from "./format.js";
import { oldCodeOf, staleOf, TONES } from "./health.js";
import { useLastLines } from "./logs.js";
import { go, route } from "./route.js";
import { MOST_ROWS, rows } from "./rows.js";
import { plain } from "./terminal.js";
import { choice, empty, meter, nodeBadge, placeholder } from "./widgets.js";

const LOOPBACK = "127.0.0.1";
const MOST_FOLLOWED = 8;
const tagOf = (node) => (staleOf(node) ? "stale" : oldCodeOf(node) ? "older code" : "");

/** What the filter searches. */
export const searchedText = (status, node) =>
  `${node.node} ${valuesOf(node)} ${node.state} ${node.host ?? ""} ${status.listsProviders ? node.provider : ""} ${node.why} ${tagOf(node)}`;

/** The filter's controls, and `view` of the nodes that pass it. */
export function filtered(status, view) {
  const { show = "", cause } = route();
  const { select, matches } = parseFilter();
  const selected = select && useSelected(status, select);
  const isPending = selected && (selected.error || !selected.data);
  const shared = cause && status.nodes.find((node) => node.node === cause)?.cause;
  const nodes = isPending ? [] : status.urgent.filter((node) =>
    (!show || node.tone === show) && (!shared || node.cause === shared) &&
    (!selected || selected.data.has(node.node)) && matches(() => searchedText(status, node)),
  ).slice(0, MOST_ROWS);
  const tones = Object.keys(TONES).filter((tone) => status.tones.has(tone) || tone === show);
  return [
    h("div.toolbar",
      filterBox(),
      choice("State", [["", "All states"], ...tones.map((tone) => [tone, TONES[tone]])], show, (tone) => go({ show: tone })),
      shared && h("button", { onclick: () => go({ cause: null }), title: "Remove this filter" }, `Same cause as ${cause} ×`),
      h("span.note.extent", nodes.length < status.nodes.length && `${number(nodes.length)} of `, counted(status.nodes.length, "node"))),
    nodes.length ? view(status, nodes) : isPending ? placeholder(selected) : empty(status.nodes.length ? "No node matches the filter." : "The run has no nodes."),
  ];
}

export const NAME = { name: "name", title: "Node", cell: (node) => h("span", { title: node.node }, node.node) };
export const STATE = { name: "state", title: "State", cell: nodeBadge };

export function nodeTable(status, nodes) {
  const optional = (name, title, valueOf, cell) =>
    status.nodes.some((node) => valueOf(node) != null) &&
    { name, title, cell: (node) => (valueOf(node) == null ? "" : cell(valueOf(node), node)) };
  return rows("Nodes", nodes, [
    NAME,
    STATE,
    status.listsProviders && optional("provider", "Provider", (node) => node.provider || null, String),
    optional("values", "Values", (node) => valuesOf(node) || null, (text) => h("span", { title: text }, text)),
    { name: "why", title: "Detail", cell: (node) => [detail(status, node), tagOf(node) && h("span.tag", { title: staleOf(node) || oldCodeOf(node) }, tagOf(node))] },
    optional("host", "Host", (node) => (node.host === LOOPBACK ? null : node.host), String),
    optional("gpu", "GPU", (node) => node.usage?.gpu, (use, node) => [meter(use / 100, node.is_idle ? "idle" : ""), h("span", `${Math.round(use)}%`)]),
    optional("cpu", "Cores", (node) => node.usage?.cpu, cores),
    optional("memory", "Memory", (node) => node.usage?.memory, bytes),
    optional("price", "Per hour", (node) => node.price, dollars),
    optional("restarts", "Restarts", (node) => node.restarts || null, number),
    optional("checkpoint", "Checkpoint", (node) => checkpointAge(node, status), (age) => `${span(age)} ago`),
    optional("age", "Time", (node) => timeOf(node, status), span),
  ].filter(Boolean));
}

/** Why the node fails or waits.  If there is nothing to say: in a small run, what it has last printed. */
function detail({ run, tones }, node) {
  if (node.why) return h("span", { title: node.why, class: node.tone }, node.why);
  const line = node.tone === "ok" && tones.get("ok") <= MOST_FOLLOWED && useLastLines(run.id, node, 1)?.at(-1);
  return line && h("span.latest", plain(line.text));
}

/** For how long a job ran, or how old a node is. */
export function timeOf(node, status) {
  if (node.result) return node.duration;
  return status.isLive && node.started_at ? secondsBetween(node.started_at, status.at) : null;
}

export const checkpointAge = (node, status) => (node.checkpoint_at ? secondsBetween(node.checkpoint_at, status.at) : null);
