// What the console's assets/js/editor.js uses of CodeMirror.

export { defaultKeymap, history, historyKeymap, indentWithTab } from "@codemirror/commands";
export { yaml } from "@codemirror/lang-yaml";
export { HighlightStyle, foldGutter, syntaxHighlighting } from "@codemirror/language";
export { searchKeymap } from "@codemirror/search";
export { EditorView, highlightActiveLine, keymap, lineNumbers } from "@codemirror/view";
export { tags } from "@lezer/highlight";
