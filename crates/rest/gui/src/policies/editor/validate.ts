// Finds the mistakes in the editor's text. The schema gives an answer at once, and the control
// plane has the last word.

import { isFields, locate, type Parsed, type Problem, parse } from "./document";
import { CONFLICT } from "./merge";
import {
  childOf,
  describeType,
  type Path,
  pathText,
  resolvePath,
  type Schema,
  typesOf,
} from "./schema";

interface Finding {
  path: Path;
  message: string;
  isUnknownField?: boolean;
}

function hasType(value: unknown, type: string): boolean {
  if (type === "integer") return Number.isInteger(value);
  return type === "array"
    ? Array.isArray(value)
    : type === "object"
      ? isFields(value)
      : typeof value === type;
}

/** The number of characters to insert, delete or replace. */
function distance(a: string, b: string): number {
  let row = Array.from({ length: b.length + 1 }, (_, index) => index);
  for (const [i, letter] of [...a].entries()) {
    const next = [i + 1];
    for (const [j, other] of [...b].entries())
      next.push(
        Math.min(
          (row[j] ?? 0) + Number(letter !== other),
          (row[j + 1] ?? 0) + 1,
          (next[j] ?? 0) + 1,
        ),
      );
    row = next;
  }
  return row.at(-1) ?? 0;
}

function suggestion(name: string, known: string[]): string {
  const near = known.find(
    (field) =>
      Math.abs(field.length - name.length) <= 2 &&
      distance(name.toLowerCase(), field.toLowerCase()) <= 2,
  );
  return near ? ` Did you mean ${near}?` : "";
}

function scalarMistake(value: unknown, schema: Schema): string | undefined {
  const { minimum = -Infinity, maximum = Infinity, pattern, examples } = schema;
  if (schema.enum && !schema.enum.includes(value))
    return `It must be one of ${schema.enum.join(", ")}.`;
  if (typeof value === "number" && value < minimum) return `It must be at least ${minimum}.`;
  if (typeof value === "number" && value > maximum) return `It must be at most ${maximum}.`;
  if (typeof value !== "string" || !pattern || new RegExp(pattern).test(value)) return undefined;
  return examples?.length
    ? `It must be a value such as ${examples[0]}.`
    : `It must match ${pattern}.`;
}

function* findings(value: unknown, schema: Schema, path: Path): Generator<Finding> {
  // The API takes an empty field as one that is not set.
  if (value === null) return;
  const types = typesOf(schema);
  if (types.length && !types.some((type) => hasType(value, type))) {
    const hint = schema.examples?.length
      ? `, such as ${schema.examples[0]}`
      : types.includes("string") && typeof value !== "object"
        ? ". Put it in quotes"
        : "";
    yield { path, message: `It must be ${describeType(schema)}${hint}.` };
  } else if (Array.isArray(value)) {
    for (const [index, item] of value.entries())
      yield* findings(item, schema.items ?? {}, [...path, index]);
  } else if (isFields(value)) {
    for (const name of schema.required ?? [])
      if (value[name] == null) yield { path: [...path, name], message: "It is required." };
    for (const [name, field] of Object.entries(value)) {
      const own = childOf(schema, name);
      if (own) yield* findings(field, own, [...path, name]);
      else if (schema.additionalProperties === false) {
        yield {
          path: [...path, name],
          message: `There is no such field.${suggestion(name, Object.keys(schema.properties ?? {}))}`,
          isUnknownField: true,
        };
      }
    }
  } else {
    const message = scalarMistake(value, schema);
    if (message) yield { path, message };
  }
}

/** The values that the page has fixed. A new resource has no `name` yet. */
export interface Identity {
  type: string;
  mesh?: string;
  name?: string;
}

/** The problems that are reported at most. */
const MAX_PROBLEMS = 100;

/** Its `resource` is undefined if the text is not worth sending to the control plane. */
export function check(text: string, schema: Schema, identity: Identity): Parsed {
  const parsed = parse(text);
  const { document, resource } = parsed;
  const marker = CONFLICT.exec(text);
  if (marker) {
    const message =
      "Both sides changed these lines. Keep what you want of each, and delete the three marker lines.";
    return {
      document,
      problems: [
        { from: marker.index, to: marker.index + marker[0].length, severity: "error", message },
      ],
    };
  }
  if (!resource) return parsed;
  const problem = ({ path, message, isUnknownField }: Finding): Problem => ({
    ...locate(document, path, isUnknownField ? "name" : "value"),
    severity: isUnknownField ? "warning" : "error",
    message,
    field: pathText(path),
  });
  const wrong = (["type", "mesh", "name"] as const).flatMap((field) => {
    const fixed = identity[field];
    if (fixed === undefined)
      return field === "name" && !resource.name
        ? [{ path: [field], message: "Give the resource a name." }]
        : [];
    return resource[field] === fixed
      ? []
      : [
          {
            path: [field],
            message: `It must be ${fixed}. Another ${field} would be another resource.`,
          },
        ];
  });
  if (wrong.length) return { document, problems: wrong.map(problem) };
  return {
    document,
    resource,
    problems: [...findings(resource, schema, [])].slice(0, MAX_PROBLEMS).map(problem),
  };
}

/** What the control plane has said about the text. */
export interface Verdict {
  errors: { field: string; reason: string }[];
  warnings: string[];
}

/**
 * The field of a warning that does not begin with one. A warning about the whole resource is put on
 * `spec`.
 */
function fieldIn(warning: string): string {
  const [, path, name] =
    /\b(spec(?:\.\w+|\[\d+\])+)|\b(targetRef|(?<=[`'])(?:to|from|rules)(?=[`']))/.exec(warning) ??
    [];
  return path ?? (name ? `spec.${name}` : "spec");
}

/**
 * Adds the control plane's findings to those of the schema. If it accepts the text, the others are
 * only warnings.
 */
export function withVerdict(
  { document, resource, problems }: Parsed,
  { errors, warnings }: Verdict,
): Problem[] {
  const at = (field: string, severity: Problem["severity"], message: string) => ({
    ...locate(document, resolvePath(field, resource)),
    severity,
    message,
    field,
  });
  const theirs = [
    ...errors.map(({ field, reason }) => {
      // A batch names the resource before the field. An error of a label has it in its reason.
      const [, path = ""] = /: (.*)$/.exec(field) ?? /^(\S+) in body /.exec(reason) ?? [];
      return at(path, "error", reason);
    }),
    ...warnings.map((text) => {
      const [, field = fieldIn(text), message = text] =
        /^([a-z][\w.[\]"/-]*): (.*)$/s.exec(text) ?? [];
      return at(field, "warning", message);
    }),
  ];
  const isRejected = (field?: string) =>
    theirs.some((other) => other.field === field && other.severity === "error");
  const own = problems.map(
    (one): Problem => ({
      ...one,
      severity: isRejected(one.field) ? "error" : errors.length ? one.severity : "warning",
    }),
  );
  return [...own, ...theirs.filter(({ field }) => !own.some((one) => one.field === field))].sort(
    (a, b) => a.from - b.from,
  );
}
