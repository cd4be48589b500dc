// The text of a list's search box, as parameters of the API.

import type { Query } from "./api/client";

/** These keys are short for a label, whose value must be equal. */
const LABELS = new Map([
  ["namespace", "k8s.kuma.io/namespace"],
  ["zone", "kuma.io/zone"],
]);
/** The API rejects more. */
const MAX_WORDS = 16;

/**
 * Each word is a part of a name, of an address, or of `key=value` of a label or a tag. The prefixes
 * of Kuma's GUI, such as `tag:`, are accepted.
 */
export function parseSearch(text: string): Query {
  const [query, search]: [Query, string[]] = [{}, []];
  // A pair that is copied from a page has a space after its colon.
  for (const word of text.replace(/([^:\s]):\s+/g, "$1:").match(/\S+/g) ?? []) {
    const bare = word.replace(/^(name|address|label|tag):/, "");
    const [, key = "", value] = /^(\w+)[=:](.*)$/.exec(bare) ?? [];
    if (LABELS.has(key)) query[`filter[labels.${LABELS.get(key)}]`] = value;
    else if (bare) search.push(bare);
  }
  return search.length ? { ...query, search: search.slice(0, MAX_WORDS) } : query;
}
