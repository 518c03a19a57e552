// The filter of the nodes, the timeline and the results.  The server selects by settings such as
// lr=0.1, with the code of `results`.  The page only searches for the other words.

import { get, runPath } from "./api.js";
import { useFeed } from "./feeds.js";
import { go, route } from "./route.js";
import { searchBox } from "./widgets.js";

export const filterBox = () => searchBox("Filter by text or setting=value", route().find, (find) => go({ find }, { replace: true }));

/** `select` has the words for the server, and `matches` tests a row's text for the rest.  Quotes join words, as in a shell. */
export function parseFilter({ nodes }) {
  const words = (route().find?.match(/(?:"[^"]*"|'[^']*'|\S)+/g) ?? []).map((word) => word.replace(/(["'])(.*?)\1/g, "$2"));
  const isName = (word) => nodes.some(({ node, group }) => word === node || word === group);
  const select = words.some((word) => word.includes("=")) ? words.filter((word) => word.includes("=") || isName(word)) : [];
  const rest = words.filter((word) => !select.includes(word)).map((word) => word.toLowerCase());
  return { select, matches: (textOf) => rest.every((word) => textOf().toLowerCase().includes(word)) };
}

/** The feed of the set of the names that these words select. */
export const useSelected = ({ run }, select) =>
  useFeed(["selected", run.id, select], async () => new Set(await get(runPath(run.id, "selected"), { select })), { every: 2000, isTyped: true });
