// DOM helpers. This is the only module that parses HTML, which the Content Security Policy enforces.

const TOAST_MS = 6000;

// The HTML comes from the console's templates, which escape all text from the cluster.
const rules = { createHTML: (html) => html };
const policy = window.trustedTypes?.createPolicy("console", rules) ?? rules;

export const find = (selector, root = document) => root.querySelector(selector);
export const findAll = (selector, root = document) => [...root.querySelectorAll(selector)];

/** Creates an element that contains only text. */
export function create(tag, className, textContent = "") {
  return Object.assign(document.createElement(tag), { className, textContent });
}

/** Handles an event on all present and future elements that match `selector`. */
export function on(type, selector, handler) {
  document.addEventListener(type, (event) => {
    const element = event.target.closest?.(selector);
    if (element) handler(element, event);
  });
}

/** Shows a message for a few seconds. */
export function toast(message, health = "healthy") {
  const element = create("p", `toast ${health}`, message);
  find("#toasts").append(element);
  setTimeout(() => element.remove(), TOAST_MS);
}

export function parse(html) {
  const template = document.createElement("template");
  template.innerHTML = policy.createHTML(html);
  return template.content;
}

/**
 * Makes the children of `current` equal to those of `wanted`. It reuses nodes, by ID or else in
 * order, so that an update keeps the focus, the selection and scroll positions.
 */
export function patchChildren(current, wanted) {
  const keyOf = (node) => `${node.nodeName}#${node.id ?? ""}`;
  const unused = Map.groupBy(current.childNodes, keyOf);

  const children = [...wanted.childNodes].map((node) => {
    const existing = unused.get(keyOf(node))?.shift();
    if (existing) patchNode(existing, node);
    return existing ?? node;
  });

  for (const node of [...unused.values()].flat()) node.remove();

  let position = current.firstChild;
  for (const child of children) {
    if (child === position) position = position.nextSibling;
    else current.insertBefore(child, position);
  }
}

function patchNode(current, wanted) {
  if (current.isEqualNode(wanted)) return;
  if (current.nodeType === Node.TEXT_NODE) {
    current.data = wanted.data;
    return;
  }

  // Scripts fill some elements, and the user decides which sections are expanded.
  if (current.hasAttribute("data-client-owned")) return;
  if (current.matches("details")) wanted.open = current.open;

  for (const name of current.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) current.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (current.getAttribute(name) !== value) current.setAttribute(name, value);
  }

  patchChildren(current, wanted);
}
