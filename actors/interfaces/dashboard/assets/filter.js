// The filter of the nodes, the timeline and the results.  A filter with a setting, such as lr=0.1, is
// a list of arguments for `results`, which the server applies.  The page searches for any other text.

import { get, runPath } from "./api.js";
import { useFeed } from "./feeds.js";
import { go, route } from "./route.js";
import { searchBox } from "./widgets.js";

export const filterBox = () => searchBox("Filter by text or setting=value", route().find, (find) => go({ find }, { replace: true }));

/** `select` is the filter for the server, if any, and `matches` tests a row's text. */
export function parseFilter() {
  const { find = "" } = route();
  const select = find.includes("=") ? find : "";
  const words = select ? [] : (find.toLowerCase().match(/(?:"[^"]*"|'[^']*'|\S)+/g) ?? []).map((word) => word.replace(/(["'])(.*?)\1/g, "$2"));
  return { select, matches: (textOf) => words.every((word) => textOf().toLowerCase().includes(word)) };
}

/** The feed of the set of the names that `select` selects. */
export const useSelected = ({ run }, select) =>
  useFeed(["selected", run.id, select], async () => new Set(await get(runPath(run.id, "selected"), { select })), { every: 2000, isTyped: true });
