// The output of nodes: a view that follows and searches, and the last lines of one node.

import { get, runPath } from "./api.js";
import { h, redraw } from "./dom.js";
import { useFeed } from "./feeds.js";
import { clock, counted, number } from "./format.js";
import { go, route } from "./route.js";
import { pieces } from "./terminal.js";
import { choice, empty, placeholder, searchBox, toggle } from "./widgets.js";

const MOST_LINES = 3000;
const MOST_LISTED = 100;
/** What a paused view goes on showing, by its feed: the lines that it had, or a page of earlier lines. */
const held = new WeakMap();
let serial = 0;

/** Null until they have come.  `ofFailure`: if the node has started again since it failed, the lines from before that. */
export function useLastLines(run, node, count, { ofFailure = false } = {}) {
  const previous = ofFailure && node.restarts > 0 && !node.result && node.state !== "restarting";
  const ask = async (before) => (await get(runPath(run, "logs"), { node: node.node, previous: before && 1, tail: count })).lines;
  const load = async () => {
    const lines = await ask(previous);
    return lines.length || !ofFailure ? lines : ask(!previous);
  };
  return useFeed(["last lines", run, node.node, count, ofFailure], load, { every: 2000 }).data;
}

export const excerpt = (lines, label) =>
  h("pre.output.excerpt", { role: "group", "aria-label": label }, h("div", lines.map((line) => h("div", coloured(line.text)))));

function coloured(text, search = "") {
  const pattern = search && new RegExp(`(${search.replace(/[^\w\s]/g, (c) => (c < "\x80" ? `\\${c}` : c))})`, "i");
  const marked = (part) => part.split(pattern).map((each, index) => (index % 2 ? h("mark", each) : each));
  return pieces(text).map((piece) => h("span", { class: piece.look }, pattern ? marked(piece.text) : piece.text));
}

export function logs(status) {
  const { of = "", search = "", previous } = route();
  const ask = (query) => get(runPath(status.run.id, "logs"), { node: of, search, previous, ...query });
  const load = async (before) => extended(before, await ask({ after: before?.cursor }), search, showPage);
  const showPage = async (offset, { backwards = false } = {}) => {
    try {
      const answer = await ask({ offset: String(offset), backwards });
      held.set(feed, pageOf(answer, backwards ? offset - answer.lines.length : offset, search, showPage));
      requestAnimationFrame(() => document.querySelector(".log")?.scrollTo(0, backwards ? 1e9 : 0));
    } catch (error) {
      feed.error = error;
    }
    redraw();
  };
  const feed = useFeed(["logs", status.run.id, of, search, previous], load, { isTyped: Boolean(search) });
  const isPaused = held.has(feed);
  const pause = (wanted) => {
    if (wanted === held.has(feed) || !feed.data) return;
    if (wanted) held.set(feed, feed.data);
    else held.delete(feed);
    redraw();
  };
  const shown = held.get(feed) ?? feed.data;
  return [
    h("div.toolbar",
      searchBox("Search the output", search, (text) => go({ search: text }, { replace: true })),
      choice("Output of", sources(status, of), of, (name) => go({ of: name })),
      toggle("Before the last restart", Boolean(previous), (isOn) => go({ previous: isOn && 1 })),
      h("span.note", extent(feed, shown)),
      h("button", { onclick: () => showPage(0) }, "Go to the start"),
      h("button.follow", { class: isPaused && "paused", onclick: () => pause(!isPaused) }, isPaused ? "Resume" : "Pause")),
    h("div.output.log", {
      role: "log", "aria-label": "Output", "aria-live": "off", tabindex: 0,
      class: status.nodes.some((node) => node.node === of) && "single",
      style: { "--name": `${Math.min(24, shown?.widest ?? 0)}ch` },
      onscroll: ({ target }) => shown?.range || pause(target.scrollHeight - target.scrollTop - target.clientHeight > 24),
      after: (element) => {
        if (!isPaused) element.scrollTop = element.scrollHeight;
      },
    }, shown ? shown.rows : placeholder(feed), shown?.rows.length === 0 && empty(search ? "No line matches." : "No output.")),
  ];
}

function extent({ data, error }, shown) {
  if (error || !data) return error?.message;
  if (shown.range) return shown.range;
  if (data.count > shown.count) return `paused, ${counted(data.count - shown.count, "new line")}`;
  const lines = shown.count > MOST_LINES ? `the last ${number(MOST_LINES)} lines` : counted(shown.count, "line");
  return data.unread ? `${lines}, ${counted(data.unread, "node")} still to read` : lines;
}

/** Each line is described once, so that an update costs only the new ones. */
function extended(earlier, { lines, cursor, skipped, unread, reset }, search, showPage) {
  const before = reset ? { kept: [], count: 0, total: 0, widest: 0 } : earlier;
  const added = lines.map((line, index) => ({
    offset: before.total + skipped + index,
    row: h("div.line", { key: serial++ }, h("time", clock(line.at)), h("span.source", line.node), h("span.text", coloured(line.text, search))),
  }));
  const kept = [...before.kept, ...added].slice(-MOST_LINES);
  // A link stands wherever lines are missing, whether the server has skipped them or the page has dropped them.
  const rows = kept.flatMap(({ offset, row }, index) => {
    const missing = offset - (index ? kept[index - 1].offset + 1 : 0);
    return missing ? [gapButton(offset, missing, "earlier line", () => showPage(offset, { backwards: true })), row] : row;
  });
  return {
    cursor, unread, kept, rows, count: before.count + lines.length, total: before.total + skipped + lines.length,
    widest: lines.reduce((most, line) => Math.max(most, line.node.length), before.widest),
  };
}

function pageOf(answer, offset, search, showPage) {
  const page = extended(null, { ...answer, skipped: offset }, search, showPage), later = answer.skipped - offset;
  if (later > 0) page.rows.push(gapButton(page.total, later, "later line", () => showPage(page.total)));
  return { ...page, range: `${counted(page.count, "line")} from line ${number(offset + 1)}` };
}

const gapButton = (offset, count, noun, onclick) => h("div", { key: `${noun} ${offset}` }, h("button.link", { onclick }, counted(count, noun)));

function sources({ groups, nodes }, chosen) {
  const listed = nodes.length <= MOST_LISTED ? nodes.map((node) => node.node) : [];
  const names = new Set(["", ...groups.map((group) => group.group), ...listed, chosen]);
  return [...names].map((name) => [name, name || "All nodes"]);
}
