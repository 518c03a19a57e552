// Describes elements with `h`, and brings the document in line with a description.  Elements are
// kept and changed in place, so focus, selection and scrolling survive an update.  A string only
// ever becomes a text node or the value of an attribute.

const SVG = "http://www.w3.org/2000/svg";
const described = new WeakMap();

/** `selector` is a tag with classes, such as "p.note".  Besides attributes, `props` may have `key`,
 * `class`, `style` (an object), handlers such as `onclick`, and `after`, which gets the element
 * after each update. */
export function h(selector, props, ...children) {
  if (props?.constructor !== Object || props.tag) return h(selector, {}, props, ...children);
  const [tag, ...classes] = selector.split(".");
  const names = [...classes, props.class].filter(Boolean).join(" ");
  return { tag, props: { ...props, class: names || null }, children };
}

export function render(parent, children) {
  const hooks = [];
  updateChildren(parent, children, hooks);
  for (const hook of hooks) hook();
}

function updateChildren(parent, children, hooks) {
  const wanted = keyed(children, "", new Map());
  const kept = new Map();
  for (const node of [...parent.childNodes]) {
    const key = described.get(node)?.key;
    if (wanted.has(key)) kept.set(key, node);
    else node.remove();
  }
  let next = parent.firstChild;
  for (const [key, child] of wanted) {
    const node = kept.get(key) ?? create(child, parent);
    if (node === next) next = next.nextSibling;
    else if (node.contains(document.activeElement)) {
      // Moving an element takes its focus away, so the others make room for it.
      while (next !== node) {
        const other = next;
        next = next.nextSibling;
        parent.append(other);
      }
      next = node.nextSibling;
    } else parent.insertBefore(node, next);
    update(node, child, hooks);
    described.set(node, { key, child });
  }
}

/** A child without a key is known by its position, in which absent siblings count too. */
function keyed(children, path, found) {
  children.forEach((child, index) => {
    if (Array.isArray(child)) keyed(child, `${path}${index}.`, found);
    else if (child?.tag) found.set(`${child.tag} ${path} ${child.props.key ?? index}`, child);
    else if (child || child === 0) found.set(`${path}${index}`, String(child));
  });
  return found;
}

function create(child, parent) {
  if (!child.tag) return document.createTextNode("");
  const isDrawing = child.tag === "svg" || parent.namespaceURI === SVG;
  return isDrawing ? document.createElementNS(SVG, child.tag) : document.createElement(child.tag);
}

function update(node, child, hooks) {
  const before = described.get(node)?.child;
  if (before === child) return;
  if (!child.tag) {
    node.data = child;
    return;
  }
  for (const name of Object.keys({ ...before?.props, ...child.props })) {
    const [old, value] = [before?.props[name], child.props[name]];
    if (name === "style" ? JSON.stringify(old) !== JSON.stringify(value) : old !== value) set(node, name, value);
  }
  updateChildren(node, child.children, hooks);
  if (child.props.after) hooks.push(() => child.props.after(node, !before));
}

function set(node, name, value) {
  if (name === "key" || name === "after") return;
  if (name === "style") {
    node.style.cssText = "";
    for (const entry of Object.entries(value ?? {})) node.style.setProperty(...entry);
  } else if (name.startsWith("on") || (node.tagName === "INPUT" && (name === "value" || name === "checked"))) {
    if (node[name] !== value) node[name] = value ?? null;
  } else if (value == null || (value === false && !name.startsWith("aria-"))) {
    node.removeAttribute(name);
  } else node.setAttribute(name, value);
}

let draw;
let isDue = false;

export function onRedraw(action) {
  draw = action;
}

/** Several calls in a row draw once. */
export function redraw() {
  if (isDue) return;
  isDue = true;
  queueMicrotask(() => {
    isDue = false;
    draw();
  });
}
