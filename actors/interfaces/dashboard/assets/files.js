// What a change does to the checkpoints and results of a group's nodes, in sentences.

import { counted, some } from "./format.js";

const outputsOf = ({ outputs }) => `the outputs${outputs.length ? ` (${some(outputs, 5)})` : ""}`;

const inWorkdir = ({ workdir }) => workdir && `The files in ${workdir} stay.`;

/** What becomes of the files in a node's folder that no output names. */
function ofUnlisted({ is_job: isJob, outputs_to: folder }) {
  const fate = isJob ? "that a job has made are kept for up to 7 days, except on Docker" : "in a node's folder are lost";
  return folder ? `All other files ${fate}.` : `The group has no outputs, so the files ${fate}.`;
}

const earlier = ({ outputs_to: folder }) => folder && `Outputs that are replaced move to ${folder}/earlier.`;

const withResult = (nodes, result) => nodes.filter((node) => node.result === result).length;

export const isAtWork = (node) => !node.result && Boolean(node.machine);

export function ofRestart(group, nodes) {
  const succeeded = withResult(nodes, "succeeded");
  return [
    nodes.some(isAtWork) && `A command that runs is stopped, and loses the work that it has not saved. ${ofMove(group)}`,
    withResult(nodes, "failed") > 0 && ofFailed(group),
    succeeded > 0 && sentences(`${counted(succeeded, "job")} that succeeded will run again.`, ofFreshStart(group)),
  ];
}

function ofMove(group) {
  if (group.workdir) return inWorkdir(group);
  if (group.restart_on === "same-machine") return "It starts again on the same machine, with all its files.";
  const move = `${group.restart_on ? "It starts" : "It may start"} again on a new machine`;
  return sentences(group.outputs_to ? `${move}, which gets ${outputsOf(group)}.` : `${move}.`, ofUnlisted(group));
}

export function ofFailed(group) {
  if (group.workdir) return `A job that failed finds its files in ${group.workdir}.`;
  return group.outputs.length
    ? `A job that failed gets back what was fetched of ${outputsOf(group)}, and no other files.`
    : "A job that failed starts without its files, as the group lists no outputs.";
}

export const ofFreshStart = (group) =>
  sentences(group.workdir ? `Each finds the files that are in ${group.workdir}.` : "Each starts without its earlier files.", earlier(group));

/** Of nodes that are at work. */
export function ofStop(group) {
  if (group.workdir) return inWorkdir(group);
  return sentences(group.outputs_to && `First ${outputsOf(group)} are fetched to ${group.outputs_to}.`, ofUnlisted(group));
}

export function ofRemoval(group, nodes) {
  const working = nodes.filter(isAtWork).length, succeeded = withResult(nodes, "succeeded");
  return [
    working > 0 && `It stops ${counted(working, "node")}. ${ofStop(group)}`,
    nodes.some((node) => node.result) &&
      (nodes.some((node) => node.result && node.outputs) ? `The outputs of ended jobs stay in ${group.outputs_to}.` : !working && inWorkdir(group)),
    succeeded > 0 && `The run forgets that ${counted(succeeded, "job")} succeeded, so scaling up again repeats that work.`,
  ];
}

const sentences = (...texts) => texts.filter(Boolean).join(" ");
