import { expect, test } from "vitest";
import { parseSearch } from "./search";

test.each([
  ["web team=shop", "Dataplane", { name: "web", "filter[labels.team]": "shop" }],
  ["namespace: shop label:zone=east", "MeshTimeout", { "filter[labels.k8s.kuma.io/namespace]": "shop", "filter[labels.kuma.io/zone]": "east" }],
  ["service:web tag:version=v2", "Dataplane", { tag: ["kuma.io/service:web", "version:v2"] }],
  ["10.0.", "Dataplane", { address: "10.0." }],
  ["fd00::1", "ZoneIngress", { address: "fd00::1" }],
  ["address:db.example name:10.0", "ExternalService", { address: "db.example", name: "10.0" }],
  // The API ignores a tag or an address for other kinds, and would list everything.
  ["10.0. service:web", "MeshService", { name: "10.0.", "filter[labels.kuma.io/service]": "web" }],
  ["team= tag:", "Dataplane", {}],
])("searches %j in a list of %s", (text, type, query) => expect(parseSearch(text, type)).toEqual(query));
