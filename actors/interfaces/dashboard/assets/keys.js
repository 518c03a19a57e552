// The keys that work anywhere on the page, and their list.

import { closeDialog, dialogTitle, openDialog } from "./dialog.js";
import { h } from "./dom.js";
import { closePanel } from "./panel.js";
import { go, href, route } from "./route.js";
import { showRows } from "./rows.js";
import { TABS } from "./run.js";

const KEYS = [
  ["1 2 3 4 5", "Nodes, timeline, logs, events, results"],
  ["/", "Filter or search. Enter leaves the field, and Esc also clears it"],
  ["j k ↓ ↑", "Next or previous node or curve"],
  ["← →", "Along the selected curve, and faster with Shift"],
  ["Enter", "Open the node"],
  ["Esc", "Close the node or the dialog"],
  ["r", "All runs"],
  ["?", "This list"],
];

export const showKeys = () =>
  openDialog(() => [
    dialogTitle("Keys"),
    h("dl", KEYS.map(([keys, text]) => h("div", h("dt", keys.split(" ").map((key) => h("kbd", key))), h("dd", text)))),
    h("div.buttons", h("button", { onclick: closeDialog }, "Close")),
  ]);

/** The field takes all other keys, so these two lead out of it. */
function onKeyInField({ key, target, isComposing }) {
  const isSearch = target.matches("input");
  if (isComposing || !(key === "Escape" || (key === "Enter" && isSearch))) return;
  target.blur();
  if (key === "Enter") document.querySelector(".rows, .log")?.focus();
  else if (isSearch) {
    target.value = "";
    target.dispatchEvent(new Event("input"));
  }
}

export function onKey(event) {
  const { key, target } = event;
  if (event.defaultPrevented || event.ctrlKey || event.metaKey || event.altKey || document.querySelector("dialog")) return;
  if (target.matches("input.search, select")) return onKeyInField(event);
  if (key === "Escape" && route().node) closePanel();
  else if (key === "/") document.querySelector("input.search")?.focus();
  else if (key === "j" || key === "k") showRows();
  else if (key === "r") location.hash = href({}, {});
  else if (key === "?") showKeys();
  else if (route().run && TABS[key - 1]) go({ tab: TABS[key - 1].tab });
  else return;
  event.preventDefault();
}
