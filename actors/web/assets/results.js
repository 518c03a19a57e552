// The table of results.  The server builds and sorts it, as it does for `results`.

import { get, runPath } from "./api.js";
import { h, redraw } from "./dom.js";
import { useFeed } from "./feeds.js";
import { counted, dollars, figure, span, sum } from "./format.js";
import { NAME } from "./nodes.js";
import { plot } from "./plot.js";
import { go, route } from "./route.js";
import { FOREIGN, MOST_ROWS, rows } from "./rows.js";
import { plain } from "./terminal.js";
import { badge, choice, empty, notice, placeholder, prose } from "./widgets.js";

const FIXED = { node: "Node", state: "State", duration: "Duration", cost: "Cost", note: "Note" };
const TONES = { succeeded: "done", failed: "bad" };
const SCOPES = [["", "This run"], ["true", "All runs of the project"]];
const WIDTH_MAX = 32;
/** So many characters of the settings stay in view. */
const PINNED_MAX = 40;
/** How many columns are out of view on the right. */
let beyond = 0;

const titleOf = (name) => (Object.hasOwn(FIXED, name) ? FIXED[name] : plain(name));

function textOf(name, value) {
  if (value == null) return "";
  if (typeof value !== "number") return plain(String(value));
  return name === "duration" ? span(value) : name === "cost" ? dollars(value) : figure(value);
}

/** The characters from a number's point on, or from its exponent. */
const tailOf = (text) => /[.e].*/.exec(text)?.[0].length ?? 0;
const hasNumbers = (table, row) => table.numbers.some((name) => row[name] != null);

/** The widths need all rows, so they are measured once for each answer. */
async function load(run, order) {
  const table = await get(runPath(run, "results"), order);
  const sizeOf = (name) => {
    let [head, tail, whole] = [0, 0, 0];
    for (const row of table.rows) {
      const value = row[name];
      if (name === "note" && !hasNumbers(table, row)) continue; // It has the room of the numbers.
      // `dollars` and `plain` are too slow for thousands of cells.
      if (typeof value !== "number") whole = Math.max(whole, String(value ?? "").length);
      else if (Object.hasOwn(FIXED, name)) whole = 7;
      else {
        const text = figure(value);
        [head, tail] = [Math.max(head, text.length - tailOf(text)), Math.max(tail, tailOf(text))];
      }
    }
    return { width: Math.max(whole, head + tail), tail };
  };
  if (order.all) table.rows.forEach((row, index) => { row[FOREIGN] = `all-${index}`; });
  // Run, date and commit are shown like settings, so the plot can also use them.
  const leading = table.columns.slice(0, table.columns.indexOf("node")).filter((name) => sizeOf(name).width);
  return { ...table, settings: [...leading, ...table.settings], leading, order, sizes: new Map(table.columns.map((name) => [name, sizeOf(name)])) };
}

export function results(status) {
  const choose = (all) => go({ all, node: null });
  return [h("div.toolbar", choice("Runs to compare", SCOPES, route().all ?? "", choose)), comparison(status)];
}

function comparison(status) {
  const { sort, descending, all } = route();
  const feed = useFeed(["results", status.run.id, all], () => load(status.run.id, { sort, descending, all }), {
    every: status.isLive && !all ? 2000 : 10_000, wants: `${status.isLive} ${descending} ${sort}`,
  });
  const table = feed.data;
  if (!table) return placeholder(feed);
  if (!table.rows.length) return empty(all ? "No job is recorded in this project." : "The run has no jobs.");
  const nodes = new Map(all ? [] : status.nodes.map((node) => [node.node, node]));
  const noteOf = (row) => (["failed", "skipped"].includes(row.state) && nodes.get(row.node)?.why) || row.note;
  const isUsed = (name) => (name === "note" ? table.rows.some(noteOf) : table.sizes.get(name).width);
  const shown = ["node", ...table.settings, "state", ...["duration", "cost", "note"].filter(isUsed), ...table.numbers];
  const hint = status.groups.some((group) => group.summary)
    ? "The numbers of a job appear when it has ended."
    : "To compare numbers here, let each job write a JSON file, and name it in `summary`.";
  return [
    feed.error && notice("bad", "The table is not live.", feed.error.message),
    table.warnings.filter((text) => !status.warnings.includes(text)).map((text) => notice("off", null, text)),
    table.numbers.length ? plot(table, titleOf, textOf) : h("div.toolbar", h("span.hint", prose(hint))),
    h("div.results", { after: watch },
      rows(`Results of ${counted(table.rows.length, "job")}`, table.rows.slice(0, MOST_ROWS), shown.map((name) => column(table, name, nodes, noteOf))),
      beyond > 0 && h("button.link.beyond", { onclick: scrollOn }, counted(beyond, "more column"))),
  ];
}

/** Many browsers show no scroll bar, and that of a long table is out of view. */
function watch(box, isNew) {
  const count = () => {
    const edge = box.getBoundingClientRect().right;
    const hidden = [...box.querySelectorAll(".head > div")].filter((cell) => cell.getBoundingClientRect().right > edge).length;
    if (hidden !== beyond) redraw();
    beyond = hidden;
  };
  if (isNew) box.addEventListener("scroll", count, { capture: true });
  count();
}

function scrollOn(event) {
  const list = event.target.previousSibling;
  list.scrollBy(list.clientWidth / 2, 0);
}

const widthOf = (table, name) => Math.min(WIDTH_MAX, Math.max(table.sizes.get(name).width + 1, titleOf(name).length + 2));

function column(table, name, nodes, noteOf) {
  const direction = table.order.sort === name && (table.order.descending ? "descending" : "ascending");
  const onclick = () => go({ sort: name, descending: direction === "ascending" && "true" }, { replace: true });
  const title = h("button.sorts", { onclick, title: `Sort by ${titleOf(name)}` }, titleOf(name));
  const common = { key: name, title, sort: direction, style: { width: `${widthOf(table, name)}ch` } };
  const text = (value, props) => h("span", { title: plain(String(value ?? "")), ...props }, textOf(name, value));
  if (name === "node") return { ...NAME, ...common, style: null };
  if (name === "state") return { ...common, name, style: null, cell: (row) => badge(nodes.get(row.node)?.tone ?? TONES[row.state] ?? "unknown", row.state) };
  if (name === "note") return { ...common, name, cell: (row) => text(noteOf(row), { class: !hasNumbers(table, row) && "long" }) };
  if (table.settings.includes(name)) {
    const before = table.settings.slice(0, table.settings.indexOf(name));
    const offset = sum(before, (each) => widthOf(table, each));
    const style = { ...common.style, "--offset": `${offset}ch + ${14 * before.length}px` };
    return { ...common, name: offset + widthOf(table, name) <= PINNED_MAX ? "setting pinned" : "setting", style, cell: (row) => text(row[name]) };
  }
  const cell = ({ [name]: value }) => {
    const isFigure = typeof value === "number" && !Object.hasOwn(FIXED, name);
    const { tail } = table.sizes.get(name);
    // Hidden digits put the points below each other.
    return [text(value), isFigure && h("span.filler", { "data-text": ".".padEnd(tail, "0").slice(tailOf(figure(value)), tail) })];
  };
  return { ...common, name: "amount", cell };
}
