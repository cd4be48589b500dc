// The text of a list's search box, as parameters of the API.

import type { Query } from "./api/client";

const WITH_TAGS = ["Dataplane", "ExternalService"];
const WITH_ADDRESS = [...WITH_TAGS, "ZoneIngress", "ZoneEgress"];

/** Short keys, as in Kuma's GUI. */
const KEYS = new Map([
  ["namespace", "k8s.kuma.io/namespace"],
  ...["zone", "workload", "service", "protocol"].map((name) => [name, `kuma.io/${name}`] as const),
]);
const TAGS = ["kuma.io/service", "kuma.io/protocol"];
const ADDRESS = /^(\d+\.[\d.]*|[\da-f:]*::[\da-f:]*)$/i;

/** What the search box of a kind's list understands. */
export const searchHint = (type: string) =>
  ["Name", WITH_ADDRESS.includes(type) && "address", "label=value", WITH_TAGS.includes(type) && "tag:key=value"].filter(Boolean).join(", ");

/** A word is `key=value` or `key:value` for a label, `tag:key=value`, an IP address or its beginning, `address:text`, or a part of the name. */
export function parseSearch(search: string, type: string): Query {
  const [query, tag]: [Query, string[]] = [{}, []];
  const [hasTags, hasAddress] = [WITH_TAGS.includes(type), WITH_ADDRESS.includes(type)];
  const split = (word: string) => /^([^=:]+)[=:](.*)$/.exec(word)?.slice(1) ?? [];
  // A pair that is copied from a page has a space after its colon.
  for (const word of search.replace(/([^:\s]):\s+/g, "$1:").match(/\S+/g) ?? []) {
    const [first, rest = ""] = split(word);
    if (hasAddress && (first === "address" || ADDRESS.test(word))) query.address = first === "address" ? rest : word;
    else if (first === undefined || first === "name") query.name = first ? rest : word;
    else {
      const isTag = hasTags && first === "tag";
      const [short = "", value] = isTag || first === "label" ? split(rest) : [first, rest];
      const key = KEYS.get(short) ?? short;
      if (value && (isTag || (hasTags && TAGS.includes(key)))) tag.push(`${key}:${value}`);
      else if (value) query[`filter[labels.${key}]`] = value;
    }
  }
  return tag.length ? { ...query, tag } : query;
}
