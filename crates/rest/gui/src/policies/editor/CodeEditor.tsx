import { acceptCompletion, autocompletion } from "@codemirror/autocomplete";
import {
  defaultKeymap,
  history,
  historyKeymap,
  indentWithTab,
  isolateHistory,
} from "@codemirror/commands";
import { yaml } from "@codemirror/lang-yaml";
import { bracketMatching, HighlightStyle, syntaxHighlighting } from "@codemirror/language";
import { lintGutter, lintKeymap, setDiagnostics } from "@codemirror/lint";
import { search, searchKeymap } from "@codemirror/search";
import { EditorState } from "@codemirror/state";
import {
  EditorView,
  highlightActiveLine,
  highlightSpecialChars,
  keymap,
  lineNumbers,
} from "@codemirror/view";
import { tags } from "@lezer/highlight";
import { type Ref, useEffect, useEffectEvent, useImperativeHandle, useRef } from "react";
import { cspNonce } from "../../config";
import { completions, hoverHelp } from "./assist";
import type { Problem } from "./document";
import { useKnown } from "./known";
import type { Schema } from "./schema";

const colours = HighlightStyle.define([
  { tag: tags.propertyName, color: "var(--syntax-key)" },
  { tag: [tags.labelName, tags.typeName, tags.keyword], color: "var(--syntax-number)" },
  { tag: tags.comment, color: "var(--text-muted)", fontStyle: "italic" },
]);

const theme = EditorView.theme({
  "&": { height: "100%", fontSize: "12.5px" },
  "&.cm-focused": { outline: "none" },
  ".cm-scroller": {
    fontFamily: "var(--font-mono)",
    lineHeight: "20px",
    fontVariantLigatures: "none",
  },
  ".cm-content": { padding: "12px 0", caretColor: "var(--text) !important" },
  ".cm-gutters": { background: "var(--surface)", color: "var(--text-muted)", border: "none" },
  ".cm-activeLine": { background: "none" },
  "&.cm-focused .cm-activeLine": {
    background: "color-mix(in srgb, var(--accent) 7%, transparent)",
  },
  ".cm-lint-marker": { width: "10px", height: "10px", marginTop: "5px" },
  ".cm-tooltip": {
    border: "1px solid var(--border-strong)",
    borderRadius: "6px",
    background: "var(--surface)",
    boxShadow: "var(--shadow)",
  },
  ".cm-tooltip.cm-tooltip-autocomplete > ul": { fontFamily: "var(--font-mono)" },
  ".cm-tooltip.cm-tooltip-autocomplete > ul > li": { padding: "3px 10px" },
  ".cm-tooltip-autocomplete ul li[aria-selected]": {
    background: "var(--accent-bg)",
    color: "var(--accent)",
  },
  ".cm-tooltip.cm-completionInfo": { padding: "6px 10px", maxWidth: "300px" },
  ".cm-diagnostic": { maxWidth: "420px" },
  ".cm-panels": { background: "var(--surface-2)", color: "var(--text)" },
  ".cm-button, .cm-textfield": {
    border: "1px solid var(--border-strong)",
    background: "var(--surface)",
    fontSize: "inherit",
  },
});

/**
 * If the browser replaces a selection itself, it keeps the colour with a style attribute, which the
 * Content-Security-Policy forbids.
 */
const typeOverSelection = EditorView.domEventHandlers({
  beforeinput({ inputType, data }, view) {
    if (
      inputType !== "insertText" ||
      data === null ||
      view.state.selection.main.empty ||
      view.state.readOnly
    )
      return false;
    view.dispatch(view.state.replaceSelection(data), {
      userEvent: "input.type",
      scrollIntoView: true,
    });
    return true;
  },
});

export interface EditorHandle {
  /** Replaces the text in a way that the user can undo. */
  replace(text: string): void;
  /** Moves the cursor to an offset. */
  show(offset: number): void;
}

interface Props {
  ref: Ref<EditorHandle>;
  /** The text at the start. */
  initial: string;
  schema: Schema;
  /** The mesh whose services and labels are completed. */
  mesh?: string;
  problems: readonly Problem[];
  isReadOnly: boolean;
  /** The text is being saved, so anything that is typed now would be lost. */
  isLocked: boolean;
  onChange: (text: string) => void;
  /** Called for Ctrl-S and Ctrl-Enter. */
  onSubmit: () => void;
}

export function CodeEditor({
  ref,
  initial,
  schema,
  mesh,
  problems,
  isReadOnly,
  isLocked,
  onChange,
  onSubmit,
}: Props) {
  const frame = useRef<HTMLDivElement>(null);
  const view = useRef<EditorView>(null);
  const known = useKnown(mesh);
  const changed = useEffectEvent(onChange);
  const submit = useEffectEvent(onSubmit);
  const create = useEffectEvent((parent: Element) => {
    const run = () => {
      submit();
      return true;
    };
    const keys = [
      { key: "Mod-s", run },
      { key: "Mod-Enter", run },
      { key: "Tab", run: acceptCompletion },
      ...(isReadOnly ? [] : [indentWithTab]),
    ];
    const extensions = [
      EditorView.cspNonce.of(cspNonce),
      EditorView.contentAttributes.of({ "aria-label": "YAML of the resource", tabindex: "0" }),
      EditorView.updateListener.of(
        (update) => update.docChanged && changed(update.state.doc.toString()),
      ),
      EditorState.readOnly.of(isReadOnly),
      [
        lineNumbers(),
        lintGutter(),
        highlightActiveLine(),
        highlightSpecialChars(),
        bracketMatching(),
        history(),
        search({ top: true }),
      ],
      [yaml(), syntaxHighlighting(colours), theme, typeOverSelection],
      [autocompletion({ override: [completions(schema, known)], icons: false }), hoverHelp(schema)],
      keymap.of([...keys, ...defaultKeymap, ...historyKeymap, ...searchKeymap, ...lintKeymap]),
    ];
    return new EditorView({ parent, doc: initial, extensions });
  });
  useEffect(() => {
    const editor = frame.current && create(frame.current);
    view.current = editor;
    return () => editor?.destroy();
  }, []);
  useEffect(() => {
    const editor = view.current;
    const within = (offset: number) => Math.min(offset, editor?.state.doc.length ?? 0);
    const diagnostics = problems.map(({ from, to, severity, message }) => ({
      from: within(from),
      to: within(to),
      severity,
      message,
    }));
    editor?.dispatch(setDiagnostics(editor.state, diagnostics));
  }, [problems]);
  useImperativeHandle(ref, () => ({
    replace: (insert) =>
      view.current?.dispatch({
        changes: { from: 0, to: view.current.state.doc.length, insert },
        annotations: isolateHistory.of("full"),
      }),
    show: (offset) => {
      view.current?.dispatch({
        selection: { anchor: Math.min(offset, view.current.state.doc.length) },
        scrollIntoView: true,
      });
      view.current?.focus();
    },
  }));
  return <div className="policy-code" ref={frame} inert={isLocked} />;
}
