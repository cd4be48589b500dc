// Completion and help from a schema and from what the mesh has.

import {
  type Completion,
  type CompletionContext,
  type CompletionResult,
  insertCompletionText,
  startCompletion,
} from "@codemirror/autocomplete";
import { hoverTooltip } from "@codemirror/view";
import { toYaml } from "../../ui/YamlView";
import { type Known, valuesAt } from "./known";
import { type Position, positionAt } from "./position";
import { describeType, type Schema, schemaAt, typesOf } from "./schema";

const WORD = /[\w./-]/;

function valuesOf(schema: Schema): string[] {
  const known =
    schema.enum ??
    (typesOf(schema).includes("boolean")
      ? [true, false]
      : [schema.default ?? [], schema.examples ?? []].flat());
  return [
    ...new Set(known.filter((value) => typeof value !== "object" && value !== "").map(String)),
  ];
}

/** The name of a field, and what has to follow it. */
function opening(name: string, schema: Schema, column: number | undefined): string {
  const [isMapping, isList] = [
    typesOf(schema).includes("object"),
    typesOf(schema).includes("array"),
  ];
  if (column === undefined || !(isMapping || isList)) return `${name}: `;
  return `${name}:\n${" ".repeat(column + 2)}${isList ? "- " : ""}`;
}

export interface Option {
  label: string;
  text: string;
  description?: string;
  isField: boolean;
  isRequired?: boolean;
}

export function optionsAt(root: Schema, { path, field, siblings, column }: Position): Option[] {
  const schema = schemaAt(root, field === undefined ? path : [...path, field]);
  if (!schema) return [];
  if (field !== undefined || !schema.properties)
    return valuesOf(schema).map((label) => ({ label, text: label, isField: false }));
  return Object.entries(schema.properties)
    .filter(([name, own]) => !own.readOnly && !siblings.includes(name))
    .map(([label, own]) => ({
      label,
      text: opening(label, own, column),
      description: own.description,
      isField: true,
      isRequired: schema.required?.includes(label),
    }));
}

export const completions =
  (root: Schema, known: Known) =>
  async (context: CompletionContext): Promise<CompletionResult | null> => {
    const { state, pos, explicit } = context;
    const from = context.matchBefore(/\w(?:[\w./-]|:\/)*/)?.from ?? pos;
    const before = state.sliceDoc(state.doc.lineAt(pos).from, from);
    const position = positionAt(state.doc.toString(), from);
    // A list that opens by itself after every Enter would take the next Enter.
    if (
      !/(^|[\s{[,])$/.test(before) ||
      /(^|\s)#/.test(before) ||
      (from === pos && !explicit && !before.endsWith(": "))
    )
      return null;
    const hasColon = state.sliceDoc(pos, pos + 1) === ":";
    const isKey = position.field === undefined;
    const real = (await valuesAt(known, state.doc.toString(), from)).map(
      (label): Option => ({
        label,
        text: isKey ? `${label}: ` : toYaml(label).trimEnd(),
        isField: isKey,
      }),
    );
    const options = (real.length ? real : optionsAt(root, position)).map(
      ({ label, text, description, isField, isRequired }): Completion => ({
        label,
        info: description,
        detail: isRequired ? "required" : undefined,
        boost: isRequired ? 1 : 0,
        apply: (view, _, start, end) => {
          view.dispatch(insertCompletionText(view.state, hasColon ? label : text, start, end));
          if (isField && !hasColon) startCompletion(view);
        },
      }),
    );
    return options.length ? { from, options, validFor: /^(?:[\w./-]|:\/)*$/ } : null;
  };

/** The lines of the help for a field. */
export function helpFor(schema: Schema): string[] {
  const values = schema.enum ?? schema.items?.enum;
  return [
    schema.description,
    values
      ? `Values: ${values.join(", ")}.`
      : schema.type &&
        `It is ${describeType(schema)}${schema.examples?.length ? `, such as ${schema.examples[0]}` : ""}.`,
    schema.default !== undefined && `The default is ${JSON.stringify(schema.default)}.`,
  ].filter((line) => typeof line === "string");
}

export const hoverHelp = (root: Schema) =>
  hoverTooltip(({ state }, at) => {
    const line = state.doc.lineAt(at);
    let [pos, end] = [at, at];
    while (pos > line.from && WORD.test(state.sliceDoc(pos - 1, pos))) pos--;
    while (end < line.to && WORD.test(state.sliceDoc(end, end + 1))) end++;
    const { path, field } = positionAt(state.doc.toString(), pos);
    const name =
      field ?? (state.sliceDoc(end, end + 1) === ":" ? state.sliceDoc(pos, end) : undefined);
    const schema = name !== undefined && pos < end && schemaAt(root, [...path, name]);
    if (!schema) return null;
    const create = () => {
      const dom = Object.assign(document.createElement("div"), { className: "policy-help" });
      dom.append(Object.assign(document.createElement("code"), { textContent: name }));
      dom.append(
        ...helpFor(schema).map((textContent) =>
          Object.assign(document.createElement("p"), { textContent }),
        ),
      );
      return { dom };
    };
    return { pos, end, above: true, create };
  });
