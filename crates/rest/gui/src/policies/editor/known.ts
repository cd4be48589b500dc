// The names, labels, tags and identities that a mesh has, for completion. A kind is read when it is
// first needed.

import type { Resource } from "../../api/client";
import { kindByName, listAll } from "../../api/kinds";
import { config } from "../../config";
import { at, listOf, textOf } from "../../inventory/common/describe";
import { queryClient } from "../../live/hooks";
import { useCan } from "../../session/permissions";
import { KUBERNETES_UID } from "../ownership";
import { positionAt } from "./position";

type Pairs = Record<string, string>;

interface Entry {
  name: string;
  labels: Pairs;
  /** Those of each inbound, or of the gateway. */
  tags: Pairs[];
  /** The SPIFFE IDs of a MeshService. */
  identities?: string[];
}

export interface Known {
  mesh: string;
  of(type: string): Promise<Entry[]>;
}

function entryOf(resource: Resource): Entry {
  const { name, labels: { [KUBERNETES_UID]: _, ...labels } = {} } = resource;
  const ports = [
    ...listOf(at(resource, "networking", "inbound")),
    at(resource, "networking", "gateway"),
  ];
  const identities = listOf(at(resource, "spec", "identities")).map((identity) =>
    textOf(at(identity, "value")),
  );
  // A zone's resource has this name only on the global, so a policy that names it would select
  // nothing in the zone.
  const isRenamed = config.mode === "global" && labels["kuma.io/origin"] === "zone";
  return {
    name:
      isRenamed || labels["k8s.kuma.io/namespace"]
        ? (labels["kuma.io/display-name"] ?? name)
        : name,
    labels,
    tags: ports.map((port) => (at(port, "tags") ?? {}) as Pairs),
    identities: identities.filter((value) => value.startsWith("spiffe://")),
  };
}

export function useKnown(mesh = ""): Known {
  const can = useCan(mesh || undefined);
  const of = async (type: string) => {
    if (!mesh || !kindByName(type) || !can.type("read", type)) return [];
    const queryFn = async () => (await listAll<Resource>(type, mesh)).map(entryOf);
    // The schema still completes fields while the control plane does not answer.
    return queryClient
      .fetchQuery({ queryKey: ["known", mesh, type], queryFn, staleTime: 30_000 })
      .catch(() => []);
  };
  return { mesh, of };
}

/**
 * The kind of the reference that has the cursor. It stands before the cursor, or else in one of the
 * next lines.
 */
function kindAt(text: string, offset: number): string {
  const before =
    text
      .slice(0, offset)
      .split(/(?:targetRef|backendRefs?):|^ *- /m)
      .at(-1) ?? "";
  return (
    /\bkind: *["']?(\w+)/.exec(before + text.slice(offset).split("\n", 4).join("\n"))?.[1] ?? ""
  );
}

const REFERENCES = ["targetRef", "backendRef", "backendRefs"];

/** The values that fit at an offset, or the keys where a label or a tag begins. */
export async function valuesAt(
  { mesh, of }: Known,
  text: string,
  offset: number,
): Promise<string[]> {
  const { path, field, siblings } = positionAt(text, offset);
  const [last = "", parent = ""] = path.filter((step) => typeof step === "string").reverse();
  const kind = kindAt(text, offset);
  const tags = async () => (await of("Dataplane")).flatMap((proxy) => proxy.tags);
  const services = async () => (await tags()).flatMap((own) => own["kuma.io/service"] ?? []);
  const within = (all: Pairs[]) =>
    all.flatMap((pairs) =>
      field ? (pairs[field] ?? []) : Object.keys(pairs).filter((key) => !siblings.includes(key)),
    );
  const find = async () => {
    if (REFERENCES.includes(last) && field === "name") {
      const names = (await of(kind)).map(({ name }) => name);
      return kind === "MeshServiceSubset" || (kind === "MeshService" && !names.length)
        ? services()
        : names;
    }
    if (last === "labels" && REFERENCES.includes(parent))
      return within((await of(kind)).map(({ labels }) => labels));
    if (
      (last === "tags" && REFERENCES.includes(parent)) ||
      (last === "match" && path[0] !== "spec")
    )
      return within(await tags());
    if (last !== "spiffeID" || field !== "value") return [];
    const issued = (await of("MeshService")).flatMap(({ identities = [] }) => identities);
    return issued.length
      ? issued
      : (await services()).map((service) => `spiffe://${mesh}/${service}`);
  };
  return [...new Set(await find())].sort();
}
