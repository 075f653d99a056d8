// Shows the log lines of several containers in the order of their timestamps.

import { create, find, on, toast } from "./dom.js";
import { request } from "./session.js";

const MAX_LINES = 5000;

/** The view follows new lines while it is scrolled to within this distance of the end. */
const FOLLOW_MARGIN_PX = 40;

/** Successive multiples of this angle give hues that are far apart. */
const HUE_STEP_DEGREES = 137.5;

const TERMINAL_ESCAPES = /\x1b\[[0-9;?]*[A-Za-z]/g;

const timeFormat = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const hues = new Map();

/** The time of the line that was first before "Show earlier lines". The view returns to it. */
let anchorTime;

const isAtEnd = (log) => log.scrollHeight - log.scrollTop - log.clientHeight < FOLLOW_MARGIN_PX;

export function clearLog() {
  find("#log")?.replaceChildren();
  find("#log-overflow")?.replaceChildren();
  hues.clear();
}

export function appendLogLines(lines) {
  const log = find("#log");
  if (!log) return;

  const isFollowing = isAtEnd(log);

  for (const line of lines) insertInOrder(log, renderLine(line));

  if (log.childElementCount > MAX_LINES) {
    find("#log-overflow").textContent = ` Only the newest ${MAX_LINES} are shown.`;
  }
  for (let count = log.childElementCount; count > MAX_LINES; count--) log.firstChild.remove();
  if (isFollowing) log.scrollTop = log.scrollHeight;

  const anchor = anchorTime && find(`time[title="${anchorTime}"]`, log);
  if (anchor) {
    const offset = anchor.getBoundingClientRect().top - log.getBoundingClientRect().top;
    log.scrollTop += offset - log.clientHeight / 2;
    if (!isAtEnd(log)) anchorTime = null;
  }
}

on("click", "[data-earlier]", () => (anchorTime = find("#log time")?.title));

/** Renders a line. One without a time is an error message from the console. */
function renderLine({ source, time, text }) {
  if (!hues.has(source)) hues.set(source, hues.size * HUE_STEP_DEGREES);
  const label = create("span", "source", `  ${source}  `);
  label.style.setProperty("--hue", hues.get(source));

  const row = create("div", time ? "" : "tinted degraded");
  row.timestamp = time ? Date.parse(time) : Date.now();
  row.append(
    Object.assign(create("time", "muted", timeFormat.format(row.timestamp)), { title: time ?? "" }),
    label,
    text.replace(TERMINAL_ESCAPES, ""),
  );
  return row;
}

function insertInOrder(log, row) {
  let previous = log.lastChild;
  while (previous?.timestamp > row.timestamp) previous = previous.previousSibling;

  if (previous) previous.after(row);
  else log.prepend(row);
}

on("click", "[data-download]", async (button) => {
  try {
    const response = await request("/api/logs", button.dataset.download);
    if (!response.ok) return toast(await response.text(), "failing");

    const href = URL.createObjectURL(await response.blob());
    Object.assign(create("a", ""), { href, download: `${find("#main h1").textContent}.log` }).click();
    URL.revokeObjectURL(href);
  } catch {
    toast("A log could not be read.", "failing");
  }
});
