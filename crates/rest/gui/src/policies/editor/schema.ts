// The part of JSON Schema that `/_schemas/{kind}` uses. It has no references and no alternatives.

export interface Schema {
  type?: string | string[];
  description?: string;
  properties?: Record<string, Schema>;
  additionalProperties?: boolean | Schema;
  items?: Schema;
  required?: string[];
  enum?: unknown[];
  examples?: unknown[];
  default?: unknown;
  pattern?: string;
  minimum?: number;
  maximum?: number;
  readOnly?: boolean;
}

/** The way to a value: names of fields, and indexes of lists. */
export type Path = readonly (string | number)[];

export const typesOf = (schema: Schema) => [schema.type ?? []].flat();

export function childOf(schema: Schema, step: string | number): Schema | undefined {
  if (typeof step === "number") return schema.items;
  if (schema.properties && Object.hasOwn(schema.properties, step)) return schema.properties[step];
  return typeof schema.additionalProperties === "object" ? schema.additionalProperties : undefined;
}

export const schemaAt = (root: Schema, path: Path) =>
  path.reduce<Schema | undefined>((schema, step) => schema && childOf(schema, step), root);

/** `spec.to[0].default`, as the API writes it. */
export const pathText = (path: Path) =>
  path
    .map((step, index) => (typeof step === "number" ? `[${step}]` : index ? `.${step}` : step))
    .join("");

const parsePath = (text: string): Path =>
  [...text.matchAll(/\[(\d+)\]|\["([^"]*)"\]|([^.[\]]+)/g)].map(([, index, quoted, name]) =>
    index ? Number(index) : (quoted ?? name ?? ""),
  );

/** The path that a text means in `root`, whose names may contain dots, as those of labels do. */
export function resolvePath(text: string, root: unknown): Path {
  const path: (string | number)[] = [];
  let value = root;
  for (let rest = parsePath(text); rest.length;) {
    const fields = Object(value) as Record<string, unknown>;
    const joined = rest.join(".");
    const isDottedName = rest.length > 1 && Object.hasOwn(fields, joined);
    const step = isDottedName ? joined : (rest[0] ?? "");
    path.push(step);
    value = fields[step];
    rest = isDottedName ? [] : rest.slice(1);
  }
  return path;
}

const TYPE_NAMES: Record<string, string> = {
  object: "a mapping",
  array: "a list",
  string: "a string",
  integer: "a whole number",
  number: "a number",
  boolean: "true or false",
};

export const describeType = (schema: Schema) =>
  typesOf(schema)
    .map((type) => TYPE_NAMES[type] ?? type)
    .join(" or ");
