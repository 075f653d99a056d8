// Keeps the page up to date over a WebSocket. src/live.rs is the other end.

import { find, parse, patchChildren } from "./dom.js";
import { appendLogLines, clearLog } from "./logs.js";
import { drawEdges } from "./map.js";
import { sessionToken } from "./session.js";

const RECONNECT_MS = 2000;

/** A tab that is hidden for this long disconnects, so that its watches and diagnoses stop. */
const SUSPEND_MS = 5 * 60 * 1000;

let socket = null;
let reconnectTimer;
let suspendTimer;

/** Subscribes to the current URL. Calls `onShown` when its content has replaced the old page. */
export function connect(onShown) {
  disconnect();

  const url = location.pathname + location.search;
  let isShown = false;

  socket = new WebSocket(`ws://${location.host}/api/live`);
  socket.onopen = () => socket.send(JSON.stringify({ token: sessionToken(), url }));

  socket.onmessage = ({ data }) => {
    const update = JSON.parse(data);
    apply(update);

    if (update.type === "page" && !isShown) {
      isShown = true;
      clearLog();
      onShown?.();
    }
  };

  socket.onclose = () => {
    document.body.dataset.connection = "lost";
    reconnectTimer = setTimeout(connect, RECONNECT_MS, isShown ? null : onShown);
  };
}

function disconnect() {
  clearTimeout(reconnectTimer);
  if (!socket) return;

  socket.onopen = socket.onmessage = socket.onclose = null;
  socket.close();
  socket = null;
}

function apply(update) {
  switch (update.type) {
    case "page":
      showRegions(update.regions);
      break;
    case "logs":
      appendLogLines(update.lines);
      break;
    case "unauthorized":
      document.body.dataset.connection = "signed-out";
      disconnect();
  }
}

function showRegions(regions) {
  const focused = document.activeElement;
  for (const [id, html] of Object.entries(regions)) patchChildren(find(`#${id}`), parse(html));

  // A row loses the focus when it moves.
  if (focused !== document.activeElement) focused.focus({ preventScroll: true });

  document.body.dataset.connection = "live";
  document.title = `${find("#main h1").textContent} · Ironclad`;
  drawEdges();
}

document.addEventListener("visibilitychange", () => {
  clearTimeout(suspendTimer);
  if (document.hidden) suspendTimer = setTimeout(disconnect, SUSPEND_MS);
  else if (!socket) connect();
});
