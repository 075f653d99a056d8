// Connects xterm.js to a shell in a container. src/shell.rs is the other end.

import { create, find } from "./dom.js";
import { sessionToken } from "./session.js";

/** A pasted text is split, because the console limits the size of a message. */
const MAX_MESSAGE_BYTES = 8192;

/** The node agent ends a shell that leaves a few times as much unread. */
const MAX_PASTE_BYTES = 1 << 20;

const HIDE_CURSOR = "\x1b[?25l";

const OPTIONS = {
  fontFamily: 'ui-monospace, "SF Mono", Menlo, Consolas, "DejaVu Sans Mono", monospace',
  fontSize: 13,
  scrollback: 5000,
  theme: { background: "#0d1017", foreground: "#e4e8f0" },
};

/** Opens the shell that `element` describes. Returns a function that closes it. */
export async function openShell(element) {
  const { Terminal, FitAddon } = await import("../vendor/terminal.js").catch(() => ({}));
  if (!Terminal) return explainMissingTerminal(element);

  const restoreDocument = avoidInlineStyles();
  const terminal = new Terminal(OPTIONS);
  const fit = new FitAddon();
  terminal.loadAddon(fit);
  terminal.open(element);
  terminal.focus();
  terminal.attachCustomKeyEventHandler((event) => {
    if (event.key !== "Tab" || !event.shiftKey) return true;

    event.preventDefault();
    find("[data-close]", element.closest("dialog")).focus();
    return false;
  });

  const alert = find("[role=alert]", element.closest("dialog"));
  const socket = connect(terminal, element.dataset, alert);
  const observer = new ResizeObserver(() => fit.fit());
  observer.observe(element);

  return () => {
    socket.close();
    observer.disconnect();
    terminal.dispose();
    restoreDocument();
  };
}

function explainMissingTerminal(element) {
  const { namespace, pod, container } = element.dataset;
  const hint = "This build has no terminal. Run deploy/console/build.sh before building, or use:";
  const command = `ironclad exec -it -n ${namespace} ${pod} -c ${container} -- sh`;
  element.replaceWith(create("p", "", hint), create("pre", "", command));
}

function connect(terminal, target, alert) {
  const socket = new WebSocket(`ws://${location.host}/api/shell`);
  socket.binaryType = "arraybuffer";

  const send = (data) => socket.readyState === WebSocket.OPEN && socket.send(data);
  const sendSize = () =>
    send(JSON.stringify({ resize: { width: terminal.cols, height: terminal.rows } }));
  let reason = "The connection to 'ironclad ui' was lost, which ends the shell.";

  socket.onopen = () => {
    send(JSON.stringify({ token: sessionToken(), ...target }));
    sendSize();
  };
  socket.onmessage = ({ data }) => {
    if (typeof data === "string") reason = data;
    else terminal.write(new Uint8Array(data), () => send('"drawn"'));
  };
  socket.onclose = () => {
    alert.textContent = reason;
    terminal.write(HIDE_CURSOR);
  };

  terminal.onResize(sendSize);
  terminal.onData((text) => {
    if (socket.readyState !== WebSocket.OPEN) return;

    const bytes = new TextEncoder().encode(text);
    if (bytes.length > MAX_PASTE_BYTES) {
      alert.textContent = "Nothing was pasted, because the text exceeds 1 MiB. Use 'kubectl cp'.";
      return;
    }

    alert.replaceChildren();
    for (let start = 0; start < bytes.length; start += MAX_MESSAGE_BYTES) {
      send(bytes.subarray(start, start + MAX_MESSAGE_BYTES));
    }
  });
  return socket;
}

/**
 * Makes xterm.js set styles through the CSSOM, because the Content Security Policy blocks <style>
 * elements and style attributes. Its option `documentOverride` does not reach all of its code.
 * Returns a function that undoes this.
 */
function avoidInlineStyles() {
  const createElement = document.createElement.bind(document);

  const createStyle = () => {
    const sheet = new CSSStyleSheet();
    document.adoptedStyleSheets.push(sheet);

    const set = (css) => sheet.replaceSync(css);
    return Object.defineProperty(createElement("template"), "textContent", { set });
  };

  function setAttribute(name, value) {
    if (name === "style") this.style.cssText = value;
    else Element.prototype.setAttribute.call(this, name, value);
  }

  document.createElement = (tag) =>
    tag === "style" ? createStyle() : Object.assign(createElement(tag), { setAttribute });

  return () => {
    delete document.createElement;
    document.adoptedStyleSheets = [];
  };
}
