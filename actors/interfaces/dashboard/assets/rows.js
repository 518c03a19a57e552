// A list of nodes of any length.  Only the rows in view are in the document.  The list has the focus
// as a whole and knows its current row by name, so neither scrolling nor a new order loses it.

import { h, redraw } from "./dom.js";
import { go, route } from "./route.js";

const ROW = 34;
const OVERSCAN = 6;
/** Browsers cannot lay out much taller elements.  The filter reaches the rest. */
export const MOST_ROWS = 400_000;
/** Holds the key of a row that may be of another run.  It begins with RUN/NODE, so it is no node's name. */
export const FOREIGN = Symbol();
export const keyOf = (row) => row[FOREIGN] ?? row.node;
let top = 0;
let current = null, hovered = null;

export const currentRow = () => current;
export const hoveredRow = () => hovered;

export function clearSelection() {
  current = hovered = null;
}

export function hoverRow(key = null) {
  if (key !== hovered) redraw();
  hovered = key;
}

/** Makes a row the current one, and scrolls the list to it.  An index of -1 selects none. */
export function selectRow(nodes, index, { toTop = false } = {}) {
  const list = document.querySelector(".rows");
  current = index < 0 ? null : keyOf(nodes[index]);
  if (current) list.scrollTop = toTop ? index * ROW : Math.min(index * ROW, Math.max(list.scrollTop, (index + 2) * ROW - list.clientHeight));
  top = list.scrollTop;
  if (route().node) go({ node: current }, { replace: true });
  redraw();
}

export function inView(nodes) {
  const count = Math.min(150, Math.ceil(innerHeight / ROW)) + 2 * OVERSCAN;
  const first = Math.max(0, Math.min(Math.floor(top / ROW) - OVERSCAN, nodes.length - count));
  return { first, shown: nodes.slice(first, first + count) };
}

export const showRows = () => queueMicrotask(() => document.querySelector(".rows")?.focus());

/** `columns` have `title`, `name` (a class) and `cell`, a function of a node.  They may have a
 * `key` that is not their name, a `style`, and the direction in which they `sort`.
 * `isLinked`: a plot shows which row is under the pointer. */
export function rows(label, nodes, columns, { isLinked = false } = {}) {
  if (!isLinked) hovered = null;
  const { first, shown } = inView(nodes);
  const selected = route().node;
  const row = (node, index) =>
    h("div.row", {
      key: keyOf(node), id: `row-${keyOf(node)}`, role: "row", "aria-rowindex": first + index + 2,
      "aria-selected": keyOf(node) === selected, class: keyOf(node) === current ? "current" : keyOf(node) === hovered && "hovered",
      onmouseenter: isLinked ? () => hoverRow(keyOf(node)) : null, onmouseleave: () => hoverRow(null),
      onclick: () => getSelection().isCollapsed && open(node),
    }, columns.map(({ name, key = name, style, cell }) => h("div", { key, class: name, style, role: "gridcell" }, cell(node))));
  return h("div.rows", {
    key: label, class: isLinked && "linked", role: "grid", tabindex: 0, "aria-label": label, "aria-rowcount": nodes.length + 1,
    "aria-activedescendant": shown.some((node) => keyOf(node) === current) && `row-${current}` || null,
    style: { "--name": `${nodes.reduce((most, { node }) => Math.max(most, node.length), 0)}ch` },
    onscroll: (event) => follow(event.target),
    onkeydown: (event) => press(event, nodes),
    after: follow,
  },
    h("div.row.head", { role: "row" },
      columns.map(({ name, key = name, style, sort, title }) => h("div", { key, class: name, style, role: "columnheader", "aria-sort": sort || null }, title))),
    h("div", { role: "rowgroup", style: { height: `${nodes.length * ROW}px`, "padding-top": `${first * ROW}px` } },
      shown.map(row)));
}

function follow(list) {
  if (list.scrollTop === top) return;
  top = list.scrollTop;
  redraw();
}

function open(node) {
  current = keyOf(node);
  go({ node: current });
}

function press(event, nodes) {
  if (event.ctrlKey || event.metaKey || event.altKey || (event.key === "Enter" && event.target.matches("button"))) return;
  const list = event.currentTarget;
  const page = Math.floor(list.clientHeight / ROW) - 1;
  const step = {
    ArrowDown: 1, j: 1, ArrowUp: -1, k: -1, PageDown: page, PageUp: -page, End: Infinity, Home: -Infinity, Enter: 0,
  }[event.key];
  if (step === undefined) return;
  event.preventDefault();
  list.focus({ preventScroll: true });
  const index = Math.max(0, Math.min(nodes.length - 1, nodes.findIndex((node) => keyOf(node) === current) + step));
  selectRow(nodes, index);
  if (step === 0) open(nodes[index]);
  queueMicrotask(() => list.querySelector(".current")?.scrollIntoView({ block: "nearest" }));
}
