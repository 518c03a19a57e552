// Judges a run's status: how each node is doing, and which causes are worth showing.

import { secondsBetween, span } from "./format.js";
import { plain } from "./terminal.js";

/** The tones with their words, most urgent first. */
export const TONES = {
  bad: "failing", warn: "restarted", idle: "idle", busy: "in progress", ok: "running", wait: "queued",
  unknown: "unknown", done: "succeeded", off: "not running",
};
const RANK = Object.fromEntries(Object.keys(TONES).map((tone, index) => [tone, index]));
const OF_STATE = {
  failed: "bad", unreachable: "bad", running: "ok", queued: "wait", succeeded: "done", stopped: "off",
  skipped: "off", cancelled: "off", unknown: "unknown",
};
/** A node in a crash loop runs most of the time, and must not look healthy in between.
 * runs.py judges alike, for the list of runs. */
const RECENT_S = 60;
/** A shorter pause in a job's output is usual. */
const SILENT_S = 300;

export const isAttended = (run) => ["starting", "running", "stopping"].includes(run.state);

/** Pairs of a word and a count, for the jobs that `prune` or the user has cancelled. */
export const givenUp = ({ cancelled, pruned = 0 }) => [["pruned", pruned], ["cancelled", cancelled - pruned]].filter(([, count]) => count > 0);

export const isTrouble = (tone) => RANK[tone] <= RANK.idle;

/** The status, in which each node has `tone` and `why`, with what the views derive from it. */
export function judged(status) {
  const isLive = isAttended(status.run);
  const members = new Map(status.groups.map((group) => [group.group, []]));
  for (const node of status.nodes) {
    if (!isLive) forgetPresent(node, status.run);
    node.tone = toneOf(node, status.at);
    const why = [whyOf(node, status.at), status.failovers[node.node]].filter(Boolean).join("; ");
    node.why = why && plain(why);
    if (!members.has(node.group)) members.set(node.group, []);
    members.get(node.group).push(node);
  }
  const urgent = status.nodes.toSorted((a, b) => RANK[a.tone] - RANK[b.tone]);
  const names = new Set([...urgent.map((node) => node.group), ...members.keys()]);
  const groups = [...names].map((name) => ({
    group: name,
    ...status.groups.find((group) => group.group === name),
    nodes: members.get(name),
  }));
  const listsProviders = groups.some((group) => group.has_had_list);
  return { ...status, isLive, listsProviders, groups, urgent, tones: tally(urgent), problems: problemsOf(urgent, status.causes) };
}

/** Without a reconciler, what was last seen says nothing about now. */
function forgetPresent(node, run) {
  Object.assign(node, { usage: null, is_idle: false, price: null, waits_for: null, wait_kind: null, until: null, has_old_code: false });
  if (!node.result) node.state = run.state === "ended" ? "stopped" : "unknown";
}

/** Pairs of a tone and its number of nodes, most urgent first. */
export function tally(nodes) {
  const counts = new Map(Object.keys(TONES).map((tone) => [tone, 0]));
  for (const { tone } of nodes) counts.set(tone, counts.get(tone) + 1);
  return new Map([...counts].filter(([, count]) => count));
}

function toneOf(node, now) {
  const tone = OF_STATE[node.state] ?? "busy";
  if (tone !== "ok" && tone !== "busy") return tone;
  if (node.error) return "bad";
  if (node.last_failure_at && secondsBetween(node.last_failure_at, now) < RECENT_S) return "warn";
  return node.is_idle ? "idle" : tone;
}

export function waitOf(node, now) {
  const left = node.until ? secondsBetween(now, node.until) : 0;
  return node.waits_for ? node.waits_for + (left >= 1 ? `, at most ${span(left)}` : "") : "";
}

function whyOf(node, now) {
  if (node.error) return node.error;
  if (node.tone === "warn") return node.last_failure;
  if (node.tone === "idle") return [`no work for ${span(node.usage?.idle_for ?? 0)}`, silenceOf(node)].filter(Boolean).join(", ");
  if (node.waits_for) return `waits for ${waitOf(node, now)}`;
  if (node.unwritten_outputs?.length && !node.missing_outputs.length) return `wrote nothing to ${node.unwritten_outputs.join(", ")}`;
  return node.missing_outputs.length && !node.pruned ? `missing outputs: ${node.missing_outputs.join(", ")}` : silenceOf(node);
}

const silenceOf = ({ usage }) => (usage?.silent_for >= SILENT_S ? `no output for ${span(usage.silent_for)}` : "");

export const staleOf = (node) => node.stale?.join("; ");

export const oldCodeOf = (node) =>
  !node.stale && node.has_old_code && (node.result ? "It ran with code from before your latest edit." : "It has code from before your latest edit. A restart gives it the new code.");

/** A wait that the shape asks for, with `after`, `parallel` or a list of providers, is no cause for concern. */
export const waitsAsPlanned = (node) =>
  node.tone === "wait" && !node.error && !node.failover && ["after", "parallel", "provider"].includes(node.wait_kind);

/** The server numbers the `causes`, by the rule of the command line. */
function problemsOf(urgent, causes) {
  const problems = new Map();
  for (const node of urgent) {
    if (!isTrouble(node.tone) && !(node.tone === "wait" && node.why && !waitsAsPlanned(node))) continue;
    node.cause = ["idle", "wait"].includes(node.tone) ? node.tone : "failure";
    if (node.tone !== "idle") node.cause += ` ${causes[node.node] ?? node.why}`;
    if (!problems.has(node.cause)) problems.set(node.cause, { key: node.cause, tone: node.tone, nodes: [] });
    problems.get(node.cause).nodes.push(node);
  }
  return [...problems.values()].sort((a, b) => RANK[a.tone] - RANK[b.tone] || b.nodes.length - a.nodes.length);
}
