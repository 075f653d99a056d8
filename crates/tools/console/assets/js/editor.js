// Replaces the text area of a dialog with CodeMirror. A build without it keeps the text area.

import { create } from "./dom.js";

const THEME = {
  "&": { height: "100%" },
  "&.cm-focused": { outline: "none" },
  ".cm-scroller": { font: "var(--mono)" },
  ".cm-content": { caretColor: "var(--text)" },
  ".cm-gutters, .cm-panels": { background: "var(--sunken)", color: "var(--muted)" },
  ".cm-gutters": { borderColor: "var(--border)" },
  ".cm-activeLine": { background: "color-mix(in srgb, var(--accent) 7%, transparent)" },
  ".cm-button, .cm-textfield": { background: "var(--surface)", color: "var(--text)" },
};

/** Chromium would keep the replaced text's color in a style attribute, which is blocked. */
function typeOverSelection({ inputType, data }, view) {
  if (inputType !== "insertText" || view.state.selection.main.empty) return false;

  view.dispatch(view.state.replaceSelection(data), { userEvent: "input.type" });
  return true;
}

export async function enhanceEditor(textarea) {
  const cm = await import("../vendor/editor.js").catch(() => ({}));
  if (!cm.EditorView) {
    const hint = "This build has no YAML editor. Run deploy/console/build.sh before building.";
    return textarea.after(create("small", "muted", hint));
  }

  const colors = cm.HighlightStyle.define([
    { tag: cm.tags.propertyName, color: "var(--accent)" },
    { tag: cm.tags.string, color: "var(--string)" },
    { tag: [cm.tags.comment, cm.tags.meta, cm.tags.punctuation], color: "var(--muted)" },
  ]);

  // The text area stays in the form, and holds the value that is submitted.
  const copyToTextarea = ({ docChanged, state }) => {
    if (!docChanged) return;
    textarea.value = state.doc.toString();
    textarea.dispatchEvent(new Event("input", { bubbles: true }));
  };

  // In a shadow root, CodeMirror needs no <style> element, which the security policy blocks.
  const host = create("div", "editor");
  const root = host.attachShadow({ mode: "open" });
  textarea.after(host);
  textarea.hidden = true;

  const keys = [...cm.defaultKeymap, ...cm.historyKeymap, ...cm.searchKeymap, cm.indentWithTab];
  host.view = new cm.EditorView({
    root,
    parent: root,
    doc: textarea.value,
    extensions: [
      cm.yaml(),
      cm.syntaxHighlighting(colors),
      cm.lineNumbers(),
      cm.foldGutter(),
      cm.highlightActiveLine(),
      cm.history(),
      cm.keymap.of(keys),
      cm.EditorView.theme(THEME),
      cm.EditorView.contentAttributes.of({ "aria-label": "YAML" }),
      cm.EditorView.domEventHandlers({ beforeinput: typeOverSelection }),
      cm.EditorView.updateListener.of(copyToTextarea),
    ],
  });
  host.view.focus();
  return () => host.view.destroy();
}
