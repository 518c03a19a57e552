// A cell for each node.  All cells of a tone are one path, so 10 000 nodes need a few elements.

import { h, redraw } from "./dom.js";
import { counted } from "./format.js";
import { go } from "./route.js";

const HEIGHT = 170;
const drawn = new WeakMap();
let width = 0;

/** `total` is the number of nodes in all maps, which share one size of cell. */
export function nodeMap(nodes, total) {
  if (drawn.get(nodes)?.width !== width) drawn.set(nodes, { width, svg: width && drawing(nodes, total) });
  return h("div.map", { after: measure }, drawn.get(nodes).svg || null);
}

function measure(element) {
  if (element.clientWidth === width || !element.clientWidth) return;
  width = element.clientWidth;
  requestAnimationFrame(redraw);
}

function drawing(nodes, total) {
  const pitch = Math.max(3, Math.min(14, Math.floor(Math.sqrt((width * HEIGHT) / total))));
  const size = pitch - (pitch > 8 ? 3 : 1);
  const columns = Math.floor(width / pitch);
  const paths = {};
  const arm = size / 2;
  let crosses = "";
  nodes.forEach(({ tone }, index) => {
    const corner = `M${(index % columns) * pitch} ${Math.floor(index / columns) * pitch}`;
    paths[tone] = (paths[tone] ?? "") + corner + cell(tone, size);
    if (tone === "bad" && size >= 6) crosses += `${corner}m${size / 4} ${size / 4}l${arm} ${arm}m0 ${-arm}l${-arm} ${arm}`;
  });
  const nodeAt = (event) => {
    const { left, top } = event.currentTarget.getBoundingClientRect();
    return nodes[Math.floor((event.clientY - top) / pitch) * columns + Math.floor((event.clientX - left) / pitch)];
  };
  return h("svg", {
    width: columns * pitch, height: Math.ceil(nodes.length / columns) * pitch,
    role: "img", "aria-label": `A map of ${counted(nodes.length, "node")}. The list below has the same nodes.`,
    onclick: (event) => nodeAt(event) && go({ node: nodeAt(event).node }),
    onmousemove: (event) => {
      const node = nodeAt(event);
      event.currentTarget.parentNode.title = node ? `${node.node}: ${node.state}\n${node.why}` : "";
    },
  }, Object.entries(paths).map(([tone, d]) => h("path", { key: tone, class: tone, d })), h("path.crosses", { d: crosses, "stroke-width": size < 9 ? 0.7 : 1.5 }));
}

/** The shapes differ as the icons do, as far as the size allows. */
function cell(tone, size) {
  const square = `h${size}v${size}h${-size}z`;
  if (size < 6) return tone === "bad" ? `m-1 -1h${size + 2}v${size + 2}h${-size - 2}z` : square;
  const half = size / 2, third = size / 3;
  const disc = (r) => `m${half - r} ${half}a${r} ${r} 0 0 0 ${2 * r} 0a${r} ${r} 0 0 0 ${-2 * r} 0zm${r - half} ${-half}`;
  switch (tone) {
    case "bad": case "done": return square;
    case "warn": return `m${half} 0l${half} ${size}h${-size}z`;
    case "idle": return `h${third}v${size}h${-third}zm${2 * third} 0h${third}v${size}h${-third}z`;
    case "busy": return `${disc(half)}m${half} 1a${half - 1} ${half - 1} 0 0 0 0 ${size - 2}z`;
    case "ok": return disc(half);
    case "wait": return disc(half) + disc(half - 1);
    default: return `m0 ${half - 1}h${size}v2h${-size}z`;
  }
}
