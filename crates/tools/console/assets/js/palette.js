// The "Go to" dialog. It searches the links that the server renders into #destinations, and asks
// src/search.rs for objects.

import { create, find, findAll, on } from "./dom.js";
import { post } from "./session.js";

const MAX_MATCHES = 100;
const MIN_OBJECT_QUERY_LENGTH = 2;

const dialog = find("#palette");
const input = find("input", dialog);
const list = find("#matches");

let selected = 0;

/** Cancels the search for objects. */
let objectSearch;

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

async function showMatches() {
  objectSearch?.abort();
  objectSearch = new AbortController();
  const { signal } = objectSearch;

  const query = input.value;
  const pages = search(query);
  render(pages, 0);
  if (query.trim().length < MIN_OBJECT_QUERY_LENGTH || /^(namespace |http:)/i.test(query)) return;

  // Objects come after the pages whose names start with the query, and before the other pages.
  const startsWithQuery = ({ names }) => names.some((it) => it.startsWith(query.toLowerCase()));
  const { true: first = [], false: last = [] } = Object.groupBy(pages, startsWithQuery);

  const namespace = new URLSearchParams(location.search).get("namespace") ?? "";
  for (let loading = true; loading && dialog.open; ) {
    const reply = await post("/api/search", { query, namespace }, signal);
    if (signal.aborted) return;

    render([...first, ...(reply.matches ?? []), ...last], selected);
    loading = reply.loading;
  }
}

function render(matches, selectedIndex) {
  const options = matches.map(({ title, category, href }, index) => {
    const option = create("a", "");
    option.append(create("span", "grow truncate", title), create("span", "muted", category));
    return Object.assign(option, { href, id: `match-${index}`, role: "option", tabIndex: -1 });
  });

  list.replaceChildren(...options);
  select(selectedIndex);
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
