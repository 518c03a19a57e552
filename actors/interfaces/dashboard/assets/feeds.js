// Keeps the data fresh that the page shows.  A view asks for a feed each time it is drawn.  A feed
// that no view asks for any more ends, and none loads while the tab is hidden.

import { redraw } from "./dom.js";

const STALE_MS = 10_000;
const TYPING_MS = 200;
const feeds = new Map();

/** `load` gets the previous data.  A new `wants` loads at once, and keeps the data until then.
 * `isTyped`: the key changes with each keystroke, so the first load waits for a pause. */
export function useFeed(key, load, { every = 1000, wants = "", isTyped = false } = {}) {
  const name = JSON.stringify(key);
  if (!feeds.has(name)) {
    const due = performance.now() + (isTyped ? TYPING_MS : 0);
    feeds.set(name, { data: null, error: null, at: 0, due, asked: wants, loading: false, paused: false });
  }
  return Object.assign(feeds.get(name), { load, every, wants, used: true });
}

export const isFresh = (feed) => !feed.error && Date.now() - feed.at < STALE_MS;

/** To be called after each drawing. */
export function sweepFeeds() {
  for (const [name, feed] of feeds) {
    if (!feed.used) feeds.delete(name);
    feed.used = false;
  }
  loadDueFeeds();
}

export function loadDueFeeds() {
  if (document.hidden) return;
  for (const feed of feeds.values()) {
    const isDue = performance.now() >= feed.due || feed.wants !== feed.asked;
    if (isDue && !feed.loading && !feed.paused) refresh(feed);
  }
}

export const dropFeeds = () => feeds.clear();

export function expireFeeds() {
  for (const feed of feeds.values()) feed.due = 0;
  redraw();
}

async function refresh(feed) {
  const begun = performance.now();
  Object.assign(feed, { loading: true, asked: feed.wants });
  try {
    Object.assign(feed, { data: await feed.load(feed.data), error: null, at: Date.now() });
  } catch (error) {
    feed.error = error;
  }
  // A slow answer means a large run or a busy reconciler, so it is asked less often.
  const rest = Math.min(3000, 3 * (performance.now() - begun));
  Object.assign(feed, { loading: false, due: performance.now() + Math.max(feed.every, rest) });
  redraw();
}
