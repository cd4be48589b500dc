// Turns a resource into the text of the editor, and that text back into a resource.

import { type Document, isMap, isNode, isScalar, isSeq, parseDocument, visit } from "yaml";
import { toYaml } from "../../ui/YamlView";
import type { Path } from "./schema";

export type Fields = Record<string, unknown>;

export interface Problem {
  from: number;
  to: number;
  severity: "error" | "warning";
  message: string;
  /** The field, as the API writes it. */
  field?: string;
}

/** The control plane sets these. */
const COMPUTED = ["creationTime", "modificationTime", "kri", "snis", "status"];
/** The API sorts fields by name. People expect these first. */
const FIRST = [
  "type",
  "kind",
  "mesh",
  "name",
  "labels",
  "targetRef",
  "selector",
  "selectors",
  "sources",
  "destinations",
  "match",
  "matches",
];

export const isFields = (value: unknown): value is Fields =>
  typeof value === "object" && value !== null && !Array.isArray(value);

function ordered(value: unknown): unknown {
  if (Array.isArray(value)) return value.map(ordered);
  if (!isFields(value)) return value;
  const rank = (key: string) => (FIRST.includes(key) ? FIRST.indexOf(key) : FIRST.length);
  const keys = Object.keys(value).sort((a, b) => rank(a) - rank(b) || (a < b ? -1 : 1));
  return Object.fromEntries(keys.map((key) => [key, ordered(value[key])]));
}

/** The same text for equal values, whatever the order of their fields. */
export const canonical = (value: unknown) => JSON.stringify(ordered(value)) ?? "";

/** The fields that a user writes, always in the same order. */
export const editable = (resource: object) =>
  ordered(
    Object.fromEntries(Object.entries(resource).filter(([key]) => !COMPUTED.includes(key))),
  ) as Fields;

/** Resources as one YAML stream. */
export const yamlOf = (resources: readonly unknown[]) =>
  resources.flatMap((one) => (isFields(one) ? toYaml(editable(one)) : [])).join("---\n");

export interface Parsed {
  document: Document;
  /** It is undefined if the text has mistakes of syntax. */
  resource?: Fields;
  problems: Problem[];
}

/**
 * Replaces the parser's most common errors, which it words in the terms of YAML's specification.
 */
const PLAIN_ERRORS: Record<string, string> = {
  "Implicit map keys need to be followed by map values":
    "The name of a field needs a colon after it.",
  MULTILINE_IMPLICIT_KEY:
    "The name of a field needs a colon and a space after it, and the same indentation as the fields beside it.",
  BLOCK_AS_IMPLICIT_KEY:
    "A value cannot have fields. Check the indentation of the next line, or quote a value that contains a colon.",
  DUPLICATE_KEY: "This field appears twice.",
  MULTIPLE_DOCS: "The editor takes one resource. Apply several with ikadactl apply.",
};

/**
 * The offset of a quote that does not close on its line, if that leads to the error at `offset`.
 * The parser notices it only at the next quote, or at the end of the text.
 */
function unclosedQuote(document: Document, text: string, offset: number): number | undefined {
  let found: number | undefined;
  visit(document, {
    Scalar(_, { type, range }) {
      const [from = 0, to = 0] = range ?? [];
      if (!type?.startsWith("QUOTE") || offset < from || offset > to) return undefined;
      const quoted = text.slice(from, to);
      const isClosed = quoted.length > 1 && quoted.at(-1) === quoted[0];
      if (!isClosed || quoted.includes("\n")) found = from;
      return visit.BREAK;
    },
  });
  return found;
}

export function parse(text: string): Parsed {
  const document = parseDocument(text, { prettyErrors: false, logLevel: "error" });
  const mistake = (message: string, from = 0, to = from): Parsed => ({
    document,
    problems: [{ from, to, severity: "error", message }],
  });
  // Later errors usually follow from the first.
  const [error] = document.errors;
  const quote = error && unclosedQuote(document, text, error.pos[0]);
  if (quote !== undefined) return mistake("This quote is not closed.", quote, quote + 1);
  if (error)
    return mistake(
      PLAIN_ERRORS[error.message] ?? PLAIN_ERRORS[error.code] ?? `${error.message}.`,
      ...error.pos,
    );
  try {
    const resource: unknown = JSON.parse(JSON.stringify(document.toJS() ?? null));
    return isFields(resource)
      ? { document, resource, problems: [] }
      : mistake("A resource is a mapping with a type and a name.");
  } catch (error) {
    // An alias is unknown, contains itself, or expands too far.
    return mistake(
      `The aliases cannot be resolved: ${error instanceof Error ? error.message.split("\n")[0] : error}`,
    );
  }
}

/**
 * The place of a scalar, or else of the name of the field. For a missing field it is the place of
 * its nearest parent.
 */
export function locate(
  document: Document,
  path: Path,
  part: "name" | "value" = "value",
): { from: number; to: number } {
  let [node, place]: unknown[] = [document.contents];
  for (const step of path) {
    const pair = isMap(node)
      ? node.items.find(({ key }) => isScalar(key) && String(key.value) === step)
      : undefined;
    const item = isSeq(node) && typeof step === "number" ? node.items[step] : undefined;
    if (!pair && !item) return rangeOf(place);
    node = pair ? pair.value : item;
    place = pair?.key ?? (isMap(item) ? (item.items[0]?.key ?? item) : item);
  }
  return rangeOf(part === "value" && isScalar(node) && node.value !== null ? node : place);
}

function rangeOf(node: unknown) {
  const [from = 0, to = 0] = (isNode(node) && node.range) || [];
  return { from, to };
}
