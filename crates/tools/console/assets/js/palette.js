// The "Go to" dialog. It searches the links that the server renders into #destinations.

import { create, find, findAll, on } from "./dom.js";

const MAX_MATCHES = 100;

const dialog = find("#palette");
const input = find("input", dialog);
const list = find("#matches");

let selected = 0;

export function openPalette(query = "") {
  input.value = query;
  dialog.showModal();
  input.setSelectionRange(query.length, query.length);
  showMatches();
}

function search(text) {
  // A link from another console has another port.
  const path = text.match(/^http:\/\/[^/]+(\/(?:[\w?][^#\s]*)?)/)?.[1];
  if (path) return [{ title: path, category: "Link", href: path }];

  const all = findAll("#destinations a").map((link) => ({
    title: link.textContent,
    category: link.dataset.category,
    href: link.getAttribute("href"),
    names: [link.textContent.toLowerCase(), ...(link.dataset.aliases?.match(/\S+/g) ?? [])],
  }));

  const query = text.toLowerCase();
  const namespace = query.match(/^namespace +(\S*)/)?.[1];
  if (namespace === undefined) return bestMatches(all, query.trim());

  const matches = bestMatches(
    all.filter(({ category }) => category === "Namespace"),
    namespace,
  );
  if (matches.length > 0 || !namespace) return matches;

  // A user who may not list namespaces can still name one.
  return [
    { title: namespace, category: "Namespace", href: `/?${new URLSearchParams({ namespace })}` },
  ];
}

/** Returns exact matches, then those with the query as a prefix, then the others that contain it. */
function bestMatches(entries, query) {
  const rank = ({ names }) => names.includes(query) + names[0].startsWith(query);

  return entries
    .filter(({ names, category }) => [...names, category].some((name) => name.includes(query)))
    .sort((a, b) => rank(b) - rank(a))
    .slice(0, MAX_MATCHES);
}

function showMatches() {
  const options = search(input.value).map(({ title, category, href }, index) => {
    const option = create("a", "");
    option.append(create("span", "grow truncate", title), create("span", "muted", category));
    return Object.assign(option, { href, id: `match-${index}`, role: "option", tabIndex: -1 });
  });

  list.replaceChildren(...options);
  select(0);
}

function select(index) {
  const options = [...list.children];
  selected = Math.max(0, Math.min(index, options.length - 1));

  options.forEach((option, position) => (option.ariaSelected = position === selected));
  options[selected]?.scrollIntoView({ block: "nearest" });
  input.setAttribute("aria-activedescendant", options[selected]?.id ?? "");
}

input.addEventListener("input", showMatches);

input.addEventListener("keydown", (event) => {
  if (event.key === "ArrowDown") select(selected + 1);
  else if (event.key === "ArrowUp") select(selected - 1);
  else if (event.key === "Enter") list.children[selected]?.click();
  else return;

  event.preventDefault();
});

on("click", "#matches a", () => dialog.close());
on("click", "[data-palette]", (button) => openPalette(button.dataset.palette));
