// Small parts that several views share.

import { h } from "./dom.js";
import { number } from "./format.js";
import { TONES } from "./health.js";

const RING = "M8 2.5a5.5 5.5 0 1 0 0 11a5.5 5.5 0 0 0 0-11z";
/** Each tone has a shape of its own, as an outline and a filled part, so that none needs colour. */
const SHAPES = {
  bad: ["M4 4l8 8M12 4l-8 8"],
  warn: ["M8 2.5l6 11H2zM8 7v2.5M8 11.5v.1"],
  idle: ["M5.5 4v8M10.5 4v8"],
  busy: [RING, "M8 2.5a5.5 5.5 0 0 1 0 11z"],
  ok: ["", "M8 3.5a4.5 4.5 0 1 0 0 9a4.5 4.5 0 0 0 0-9z"],
  wait: [RING],
  done: ["M3 8.5l3.5 3.5L13 4.5"],
  off: ["M4 8h8"],
  unknown: ["M5.5 5.5a2.5 2.5 0 1 1 3.5 2.3c-.7.4-1 .9-1 1.7M8 12.5v.1"],
};

export const icon = (tone) =>
  h("svg.icon", { class: tone, viewBox: "0 0 16 16", "aria-hidden": true },
    h("path", { d: SHAPES[tone][0] }),
    h("path.filled", { d: SHAPES[tone][1] }));

export const badge = (tone, word) => h("span.badge", { class: tone }, icon(tone), h("span", word));

/** A pruned trial is cancelled, but not by the user. */
export const shownState = (node) => (node.pruned ? "pruned" : node.state);

export const nodeBadge = (node) => badge(node.tone, node.tone === "idle" ? "idle" : shownState(node));

export const percent = (share) => `${(100 * Math.max(0, Math.min(1, share))).toFixed(3)}%`;

export const meter = (share, tone = "") =>
  h("span.meter", { "aria-hidden": true }, h("i", { class: tone, style: { width: percent(share) } }));

/** A bar with a part for each tone.  What has ended comes first, so that it reads as progress. */
export function stack(tones, kind) {
  const order = ["done", "bad", "off", "ok", "idle", "warn", "busy", "wait", "unknown"];
  return h("span.meter.stack", { class: kind, "aria-hidden": true },
    order.filter((tone) => tones.has(tone)).map((tone) =>
      h("i", { key: tone, class: tone, style: { "flex-grow": tones.get(tone) } })));
}

const wordOf = ({ tone, state, result }) => (tone === "off" ? state : tone === "bad" && result ? "failed" : TONES[tone]);

/** `wait` is said of the queued nodes, and `more` follows at the end. */
export function legend(nodes, { wait, more } = {}) {
  const byTone = Map.groupBy(nodes, (node) => node.tone);
  return h("span.legend",
    Object.keys(TONES).flatMap((tone) => [...Map.groupBy(byTone.get(tone) ?? [], wordOf)].map(([word, alike]) =>
      h("span", { key: word }, icon(tone), `${number(alike.length)} ${word}`, tone === "wait" && wait))),
    more);
}

/** A message of the command line, with what it has in backticks as code. */
export const prose = (text) => text.split("`").map((part, index) => (index % 2 ? h("code", part) : part));

export const notice = (tone, title, text, command) =>
  h("div.notice", { key: title ?? text, class: tone },
    icon(tone),
    h("p", title && h("strong", title), title && " ", text && prose(text), command && [" ", h("code", command)]));

export const empty = (text) => h("p.empty", prose(text));

/** What stands in for the data of a feed that has none. */
export const placeholder = (feed) => empty(feed.error?.message ?? "Loading…");

export const searchBox = (label, value, onchange) =>
  h("input.search", {
    type: "search", "aria-label": label, placeholder: label, value: value ?? "", maxlength: 200,
    spellcheck: "false", oninput: (event) => onchange(event.target.value),
  });

export const toggle = (text, checked, onchange) =>
  h("label", h("input", { type: "checkbox", checked, onchange: (event) => onchange(event.target.checked) }), text);

/** `options` are pairs of a value and its text. */
export const choice = (label, options, chosen, onchange) =>
  h("select", {
    "aria-label": label,
    onchange: (event) => onchange(event.target.value),
    after: (select) => {
      if (select.value !== chosen) select.value = chosen;
    },
  }, options.map(([value, text]) => h("option", { key: value, value }, text)));
