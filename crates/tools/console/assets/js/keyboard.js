// Keyboard shortcuts, which #help in index.html lists. None of them changes the cluster.

import { find, findAll } from "./dom.js";
import { openPalette } from "./palette.js";
import { navigate } from "./router.js";

const SHORTCUTS = {
  "/": () => find("#main [type=search]")?.focus(),
  "?": () => find("#help").showModal(),
  h: () => openPage("/timeline"),
  j: () => moveFocus(1),
  k: () => moveFocus(-1),
  m: () => openPage("/map"),
  n: () => openPalette("Namespace "),
  o: () => openPage("/"),
  p: () => openPage("/resources/pods"),
  t: () => find("#theme").click(),
};

const FIELD_SHORTCUTS = {
  Escape: () => find("#main").focus({ preventScroll: true }),
  ArrowDown: () => moveFocus(1),
};

/** Opens a page in the current namespace. */
function openPage(path) {
  const namespace = new URLSearchParams(location.search).get("namespace");
  navigate(namespace ? `${path}?${new URLSearchParams({ namespace })}` : path);
}

function moveFocus(step) {
  const items = findAll("#main [data-item]");
  items[Math.max(0, items.indexOf(document.activeElement) + step)]?.focus();
}

function shortcutFor({ key, target, ctrlKey, metaKey, altKey }) {
  if (altKey || find("dialog[open]") || target.matches("select")) return null;
  if (ctrlKey || metaKey) return key === "k" ? openPalette : null;
  if (target.matches("[type=search]")) return FIELD_SHORTCUTS[key];
  if (/^[1-5]$/.test(key)) return () => findAll(".tabs a")[key - 1]?.click();

  return SHORTCUTS[key];
}

document.addEventListener("keydown", (event) => {
  const shortcut = shortcutFor(event);
  if (!shortcut) return;

  event.preventDefault();
  shortcut();
});
