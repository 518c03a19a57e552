// One number over the steps, with a line for each job.  The selected line is the table's current row.

import { cancelButton } from "./actions.js";
import { get, runPath } from "./api.js";
import { h, redraw } from "./dom.js";
import { useFeed } from "./feeds.js";
import { counted, figure, number, some, span } from "./format.js";
import { BOX, crossing, isInside, isPlaced, layOut, nearest } from "./lines.js";
import { COLOURS, distinct, GOALS, grid, REPEAT, selector, STATE_COLOURS } from "./plot.js";
import { go, route } from "./route.js";
import { currentRow, hoveredRow, hoverRow, selectRow } from "./rows.js";
import { variedOf } from "./settings.js";
import { plain } from "./terminal.js";
import { empty, nodeBadge, percent, shownState, toggle } from "./widgets.js";

/** api.py accepts this many names. */
const JOBS_MAX = 200;
const LEGEND_MAX = 10;
/** With longer settings than this, the legend names the jobs. */
const ENTRY_MAX = 48;
const CROWD = 12;
/** The marks at the end of a line.  The arrows show where a line leaves the plot for good. */
const MARKS = { running: "●", failed: "✕", cancelled: "■", pruned: "✂", "not finite": "◆", "above the plot": "▲", "below the plot": "▼" };
let drawn = {};
/** The steps that the pointer and the selection are at.  Null follows the latest point. */
let hoveredStep = null, selectedStep = null;

/** Keeps the curves of these rows fresh.  Of too many, it takes the running jobs and the first rows. */
export function useCurves(status, table, rows) {
  const isCapped = rows.length > JOBS_MAX;
  const rank = (row) => (row.node === currentRow() ? 0 : row.state === "running" ? 1 : 2);
  const node = (isCapped ? rows.toSorted((a, b) => rank(a) - rank(b)).slice(0, JOBS_MAX) : rows).map((row) => row.node).sort();
  const ask = (name) => get(runPath(status.run.id, "curves"), { node, number: name });
  const load = async (before) => {
    const answer = await ask(numberAmong(before?.names ?? table.numbers));
    const name = numberAmong(answer.names) ?? answer.number;
    return { ...(name === answer.number ? answer : await ask(name)), outOf: isCapped && rows.length };
  };
  return useFeed(["curves", status.run.id], load, { every: status.isLive ? 3000 : 10_000, wants: `${status.isLive} ${route().number} ${node}` });
}

export const numberAmong = (names) =>
  names.find((name) => name === route().number) ?? GOALS.flatMap((goal) => names.filter((name) => goal.test(name)))[0] ??
  names.find((name) => !/step|epoch|iter/i.test(name)) ?? names[0];

export function curves(status, table, data, nodes) {
  // Each move of the pointer redraws the page, which must not place thousands of points again.
  const { scale, outliers, colour } = route();
  const key = JSON.stringify([scale, outliers, colour, data.curves.map(({ node }) => nodes.get(node)?.state)]);
  if (drawn.data !== data || drawn.table !== table || drawn.key !== key) drawn = { data, table, key, ...draw(table, data, nodes) };
  const { lines, toolbar, picture, legend } = drawn;
  const [hovered, selected] = [hoveredRow(), currentRow()].map((name) => lines.find((line) => line.node === name));
  const hover = (found) => {
    if (hoveredStep !== (found?.step ?? null)) redraw();
    hoveredStep = found?.step ?? null;
    hoverRow(found?.node);
  };
  return [
    toolbar,
    h("div.plot.curves", {
      class: [lines.length > CROWD && "crowded", (hovered || selected) && "dimmed", hovered && "pointing"].filter(Boolean).join(" "),
      role: "application", tabindex: 0, "aria-label": `Curves of ${plain(data.number)}`, "aria-describedby": "selection",
      onmousemove: (event) => hover(nearest(lines, event)),
      onmouseleave: () => hover(null),
      onclick: (event) => select(nearest(lines, event)?.node, table),
      onkeydown: (event) => press(event, lines, selected, table),
    }, h("div.layers",
      picture,
      h("svg.raised", { "aria-hidden": true }, selected && raised(selected, selectedStep), hovered && raised(hovered, hoveredStep)),
      hovered && tip(hovered, nodes.get(hovered.node), data.number))),
    legend,
    h("div.toolbar.selection",
      h("p", { id: "selection", "aria-live": selectedStep === null ? "off" : "polite" },
        selected ? facts(selected, nodes.get(selected.node), data.number, selectedStep) : h("span.faint", "Select a curve with a click or the arrow keys.")),
      selected && h("span.buttons",
        h("button", { onclick: () => go({ node: selected.node }) }, "Details"),
        cancelButton(status, nodes.get(selected.node)))),
  ];
}

function draw(table, data, nodes) {
  const { scale, outliers } = route();
  const { left, up, hasOutliers, lines: placed } = layOut(data, { isLog: scale ? scale === "log" : undefined, showsOutliers: Boolean(outliers) });
  const colours = colouring(table, data, nodes);
  const byNode = new Map(placed.map((line) => [line.node, line])), stale = new Set(table.stale);
  const lines = table.rows.filter((row) => byNode.has(row.node) && nodes.has(row.node)).map((row) => {
    const line = byNode.get(row.node), { state, has_old_code, has_old_command } = nodes.get(row.node);
    const isOutdated = stale.has(row.node) || (state !== "succeeded" && (has_old_code || has_old_command));
    return {
      ...line, ...endOf(line.points, shownState(nodes.get(row.node))), colour: colours.of(row), settings: settingsOf(table, row), age: table.age && row[table.age], note: row.note,
      look: state === "cancelled" ? "cancelled" : isOutdated ? "outdated" : null,
    };
  });
  const change = (changes) => go(changes, { replace: true });
  return {
    lines,
    toolbar: h("div.toolbar",
      selector("Plot", "number", data.names, data.number, plain),
      colours.selector,
      toggle("Log scale", up.isLog ?? scale === "log", (isOn) => change({ scale: isOn ? "log" : "linear" })),
      hasOutliers && toggle("Show outliers", Boolean(outliers), (isOn) => change({ outliers: isOn && "true" })),
      colours.legend),
    picture: [
      h("svg", { "aria-hidden": true }, grid(left, up, "step", plain(data.number))),
      h("svg.all", { "aria-hidden": true }, strokes(lines.toReversed())),
      !lines.some((line) => line.end) && empty("No job has a value that this scale can show."),
    ],
    legend: legendOfMarks(lines, data),
  };
}

function settingsOf({ varied, labels }, row, { isExact = false } = {}) {
  const textOf = (name) => (isExact ? row[name] : labels.get(name).get(row[name]));
  return plain(varied.filter((name) => row[name] != null).map((name) => `${name}=${textOf(name)}`).join(" "));
}

/** Colours come from all rows of the plotted groups, so that a line keeps its colour when other jobs begin. */
function colouring(table, data, nodes) {
  const groupOf = ({ node }) => nodes.get(node)?.group;
  const plotted = new Set(data.curves.map(groupOf));
  const rows = table.rows.filter((row) => plotted.has(groupOf(row)));
  const { settings, labels } = table, varied = variedOf({ rows, settings });
  const coloursAll = (name) => rows.every((row) => row[name] != null || !settings.some((other) => row[other] != null));
  const options = ["node", "state", ...varied];
  const usual = (rows.length > COLOURS.length && varied.find((name) => !REPEAT.test(name) && coloursAll(name))) || "node";
  const name = options.includes(route().colour) ? route().colour : usual;
  const samples = new Map(rows.map((row) => [row[name], row]));
  const levels = distinct([...samples.keys()].filter((value) => value != null));
  const colourOf = (value) => {
    const index = levels.indexOf(value);
    if (name === "state" || index < 0) return { class: STATE_COLOURS[value] ?? "faint" };
    return levels.length <= COLOURS.length ? { class: COLOURS[index] } : { class: "ramp", style: { "--share": index / (levels.length - 1) } };
  };
  const listed = levels.length <= LEGEND_MAX ? levels : [0, 1, 2, 3, 4].map((part) => levels[Math.round((part * (levels.length - 1)) / 4)]);
  const ofJob = (value, options) => name === "node" && settingsOf(table, samples.get(value), options);
  const isBrief = listed.every((value) => (ofJob(value) || "").length <= ENTRY_MAX);
  const textOf = (value) => (isBrief && ofJob(value)) || (labels.get(name)?.get(value) ?? plain(value));
  const exactOf = (value) => ofJob(value, { isExact: true }) || plain(value);
  return {
    of: (row) => colourOf(row[name]),
    selector: selector("coloured by", "colour", options, name, plain),
    legend: h("span.legend", listed.map((value, index) =>
      [index > 0 && listed !== levels && "…", h("span", { title: exactOf(value) }, h("i.dot", colourOf(value)), h("span", textOf(value)))])),
  };
}

/** Returns the point at which a line ends in the plot, and the name of the mark that it gets there. */
function endOf(points, state) {
  const placed = points.filter(isPlaced);
  const last = placed.findLastIndex(isInside), exit = placed[last + 1];
  if (exit) return { end: crossing(placed[last] ?? { x: exit.x, y: 0.5 }, exit), mark: exit.y < 0 ? "above the plot" : "below the plot" };
  return { end: placed.at(-1), mark: Number.isFinite(points.at(-1).value) ? state : "not finite" };
}

const strokes = (lines) => [
  h("svg.lines", { viewBox: `0 0 ${BOX} ${BOX}`, preserveAspectRatio: "none" }, lines.map(({ node, colour, look, path, dots }) =>
    h("g", { key: node, "data-node": node, ...colour }, h("path", { class: look, d: path }), dots && h("path.dots", { class: look, d: dots })))),
  lines.map(({ node, colour, end, mark }) =>
    end && MARKS[mark] && h("text.mark", { key: node, ...colour, x: percent(end.x), y: percent(end.y) }, MARKS[mark])),
];

function legendOfMarks(lines, { outOf }) {
  const has = (look) => lines.some((line) => line.look === look);
  const named = (text, isMeant) => lines.some(isMeant) && h("span.remark", `${text}: ${some(lines.filter(isMeant).map((line) => line.node))}`);
  return h("p.legend.marks",
    Object.entries(MARKS).map(([word, sign]) => lines.some((line) => line.end && line.mark === word) &&
      h("span", `${sign} ${word === "not finite" ? "then NaN or infinite" : word}`)),
    has("outdated") && h("span", h("i.stroke.outdated"), "stale or older code"),
    named("No finite value", ({ points }) => !points.some(({ value }) => Number.isFinite(value))),
    named("Values of 0 or less are left out", ({ points }) => points.some((point) => Number.isFinite(point.value) && !isPlaced(point))),
    outOf && h("span.remark", `${number(lines.length)} of ${counted(outOf, "job")}: the running ones, then the table's first`));
}

const pointAt = ({ points }, step) => points.find((point) => point.step >= (step ?? Infinity)) ?? points.at(-1);

function raised(line, step) {
  const point = pointAt(line, step);
  return [strokes([line]), step !== null && isPlaced(point) && h("circle", { ...line.colour, cx: percent(point.x), cy: percent(point.y), r: 4.5 })];
}

function facts(line, node, name, step) {
  const point = pointAt(line, step);
  return [
    h("span.badge", h("i.dot", line.colour), h("strong", line.node)),
    line.settings && h("span", line.settings),
    h("span", `${plain(name)} `, h("strong", Number.isFinite(point.value) ? figure(point.value) : point.value), ` at step ${number(point.step)}`),
    h("span.badge", nodeBadge(node), line.age != null && h("span.faint", `· reported ${span(line.age)} ago`)),
    line.note && h("span.faint", plain(line.note)),
  ];
}

function tip(line, node, name) {
  const point = pointAt(line, hoveredStep);
  const { x, y } = isInside(point) ? point : line.end ?? { x: 0, y: 0 };
  const style = { [x > 0.5 ? "right" : "left"]: percent(Math.min(x, 1 - x)), [y > 0.5 ? "bottom" : "top"]: percent(Math.min(y, 1 - y)) };
  return h("div.tip", { role: "tooltip", style }, facts(line, node, name, hoveredStep));
}

function select(node, table, step = null) {
  selectedStep = step;
  selectRow(table.rows, table.rows.findIndex((row) => row.node === node), { toTop: true });
}

function press(event, lines, selected, table) {
  if (event.ctrlKey || event.metaKey || event.altKey || !lines.length) return;
  const { key } = event, line = selected ?? lines[0];
  const moved = (items, item, by) => items[Math.max(0, Math.min(items.length - 1, items.indexOf(item) + by))];
  const down = { ArrowDown: 1, j: 1, ArrowUp: -1, k: -1 }[key];
  const right = { ArrowRight: 1, ArrowLeft: -1, Home: -Infinity, End: Infinity }[key];
  if (down) select(moved(lines, selected, down).node, table, selectedStep);
  else if (right) {
    const point = moved(line.points, pointAt(line, selectedStep), event.shiftKey ? 10 * right : right);
    select(line.node, table, point === line.points.at(-1) ? null : point.step);
  } else if (key === "Enter" && selected) go({ node: selected.node });
  else if (key === "Escape" && selected && !route().node) select(null, table);
  else return;
  hoverRow(null);
  event.preventDefault();
}
