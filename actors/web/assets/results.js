// The table of results.  The server builds and sorts it, as it does for `results`.

import { get, runPath } from "./api.js";
import { h } from "./dom.js";
import { useFeed } from "./feeds.js";
import { counted, dollars, figure, span } from "./format.js";
import { NAME } from "./nodes.js";
import { plot } from "./plot.js";
import { go, route } from "./route.js";
import { MOST_ROWS, rows } from "./rows.js";
import { plain } from "./terminal.js";
import { badge, empty, notice, placeholder, prose } from "./widgets.js";

const FIXED = { node: "Node", state: "State", duration: "Duration", cost: "Cost", note: "Note" };
const WIDTH_MAX = 32;

const titleOf = (name) => (Object.hasOwn(FIXED, name) ? FIXED[name] : plain(name));

function textOf(name, value) {
  if (value == null) return "";
  if (typeof value !== "number") return plain(String(value));
  return name === "duration" ? span(value) : name === "cost" ? dollars(value) : figure(value);
}

/** The widths need all rows, so they are measured once for each answer. */
async function load(run, order) {
  const table = await get(runPath(run, "results"), order);
  // `dollars` and `plain` are too slow for thousands of cells.
  const lengthOf = (name, value) => (typeof value !== "number" ? String(value ?? "").length : Object.hasOwn(FIXED, name) ? 7 : figure(value).length);
  const widest = (name) => table.rows.reduce((most, row) => Math.max(most, lengthOf(name, row[name])), 0);
  return { ...table, order, widths: new Map(table.columns.map((name) => [name, widest(name)])) };
}

export function results(status) {
  const { sort, descending } = route();
  const feed = useFeed(["results", status.run.id], () => load(status.run.id, { sort, descending }), {
    every: status.isLive ? 2000 : 10_000, wants: `${status.isLive} ${descending} ${sort}`,
  });
  const table = feed.data;
  if (!table) return placeholder(feed);
  if (!table.rows.length) return empty("The run has no jobs.");
  const tones = new Map(status.nodes.map((node) => [node.node, node.tone]));
  const shown = table.columns.filter((name) => table.widths.get(name) || !Object.hasOwn(FIXED, name));
  const hint = status.groups.some((group) => group.summary)
    ? "The numbers of a job appear when it has ended."
    : "To compare numbers here, let each job write a JSON file, and name it in `summary`.";
  return [
    feed.error && notice("bad", "The table is not live.", feed.error.message),
    table.numbers.length ? plot(table, titleOf, textOf) : h("div.toolbar", h("span.hint", prose(hint))),
    h("div.results", rows(`Results of ${counted(table.rows.length, "job")}`, table.rows.slice(0, MOST_ROWS), shown.map((name) => column(table, name, tones)))),
  ];
}

function column(table, name, tones) {
  const direction = table.order.sort === name && (table.order.descending ? "descending" : "ascending");
  const onclick = () => go({ sort: name, descending: direction === "ascending" && "true" }, { replace: true });
  const title = h("button.sorts", { onclick, title: `Sort by ${titleOf(name)}` }, titleOf(name));
  const common = { key: name, title, sort: direction };
  if (name === "node") return { ...NAME, ...common };
  if (name === "state") return { ...common, name, cell: (row) => badge(tones.get(row.node) ?? "unknown", row.state) };
  const cell = (row) => h("span", { title: plain(String(row[name] ?? "")) }, textOf(name, row[name]));
  const isNote = name === "note";
  const width = Math.min(isNote ? Infinity : WIDTH_MAX, Math.max(table.widths.get(name) + 1, titleOf(name).length + 2));
  return { ...common, name: isNote ? "note" : table.settings.includes(name) ? "setting" : "amount", style: { width: `${width}ch` }, cell };
}
