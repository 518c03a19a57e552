// The table of results.  The server builds and sorts it, as it does for `results`.

import { get, runPath } from "./api.js";
import { curves, numberAmong, useCurves } from "./curves.js";
import { h, redraw } from "./dom.js";
import { useFeed } from "./feeds.js";
import { filterBox, parseFilter } from "./filter.js";
import { counted, dollars, figure, span, sum } from "./format.js";
import { NAME, searchedText } from "./nodes.js";
import { plot, REPEAT } from "./plot.js";
import { go, route } from "./route.js";
import { FOREIGN, MOST_ROWS, rows, showRows } from "./rows.js";
import { labelsOf, NUMBER, variedOf } from "./settings.js";
import { plain } from "./terminal.js";
import { badge, choice, empty, notice, placeholder, prose, toggle } from "./widgets.js";

const FIXED = { node: "Node", state: "State", duration: "Duration", cost: "Cost", note: "Note" };
const TONES = { succeeded: "done", failed: "bad", cancelled: "off" };
const SCOPES = [["", "This run"], ["true", "All runs of the project"]];
const PLOTS = [["curves", "Curves"], ["points", "Last values"]];
const WIDTH_MAX = 32;
/** So many characters of the settings stay in view. */
const PINNED_MAX = 40;
/** How many columns are out of view on the right. */
let beyond = 0;
/** The width of the table, in pixels. */
let room = Infinity;
/** These widths in pixels are those of style.css. */
const GAP = 14, STATE_WIDTH = 104, NAME_PADDING = 22, BORDERS = 2;
/** In a narrower table, style.css reduces the state to its icon. */
const NARROW = 598, ICON_WIDTH = 14;

const ruler = new OffscreenCanvas(0, 0).getContext("2d");
const { fontSize, fontFamily } = getComputedStyle(document.body);
ruler.font = `${fontSize} ${fontFamily}`;
/** The unit `ch`, in pixels. */
const CH = ruler.measureText("0").width;
const charactersOf = (text) => (NUMBER.test(text) ? text.length : ruler.measureText(text).width / CH);

const titleOf = (name) => (Object.hasOwn(FIXED, name) ? FIXED[name] : plain(name));

function textOf(table, name, value) {
  if (value == null) return "";
  if (table.labels.has(name)) return table.labels.get(name).get(value);
  if (typeof value !== "number") return plain(String(value));
  return name === "duration" ? span(value) : name === "cost" ? dollars(value) : figure(value);
}

/** The characters from a number's point on, or from its exponent. */
const tailOf = (text) => /[.e].*/.exec(text)?.[0].length ?? 0;
const seriesOf = (name) => name.replace(/\.(min|max)$/, "");
const hasNumbers = (table, row) => table.numbers.some((name) => row[name] != null);

/** The widths need all rows, so they are measured once for each answer. */
async function load(status, order) {
  const { select, matches } = parseFilter();
  const table = await get(runPath(status.run.id, "results"), { ...order, select });
  const nodes = new Map(order.all ? [] : status.nodes.map((node) => [node.node, node]));
  const cellsOf = (row) => ["run", "node", "state", "note", table.provider, ...table.settings].map((name) => row[name]).join(" ");
  table.rows = table.rows.filter((row) => matches(() => `${cellsOf(row)} ${nodes.has(row.node) ? searchedText(status, nodes.get(row.node)) : ""}`));
  const valuesOf = (name) => [...new Set(table.rows.map((row) => row[name]))].filter((value) => value != null);
  const labels = new Map(table.settings.map((name) => [name, labelsOf(valuesOf(name))]));
  const sizeOf = (name) => {
    const texts = name === "run" && order.all ? valuesOf(name) : labels.get(name)?.values();
    if (texts) return { width: [...texts].reduce((most, label) => Math.max(most, charactersOf(label)), 0) };
    let [head, tail, whole] = [0, 0, 0];
    for (const row of table.rows) {
      const value = row[name];
      // `dollars` and `plain` are too slow for thousands of cells.
      if (typeof value !== "number") whole = Math.max(whole, String(value ?? "").length);
      else if (Object.hasOwn(FIXED, name)) whole = 7;
      else if (name === table.age) whole = 10;
      else {
        const text = figure(value);
        [head, tail] = [Math.max(head, text.length - tailOf(text)), Math.max(tail, tailOf(text))];
      }
    }
    return { width: Math.min(WIDTH_MAX, Math.max(whole, head + tail)), tail };
  };
  if (order.all) giveKeys(table.rows);
  // Run, date and commit are shown like settings, so the plot can also use them.
  const leading = table.columns.slice(0, table.columns.indexOf("node")).filter((name) => sizeOf(name).width);
  // The extremes of a number stand next to it.
  const numbers = [...Map.groupBy(table.numbers, seriesOf).values()].flat();
  const sizes = new Map(table.columns.map((name) => [name, sizeOf(name)]));
  const varied = [...leading.filter((name) => valuesOf(name).length > 1), ...variedOf(table)];
  return { ...table, numbers, settings: [...leading, ...table.settings], leading, varied, labels, order, sizes };
}

/** A key must survive sorting, and a job that its run has repeated has several rows. */
function giveKeys(all) {
  const taken = new Set();
  for (const row of all) {
    row[FOREIGN] = `${row.run}/${row.node}${row.state === "superseded" ? `/${row.duration}` : ""}`;
    while (taken.has(row[FOREIGN])) row[FOREIGN] += "+";
    taken.add(row[FOREIGN]);
  }
}

const stateOf = (table, row) => (table.pruned?.[row[FOREIGN] ?? row.node] ? "pruned" : row.state);

/** Returns the title, state and facts of a row of the table of all runs, or null if there is no such row. */
export function recordedJob(status, key) {
  const table = useTable(status).data, row = table?.rows.find((each) => each[FOREIGN] === key);
  if (!row) return null;
  const names = [...table.settings, ...table.numbers, table.provider, "duration", "cost"];
  const exactOf = (name) => (Object.hasOwn(FIXED, name) ? textOf(table, name, row[name]) : plain(String(row[name] ?? "")));
  return {
    title: row.node, state: badge(TONES[row.state] ?? "unknown", stateOf(table, row)),
    facts: [["Folder", row[table.folder] ?? "none"], ["Note", exactOf("note")], ...names.filter(Boolean).map((name) => [titleOf(name), exactOf(name)])],
  };
}

function useTable(status) {
  const { sort, descending, all, extremes, find } = route();
  return useFeed(["results", status.run.id, all, find], () => load(status, { sort, descending, all, extremes }), {
    every: status.isLive && !all ? 2000 : 10_000, wants: `${status.isLive} ${descending} ${extremes} ${sort}`, isTyped: Boolean(find),
  });
}

export function results(status) {
  const { all, extremes, plot: chosen } = route();
  const feed = useTable(status);
  const reporting = (!all && feed.data?.rows.filter((row) => hasNumbers(feed.data, row))) || [];
  const series = reporting.length > 0 && chosen !== "points" && useCurves(status, feed.data, reporting);
  const hasCurves = series.data?.names.length > 0;
  // Jobs that report only once, at their end, are better compared by their settings.
  const showsCurves = hasCurves && Boolean(chosen || route().number || feed.data.age || series.data.curves.some(({ steps }) => steps.length > 1));
  return [
    h("div.toolbar",
      filterBox(),
      choice("Runs to compare", SCOPES, all ?? "", (scope) => go({ all: scope, node: null })),
      !all && (hasCurves || chosen === "points") && choice("Kind of plot", PLOTS, showsCurves ? "curves" : "points", (kind) => go({ plot: kind })),
      feed.data?.numbers.length > 0 && toggle("Min and max in the table", Boolean(extremes), (isOn) => go({ extremes: isOn && "true" }, { replace: true }))),
    series.error && !feed.error && notice("bad", "The curves are not live.", series.error.message),
    comparison(status, feed, series, showsCurves),
  ];
}

function comparison(status, feed, series, showsCurves) {
  const table = feed.data, { all } = route();
  if (!table) return placeholder(feed);
  if (!table.rows.length) return empty(route().find ? "No job matches the filter." : all ? "No job is recorded in this project." : "The run has no jobs.");
  const nodes = new Map(all ? [] : status.nodes.map((node) => [node.node, node]));
  const stale = new Set(table.stale);
  const noteOf = (row) => {
    const note = (["failed", "skipped"].includes(row.state) && nodes.get(row.node)?.why) || row.note;
    // A phone shows only how a note begins.
    const lacksMark = stale.has(all ? `${row.run}/${row.node}` : row.node) && !note?.startsWith("stale");
    return lacksMark ? `stale; ${note ?? ""}` : note;
  };
  const isUsed = (name) => (name === "note" ? table.rows.some(noteOf) : table.sizes.get(name).width);
  const isPlotted = (name) => seriesOf(name) === (showsCurves ? series.data.number : route().y ?? numberAmong(table.numbers));
  const numbers = table.numbers.toSorted((a, b) => isPlotted(b) - isPlotted(a));
  const names = ["node", ...table.settings, "state", ...(table.provider ? [table.provider] : []), ...["duration", "cost", "note"].filter(isUsed), ...(table.age ? [table.age] : []), ...numbers];
  // On a phone, the age follows the first number, because only one of them is in view.
  if (room < NARROW && table.age) names.splice(names.indexOf(table.age), 2, ...numbers.slice(0, 1), table.age);
  const layout = fitted(table, names);
  const hint = status.groups.some((group) => group.summary || Object.keys(group.scalars ?? {}).length)
    ? "No job has reported a number yet."
    : "To compare numbers here, name the lines that the jobs print in `scalars`, or a file that they write in `summary`.";
  const picture = () => {
    if (showsCurves) return curves(status, table, series.data, nodes);
    if (series && !series.data && !series.error) return h("div.plot", placeholder(series));
    return table.rows.some((row) => hasNumbers(table, row)) ? plot(table, titleOf, (name, value) => textOf(table, name, value)) : h("div.toolbar", h("span.hint", prose(hint)));
  };
  return [
    feed.error && notice("bad", "The table is not live.", feed.error.message),
    table.warnings.filter((text) => !status.warnings.includes(text)).map((text) => notice("off", null, text)),
    picture(),
    h("div.results", { after: watch },
      unseen(table, layout),
      rows(`Results of ${counted(table.rows.length, "job")}`, table.rows.slice(0, MOST_ROWS), layout.shown.map((name) => column(table, layout, name, nodes, noteOf)), { isLinked: showsCurves })),
  ];
}

/** Chooses the columns that leave room for the numbers.  The note needs none, because it is on a second line. */
function fitted(table, names) {
  const isNarrow = room < NARROW;
  const nameLength = table.rows.reduce((most, row) => Math.max(most, row.node.length), 0);
  const fixed = new Map([["node", nameLength * CH + NAME_PADDING], ["state", isNarrow ? ICON_WIDTH : STATE_WIDTH], ["note", -GAP]]);
  const pixelsOf = (name) => (fixed.get(name) ?? widthOf(table, name) * CH) + GAP;
  const optional = names.filter((name) => name !== table.order.sort && (table.settings.includes(name) || [table.provider, "duration", "cost"].includes(name)));
  const varied = optional.filter((name) => table.varied.includes(name));
  const same = optional.filter((name) => table.settings.includes(name) && !varied.includes(name));
  const isMinor = (name) => table.leading.includes(name) || REPEAT.test(name);
  const extras = optional.filter((name) => !table.settings.includes(name));
  const wide = varied.filter((name) => isNarrow || name !== table.leading[0]).sort((a, b) => (isNarrow ? isMinor(a) - isMinor(b) : pixelsOf(a) - pixelsOf(b)));
  const hidden = [];
  const without = (some) => some.filter((name) => !hidden.includes(name));
  const spareOf = (some) => room - GAP - BORDERS - sum(some, pixelsOf);
  const firstNumber = names.filter((name) => table.numbers.includes(name)).slice(0, 1);
  const settingsRoom = isNarrow ? spareOf(["node", "state", ...firstNumber]) : room / 4;
  for (const name of [...same, ...extras, ...wide.slice(1).toReversed()]) {
    // Even beside more numbers than fit, the settings that tell the jobs apart keep some room.
    if (spareOf(without(names)) >= 0 || (wide.includes(name) && sum(without(varied), pixelsOf) <= settingsRoom)) break;
    hidden.push(name);
  }
  // A wide setting may have left room for narrower columns.
  for (const name of hidden.toReversed().filter((each) => !same.includes(each))) {
    if (spareOf(without(names)) >= pixelsOf(name)) hidden.splice(hidden.indexOf(name), 1);
  }
  return { shown: route().wide ? names : without(names), hidden: names.filter((name) => hidden.includes(name)), same };
}

/** The line above the table that names the hidden columns, and counts those out of view. */
function unseen(table, { hidden, same }) {
  const { wide } = route();
  const entry = (name, index) => {
    const value = same.includes(name) ? table.rows.find((row) => row[name] != null)?.[name] : null;
    return [index > 0 && ", ", h("span", { title: value && plain(value) }, titleOf(name), value != null && `=${textOf(table, name, value)}`)];
  };
  return (hidden.length > 0 || beyond > 0) && h("p.unseen",
    hidden.length > 0 && [
      !wide && h("span.faint", "Hidden: ", hidden.map(entry)),
      h("button.link", { onclick: () => go({ wide: !wide && "true" }, { replace: true }) }, wide ? "Fit the columns" : "Show all columns"),
    ],
    beyond > 0 && h("button.link.beyond", { onclick: scrollOn }, counted(beyond, "more column")));
}

/** Many browsers show no scroll bar, and that of a long table is out of view. */
function watch(box, isNew) {
  const count = () => {
    const edge = box.getBoundingClientRect().right;
    const hidden = [...box.querySelectorAll(".head > div")].filter((cell) => cell.getBoundingClientRect().right > edge).length;
    const width = box.querySelector(".rows").clientWidth;
    if (hidden !== beyond || width !== room) redraw();
    beyond = hidden;
    room = width;
  };
  if (isNew) box.addEventListener("scroll", count, { capture: true });
  count();
}

function scrollOn(event) {
  const list = event.target.closest(".results").querySelector(".rows");
  list.scrollBy(list.clientWidth / 2, 0);
}

const headOf = (table, name) => (name === table.age ? "Reported" : name === table.provider ? "Provider" : titleOf(name));
const fullWidthOf = (table, name) => Math.max(table.sizes.get(name).width + 0.5, Math.min(WIDTH_MAX, charactersOf(`${headOf(table, name)} ↑`) + 0.2));
const widthOf = (table, name) => Math.min(fullWidthOf(table, name), room < NARROW ? room / 3.5 / CH : Infinity);

function column(table, layout, name, nodes, noteOf) {
  const direction = table.order.sort === name && (table.order.descending ? "descending" : "ascending");
  const onclick = () => {
    go({ sort: name, descending: direction === "ascending" && "true" }, { replace: true });
    showRows();
  };
  const title = h("button.sorts", { onclick, title: `Sort by ${titleOf(name)}` }, headOf(table, name));
  const common = { key: name, title, sort: direction, style: { width: `${widthOf(table, name)}ch` } };
  const text = (value) => h("span", { title: plain(String(value ?? "")) }, textOf(table, name, value));
  if (name === "node") return { ...NAME, ...common, style: null };
  if (name === "state") return { ...common, name, style: null, cell: (row) => badge(nodes.get(row.node)?.tone ?? TONES[row.state] ?? "unknown", stateOf(table, row)) };
  if (name === "note") return { ...common, name, style: null, cell: (row) => noteOf(row) && text(noteOf(row)) };
  if (name === table.provider) return { ...common, name: "provider", cell: (row) => text(row[name]) };
  if (name === table.age) return { ...common, name: "amount faint", cell: (row) => row[name] != null && `${span(row[name])} ago` };
  if (table.settings.includes(name)) {
    const before = layout.shown.slice(1, layout.shown.indexOf(name));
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
