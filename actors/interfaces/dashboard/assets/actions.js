// The changes that a user can make.  Each says what will happen, and asks first.
//
// An action is a function from the run's present status to a question: {title, body, verb, path,
// request, accepted}, and perhaps `isDangerous`, `isIncomplete` and the `dismissal` button's text.

import { post, runPath } from "./api.js";
import { closeDialog, dialogTitle, openDialog } from "./dialog.js";
import { h, redraw } from "./dom.js";
import { expireFeeds, useFeed } from "./feeds.js";
import { isAtWork, ofFailed, ofFreshStart, ofRemoval, ofRestart, ofStop } from "./files.js";
import { counted, dollars, number, sentence, some, valuesOf } from "./format.js";
import { notice } from "./widgets.js";

const MOST_NODES = 1_000_000;
const TOAST_MS = 5000;
let toast = { text: "", until: 0 };

export const acceptedToast = (run) => h("div.toast", { role: "status" }, run === toast.run && Date.now() < toast.until && toast.text);

export const actionButton = (text, action, label) =>
  h("button.action", { "aria-label": label, onclick: () => confirm(action) }, text);

function confirm(action) {
  let error = null, isSending = false;
  openDialog((status) => {
    const question = status && action(status);
    const submit = async (event) => {
      event.preventDefault();
      if (isSending || question.isIncomplete) return;
      isSending = true;
      redraw();
      try {
        await post(runPath(status.run.id, question.path), question.request);
        toast = { run: status.run.id, text: question.accepted, until: Date.now() + TOAST_MS };
        closeDialog();
      } catch (refusal) {
        error = refusal.message;
      }
      isSending = false;
      expireFeeds();
    };
    return question && h("form", { onsubmit: submit },
      dialogTitle(question.title),
      question.body,
      error && h("div", { role: "alert" }, notice("bad", null, error)),
      h("div.buttons",
        h("button", { type: "button", onclick: closeDialog }, question.dismissal ?? "Cancel"),
        h("button", { class: question.isDangerous ? "danger" : "primary", disabled: Boolean(isSending || question.isIncomplete) }, question.verb)));
  });
}

const paragraphs = (...texts) => texts.flat().map((text) => text && h("p", text));

const namesOf = (nodes) => some(nodes.map((node) => node.node));

/** Says each sentence once, and names its groups if the run has several. */
function byGroup({ groups }, isConcerned, sentenceOf) {
  const concerned = groups.filter((group) => group.provider && group.nodes.some(isConcerned));
  return [...Map.groupBy(concerned, sentenceOf)].map(([text, alike]) =>
    [groups.length > 1 && h("strong", `${some(alike.map(({ group }) => group))}: `), text]);
}

export const restart = (name) => (status) => {
  const named = status.nodes.filter((node) => node.node === name || node.group === name);
  const group = status.groups.find((each) => each.group === named[0]?.group);
  const nodes = (group?.together ? group.nodes : named).filter((node) => node.result !== "cancelled");
  const moves = nodes.some((node) => node.result || (node.price != null && group.restart_on !== "same-machine"));
  const isRolling = nodes.length > 1 && !group.is_job && !group.together;
  return {
    title: `Restart ${name}?`,
    body: paragraphs(
      nodes.length > 0 && `This starts ${counted(nodes.length, "node")} again${isRolling ? ", a few at a time" : ""}: ${namesOf(nodes)}.`,
      group?.together && `${group.group} is a gang, so its nodes restart together.`,
      nodes.length < named.length && "Cancelled jobs stay cancelled.",
      group?.provider && ofRestart(group, nodes),
      status.run.spend && moves && "A node that needs a new machine rents one."),
    verb: `Restart ${counted(nodes.length, "node")}`, isDangerous: true, isIncomplete: !nodes.length,
    path: "restart", request: { names: [name] }, accepted: `Restarting ${name}.`,
  };
};

const canCancel = (node) => Boolean(node?.is_job) && !["succeeded", "cancelled"].includes(node.result);

/** The button that cancels a job, or undoes that. */
export function cancelButton({ run }, node) {
  if (run.state !== "running") return null;
  return node.state === "cancelled" ? actionButton(node.pruned ? "Continue" : "Undo cancel", uncancel(node.node)) : canCancel(node) && actionButton("Cancel job", cancel(node.node));
}

function jobOf(status, name) {
  const job = status.nodes.find((node) => node.node === name);
  return { job, group: status.groups.find((each) => each.group === job?.group), label: job && valuesOf(job) ? `${name} (${valuesOf(job)})` : name };
}

const cancel = (name) => (status) => {
  const { job, group, label } = jobOf(status, name);
  const isLast = group?.together || group?.nodes.every((node) => node === job || node.result === "cancelled");
  return {
    title: `Cancel ${label}?`,
    body: !canCancel(job) ? paragraphs(`There is nothing left to cancel: ${name} is now ${job?.result ?? "removed"}.`) : paragraphs(
      "This gives up the job and keeps its numbers. It does not count as a failure, and a resumed run leaves it out.",
      group.together && `${group.group} is a gang, so this cancels ${namesOf(group.nodes)}.`,
      group.provider && isAtWork(job) && `Its command is stopped. ${ofStop(group)}`,
      status.groups.length > 1 && (isLast ? `No job of ${group.group} will be left, so any steps after it are skipped.` : "Any later steps go on without it.")),
    verb: `Cancel ${group?.together ? "the gang" : name}`, dismissal: "Go back", isDangerous: true, isIncomplete: !canCancel(job),
    path: "cancel", request: { names: [name] }, accepted: `Cancelling ${name}.`,
  };
};

const uncancel = (name) => (status) => {
  const { job, group, label } = jobOf(status, name);
  return {
    title: `Take up ${label} again?`,
    body: paragraphs(
      "The job starts again, with its outputs or checkpoints if it has any. A job that had failed counts as failed again instead.",
      job?.pruned && "It will not be pruned again.",
      group?.together && `${group.group} is a gang, so its nodes start together.`,
      status.run.spend && "A job that needs a new machine rents one."),
    verb: `Take up ${name}`, dismissal: "Go back", isIncomplete: job?.result !== "cancelled",
    path: "start", request: { names: [name] }, accepted: `Taking up ${name} again.`,
  };
};

export function rerun(status) {
  const failed = status.nodes.filter((node) => node.result === "failed");
  const jobs = counted(failed.length, "failed job");
  return {
    title: `Run ${jobs} again?`,
    body: paragraphs(
      `This runs ${namesOf(failed)} again with the latest code, and then the jobs that were skipped.`,
      byGroup(status, (node) => node.result === "failed", ofFailed),
      status.groups.some((group) => group.together && group.nodes.some((node) => node.result === "failed"))
        ? "A gang runs again as a whole."
        : "Jobs that have succeeded keep their results.",
      status.run.spend && "A job that needs a new machine rents one."),
    verb: "Run again", isIncomplete: !failed.length,
    path: "rerun", request: { names: [] }, accepted: `Running ${jobs} again.`,
  };
}

export function down({ run, nodes, groups, isLive }) {
  const unfinished = nodes.filter((node) => node.is_job && !node.result).length;
  const rented = run.spend ? run.spend.machines + run.spend.unpriced : 0;
  return {
    title: `End the run ${run.name}?`,
    body: paragraphs(
      `This stops and removes ${counted(nodes.filter((node) => !node.result).length, "node")}, and ends the run.`,
      unfinished > 0 && `${counted(unfinished, "job")} will not finish.`,
      byGroup({ groups }, isLive ? isAtWork : (node) => !node.result, ofStop),
      nodes.some((node) => node.result && node.outputs) && "The outputs of ended jobs stay.",
      rented > 0 && `It destroys ${counted(rented, "rented machine")}, and what is left on them.`,
      !isLive && "A reconciler is started for this."),
    verb: "End the run", isDangerous: true,
    path: "down", request: {}, accepted: `Ending ${run.name}.`,
  };
}

export function scale({ group: name, count: initial }) {
  let typed = null;
  return (status) => {
    const now = status.groups.find((group) => group.group === name)?.count ?? 0;
    const text = typed ?? String(initial);
    const count = /^\d+$/.test(text) && Number(text) <= MOST_NODES ? Number(text) : null;
    const counts = { [name]: count };
    const isChange = count !== null && count !== now;
    const quote = isChange && useFeed(["quote", name, count], () => post(runPath(status.run.id, "quote"), { counts }), { every: Infinity, isTyped: true });
    const oninput = ({ target }) => {
      typed = target.value;
      redraw();
    };
    return {
      title: `Scale ${name}`,
      body: [
        h("label.field", `Nodes (now ${number(now)})`,
          h("input", { type: "number", min: 0, max: MOST_NODES, value: text, oninput, onfocus: ({ target }) => target.select() })),
        h("div.effect", { role: "status" },
          count === null && h("p", `Enter a whole number from 0 to ${number(MOST_NODES)}.`),
          isChange && [effectOf(status, name, now, count), priceOf(quote, status.run.spend)]),
      ],
      verb: isChange ? `Scale to ${number(count)}` : "Scale", isDangerous: count < now,
      isIncomplete: !isChange || !quote.at || Boolean(quote.error),
      path: "scale", request: { counts, quote: quote?.data }, accepted: `Scaling ${name} to ${count}.`,
    };
  };
}

function effectOf({ groups }, name, now, count) {
  const [low, high] = [Math.min(now, count), Math.max(now, count) - 1];
  const names = `${name}-${low}${high > low ? ` to ${name}-${high}` : ""}`;
  const group = groups.find((each) => each.group === name);
  if (!group?.provider) return null;
  const isKept = ({ node }) => Number(node.slice(name.length + 1)) < low;
  return paragraphs(
    `This ${count > now ? "adds" : "removes"} ${counted(high - low + 1, "node")}: ${names}.`,
    count < now
      ? ofRemoval(group, group.nodes.filter((node) => !isKept(node)))
      : group.is_job && `An added job runs even if it had succeeded before it was removed. ${ofFreshStart(group)}`,
    low > 0 && group.together && [`${name} is a gang, so its other nodes restart.`, ...ofRestart(group, group.nodes.filter(isKept))]);
}

function priceOf({ data: quote, error, at }, spend) {
  if (error) return notice("bad", null, error.message);
  if (!at) return h("p.note", "Asking for the price…");
  if (!quote) return h("p.note", "It rents nothing that has a price.");
  const [headline = "no price is known", ...details] = quote.lines;
  return [
    h("p", h("strong", sentence(headline))),
    details.length > 0 && h("pre.output", details.map((line) => line.trim()).join("\n")),
    spend && h("p.note", `At present the run costs ${dollars(spend.per_hour)} per hour.`),
    quote.repeats && notice("warn", null, quote.repeats),
    quote.warnings.map((text) => notice("warn", null, text)),
  ];
}
