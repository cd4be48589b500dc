import { expect, test } from "vitest";
import { parseSearch } from "./search";

test.each([
  ["web team=shop fd00:: 10.0.", { search: ["web", "team=shop", "fd00::", "10.0."] }],
  [
    "namespace: shop label:zone=east",
    { "filter[labels.k8s.kuma.io/namespace]": "shop", "filter[labels.kuma.io/zone]": "east" },
  ],
  ["tag:version=v2 kuma.io/service: web", { search: ["version=v2", "kuma.io/service:web"] }],
  [" tag:", {}],
])("searches %j", (text, query) => expect(parseSearch(text)).toEqual(query));
