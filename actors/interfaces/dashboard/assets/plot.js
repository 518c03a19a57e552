// A number of the results against a setting, with a point for each job.  The curves share its axes.

import { h } from "./dom.js";
import { counted, figure, sum } from "./format.js";
import { go, route } from "./route.js";
import { keyOf as rowKey } from "./rows.js";
import { NUMBER } from "./settings.js";
import { choice, empty, percent } from "./widgets.js";

export const COLOURS = ["blue", "yellow", "green", "magenta", "cyan", "red"];
export const STATE_COLOURS = { running: "green", succeeded: "blue", failed: "red", stopped: "yellow" };
const TICKS_MAX = 12;
/** The names of the numbers that a sweep is usually about, the likeliest first. */
export const GOALS = [/(eval|val|test|dev).*loss/i, /loss|error|acc(uracy)?(\b|_)|score|reward|perplexity/i];
/** A setting whose values only repeat an experiment. */
export const REPEAT = /seed|fold|repeat|repetition/i;
const LINES_MAX = 300;
const NATURAL = new Intl.Collator("en", { numeric: true });
let drawn = {};

const numberOf = (value) => (typeof value === "number" || NUMBER.test(value) ? Number(value) : NaN);
const isNumber = (value) => Number.isFinite(numberOf(value));
export const distinct = (values) => [...new Set(values)].sort((a, b) => numberOf(a) - numberOf(b) || NATURAL.compare(a, b));

/** Scrolling redraws the page, which must not place thousands of points again. */
export function plot(table, titleOf, textOf) {
  const key = JSON.stringify(route());
  if (drawn.table !== table || drawn.key !== key) drawn = { table, key, view: draw(table, titleOf, textOf) };
  return drawn.view;
}

function draw({ rows, settings, leading, numbers }, titleOf, textOf) {
  const valuesOf = (name, among = rows) => among.map((row) => row[name]).filter((value) => value != null);
  const varied = settings.filter((name) => new Set(valuesOf(name)).size > 1);
  const amounts = [...numbers, "duration", "cost"].filter((name) => rows.some((row) => isNumber(row[name])));
  const chosen = (key, options, usual) => (options.includes(route()[key]) ? route()[key] : usual ?? options[0]);
  const across = [...settings, ...amounts];
  const x = chosen("x", across, varied.find((name) => !REPEAT.test(name) && !leading.includes(name)) ?? varied[0]);
  // A summary often repeats the settings.
  const own = amounts.filter((name) => name !== x && !settings.includes(name.replace(/^summary\./, "")));
  const goals = GOALS.flatMap((goal) => own.filter((name) => goal.test(name)));
  const differs = (name) => new Set(valuesOf(name)).size > 1;
  const likely = [...own.filter((name) => name === route().sort), ...goals, ...own];
  const y = chosen("y", amounts, likely.find((name) => name === route().sort || (numbers.includes(name) && differs(name))) ?? likely[0]);
  const points = rows.filter((row) => (settings.includes(x) ? row[x] != null : isNumber(row[x])) && isNumber(row[y]));
  const kinds = ["state", ...varied.filter((name) => valuesOf(name, points).length && new Set(valuesOf(name)).size <= COLOURS.length)];
  const colour = chosen("colour", kinds, kinds.slice(1).find((name) => name !== x));
  const classes = distinct(valuesOf(colour, points));
  const colourOf = (value) => (colour === "state" ? STATE_COLOURS[value] : COLOURS[classes.indexOf(value)]) ?? "faint";
  const select = (...parts) => selector(...parts, titleOf);
  const [left, up] = [axis(valuesOf(x, points), (value) => textOf(x, value), { isSetting: settings.includes(x) }), axis(valuesOf(y, points), (value) => textOf(y, value))];
  // Of the points that would cover each other, the one that the table lists first is drawn.
  const spots = new Map(points.toReversed().map((row) => [`${Math.round(300 * left.at(row[x]))} ${Math.round(80 * up.at(row[y]))} ${row[colour]}`, row]));
  // The colours of one setting stand side by side, so that none hides another.
  const shift = (row) => (settings.includes(x) && colour !== x ? 7 * (classes.indexOf(row[colour]) - (classes.length - 1) / 2) : 0);
  const isSplit = colour !== "state" && colour !== x && !REPEAT.test(colour);
  const series = settings.includes(x) ? grouped(points.filter((row) => row.state === "succeeded"), (row) => isSplit && row[colour]) : [];
  const lines = series.flatMap(([kind, some]) => {
    const means = grouped(some, (row) => left.at(row[x])).sort(([a], [b]) => a - b)
      .map(([share, alike]) => [percent(share), percent(1 - up.at(sum(alike, (row) => numberOf(row[y])) / alike.length))]);
    return means.length > LINES_MAX ? [] : means.slice(1).map(([x2, y2], index) =>
      h("line.mean", { class: isSplit && colourOf(kind), x1: means[index][0], y1: means[index][1], x2, y2 }));
  });
  const about = (row) => [row.node, ...new Set([...settings, x, y, "state"])].map((name, index) => (index ? `${titleOf(name)} = ${textOf(name, row[name])}` : name)).join("\n");
  return [
    h("div.toolbar",
      select("Plot", "y", amounts, y), select("against", "x", across, x), select("coloured by", "colour", kinds, colour),
      h("span.legend", classes.map((value) => h("span", h("i.dot", { class: colourOf(value) }), textOf(colour, value))),
        lines.length > 0 && h("span", h("i.stroke"), "mean"),
        points.some((row) => row.state !== "succeeded") && h("span", "○ has not succeeded")),
      h("span.note", points.length < rows.length && `${counted(rows.length - points.length, "job")} without a point`)),
    !points.length ? empty("No job has a finite number to plot.") : h("div.plot",
      h("svg", { role: "img", "aria-label": `${titleOf(y)} against ${titleOf(x)}` },
        grid(left, up, titleOf(x), titleOf(y)),
        lines,
        [...spots.values()].map((row) =>
          h("circle", { key: rowKey(row), class: `${colourOf(row[colour])}${row.state === "succeeded" ? "" : " hollow"}`, cx: percent(left.at(row[x])), cy: percent(1 - up.at(row[y])), r: spots.size > 500 ? 2.5 : 4.5, transform: `translate(${shift(row)})`, onclick: () => go({ node: rowKey(row) }) },
            h("title", about(row)))))),
  ];
}

/** A labelled list whose choice is kept in the address, under `key`. */
export const selector = (text, key, options, value, titleOf) =>
  h("label", text, choice(`${key} of the plot`, options.map((name) => [name, titleOf(name)]), value, (name) => go({ [key]: name }, { replace: true })));

export const grid = (left, up, leftTitle, upTitle) => [
  up.ticks.map(([share, text]) => [h("line", { x2: "100%", y1: percent(1 - share), y2: percent(1 - share) }), h("text.up", { x: -8, y: percent(1 - share) }, text)]),
  left.ticks.map(([share, text]) => [h("line", { y2: "100%", x1: percent(share), x2: percent(share) }), h("text", { x: percent(share), y: "100%", dy: 16 }, text)]),
  h("text.title", { x: "50%", y: "100%", dy: 34 }, leftTitle, left.isLog && " (log scale)"),
  h("text.title.start", { dy: -10 }, upTitle, up.isLog && " (log scale)"),
];

/** Pairs of a key and its rows. */
function grouped(rows, keyOf) {
  const groups = new Map();
  for (const row of rows) (groups.get(keyOf(row)) ?? groups.set(keyOf(row), []).get(keyOf(row))).push(row);
  return [...groups];
}

/** `at` gives the share of a value, and `ticks` are pairs of a share and a text. */
export function axis(values, textOf, { isSetting, isWhole, isLog, margin = 0.05 } = {}) {
  const levels = distinct(values);
  const own = (at) => levels.filter((_, index) => index % Math.ceil(levels.length / TICKS_MAX) === 0).map((value) => [at(value), textOf(value)]);
  if (levels.length < 2 || (isSetting && !levels.every(isNumber))) {
    const shares = new Map(levels.map((value, index) => [value, (index + 0.5) / levels.length]));
    return { at: (value) => shares.get(value) ?? 0.5, ticks: own((value) => shares.get(value)) };
  }
  const [least, most] = [levels[0], levels.at(-1)].map(numberOf);
  isLog ??= least > 0 && most / least >= (isSetting ? 16 : 100);
  const scaled = (value) => (isLog ? Math.log10(numberOf(value)) : numberOf(value));
  const extent = scaled(most) - scaled(least) || 1;
  const at = (value) => margin + ((1 - 2 * margin) * (scaled(value) - scaled(least))) / extent;
  const isSparse = levels.length <= TICKS_MAX && levels.every((value, index) => !index || at(value) - at(levels[index - 1]) > 0.04);
  if (isSetting && isSparse) return { at, isLog, ticks: own(at) };
  const marks = isLog && extent >= 1 ? logMarks(scaled(least), extent) : evenMarks(least, most - least || 1, isWhole);
  return { at, isLog, ticks: marks.filter((mark) => at(mark) >= 0 && at(mark) <= 1).map((mark) => [at(mark), isSetting ? figure(mark) : textOf(mark)]) };
}

function evenMarks(least, extent, isWhole) {
  const rough = Math.max(extent / 6, isWhole ? 1 : 0);
  const step = [1, 2, 5, 10].map((each) => each * 10 ** Math.floor(Math.log10(rough))).find((each) => each >= rough) ?? 1;
  return Array.from({ length: 9 }, (_, index) => (Math.floor(least / step) + index) * step);
}

const logMarks = (least, decades) =>
  evenMarks(least, decades, true).flatMap((power) => (decades < 2 ? [1, 2, 5] : [1]).map((each) => each * 10 ** power));
