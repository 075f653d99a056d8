// Draws the lines of the map, and highlights the paths through the box that the user points at.

import { find, findAll, on } from "./dom.js";

const BOXES = "#map :is(.box, .pod, .pod-group)";
const PROBLEMS = ["failing", "degraded", "progressing"];

/** With more lines to nodes than this, only those that are highlighted or failing are shown. */
const MAX_PLACEMENT_LINES = 60;

/** Each edge has the elements `from` and `to`. It has a `path` unless it joins a group to its pod. */
let edges = [];
let selected = null;

export function drawEdges() {
  const canvas = find("#edges");
  edges = [];
  if (!canvas) return;

  const origin = canvas.getBoundingClientRect();
  for (const from of findAll("#map [data-targets]")) {
    const targets = from.dataset.targets.split(" ").map((id) => document.getElementById(id));
    for (const to of targets.filter(Boolean))
      edges.push({ from, to, path: curve(from, to, origin) });

    if (from.matches(".pod")) edges.push({ from: from.parentElement, to: from });
  }

  canvas.replaceChildren(...edges.flatMap((edge) => edge.path ?? []));
  canvas.classList.toggle("crowded", findAll(".placement", canvas).length > MAX_PLACEMENT_LINES);
  highlight();
}

/** Returns a curve from the right side of one element to the left side of another. */
function curve(from, to, origin) {
  const anchor = (element, side) => {
    const box = element.getBoundingClientRect();
    return { x: box[side] - origin.x, y: box.y + box.height / 2 - origin.y };
  };
  const start = anchor(from, "right");
  const end = anchor(to, "left");
  const middle = (start.x + end.x) / 2;

  const path = document.createElementNS("http://www.w3.org/2000/svg", "path");
  path.setAttribute(
    "d",
    `M${start.x},${start.y} C${middle},${start.y} ${middle},${end.y} ${end.x},${end.y}`,
  );
  path.classList.add(...PROBLEMS.filter((health) => to.classList.contains(health)));
  path.classList.toggle("placement", to.matches(".nodes *"));
  return path;
}

/** Returns the elements that can be reached from `start` by following edges from `tail` to `head`. */
function reachable(start, tail, head) {
  const outgoing = Map.groupBy(edges, (edge) => edge[tail]);
  const found = new Set([start]);

  for (const element of found) outgoing.get(element)?.forEach((edge) => found.add(edge[head]));
  return found;
}

function highlight() {
  const related = new Set([
    ...reachable(selected, "from", "to"),
    ...reachable(selected, "to", "from"),
  ]);

  find("#map")?.classList.toggle("tracing", selected?.isConnected === true);
  for (const box of findAll(BOXES)) box.classList.toggle("related", related.has(box));
  for (const { from, to, path } of edges)
    path?.classList.toggle("related", related.has(from) && related.has(to));
}

for (const type of ["pointerover", "focusin"]) {
  on(type, "body", (_, { target }) => {
    const box = target.closest(BOXES);
    if (box === selected) return;

    selected = box;
    highlight();
  });
}

addEventListener("resize", drawEdges);
