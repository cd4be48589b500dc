// Parts of policies as short texts.

export const isObject = (value: unknown): value is Record<string, unknown> =>
  typeof value === "object" && value !== null && !Array.isArray(value);

/** The value at a path of keys, if there is one. */
export const at = (value: unknown, ...keys: string[]) =>
  keys.reduce((inner, key) => (isObject(inner) ? inner[key] : undefined), value);
export const listOf = (value: unknown): unknown[] => (Array.isArray(value) ? value : []);
export const textOf = (value: unknown) =>
  typeof value === "string" || typeof value === "number" ? String(value) : "";

const OPERATORS: Record<string, string> = {
  Exact: "is",
  Prefix: "starts with",
  PathPrefix: "starts with",
  RegularExpression: "matches",
  Present: "is present",
  Absent: "is absent",
};

function comparison(subject: string, matcher: unknown): string {
  const type = textOf(at(matcher, "type")) || "Exact";
  return `${subject} ${OPERATORS[type] ?? type} ${textOf(at(matcher, "value"))}`.trim();
}

/** One match of a MeshHTTPRoute, as in "method is POST and path starts with /api". */
export function describeRequest(match: unknown): string {
  const named = (subject: string, list: unknown) =>
    listOf(list).map((one) => comparison(`${subject} ${textOf(at(one, "name"))}`, one));
  const [method, path] = [textOf(at(match, "method")), at(match, "path")];
  const parts = [
    method && `method is ${method}`,
    isObject(path) && comparison("path", path),
    ...named("header", at(match, "headers")),
    ...named("parameter", at(match, "queryParams")),
  ];
  return parts.filter(Boolean).join(" and ") || "any request";
}

/**
 * A condition on a client, as in "SPIFFE ID starts with spiffe://shop". The result is undefined if
 * the value has other fields.
 */
export function describeClient(match: unknown): string | undefined {
  if (!isObject(match)) return undefined;
  const subjects: Record<string, string> = { spiffeID: "SPIFFE ID", sni: "server name" };
  const fields = Object.entries(match);
  if (fields.length === 1 && typeof match.plainTextFrom === "string")
    return `plain text from ${match.plainTextFrom}`;
  if (!fields.length || !fields.every(([field]) => Object.hasOwn(subjects, field)))
    return undefined;
  return fields
    .map(([field, matcher]) => comparison(subjects[field] ?? field, matcher))
    .join(" and ");
}

const pairs = (map: unknown) =>
  Object.entries(isObject(map) ? map : {}).map(([key, value]) => `${key}=${textOf(value)}`);

export interface Backend {
  kind: string;
  /** Its name with its port and whatever narrows it down. */
  text: string;
  /** Its part of the traffic, from 0 to 1. */
  share: number;
}

/** The `backendRefs` of a rule. A reference without a weight has the weight 1. */
export function describeBackends(references: unknown[]): Backend[] {
  const weight = (reference: unknown) => Number(at(reference, "weight") ?? 1);
  const total = references.reduce<number>((sum, reference) => sum + weight(reference), 0);
  return references.map((reference) => {
    const labels = at(reference, "labels");
    const { "kuma.io/display-name": shown, ...others } = isObject(labels) ? labels : {};
    const port = textOf(at(reference, "port")) || textOf(at(reference, "sectionName"));
    const name = (textOf(at(reference, "name")) || textOf(shown)) + (port && `:${port}`);
    const narrowed = [...pairs(others), ...pairs(at(reference, "tags"))].join(", ");
    return {
      kind: textOf(at(reference, "kind")),
      text: `${name}${narrowed && ` (${narrowed})`}`.trim(),
      share: total ? weight(reference) / total : 0,
    };
  });
}

/** A JSON Pointer as the path of a field, as in "http.backOff.baseInterval" or "appendMatch[0]". */
export function fieldPath(pointer: string): string {
  const parts = pointer.split("/").slice(1);
  const steps = parts.map((part) =>
    /^\d+$/.test(part) ? `[${part}]` : `.${part.replaceAll("~1", "/").replaceAll("~0", "~")}`,
  );
  return steps.join("").replace(/^\./, "");
}

/** Go writes one hour as "1h0m0s". Other texts stay as they are. */
export const shortDuration = (text: string) =>
  /^(\d+h)?\d+m0s$/.test(text) ? text.replace(/0s$/, "").replace(/h0m$/, "h") : text;
