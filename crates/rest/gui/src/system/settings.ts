export interface Setting {
  /** The dotted path, as the manual writes it. */
  key: string;
  value: string;
}

/**
 * One row for each value of the settings. A list is one value, and an empty one is an empty text.
 */
export function flatten(value: unknown, key = ""): Setting[] {
  if (Array.isArray(value))
    return [
      {
        key,
        value: value
          .map((item) => (typeof item === "object" ? JSON.stringify(item) : item))
          .join(", "),
      },
    ];
  const fields = typeof value === "object" ? Object.entries(value ?? {}) : undefined;
  if (fields?.length)
    return fields.flatMap(([name, field]) => flatten(field, key ? `${key}.${name}` : name));
  return [{ key, value: fields ? "" : String(value) }];
}
