import { useMemo } from "react";
import type { Schemas } from "../api/client";
import { useGet } from "../live/hooks";

export type Verb = keyof Schemas["TypePermissions"];
export type Action =
  | "ADMINISTER_CLUSTER"
  | "INSPECT"
  | "SEND_REQUEST"
  | "VIEW_CONFIG_DUMP"
  | "VIEW_STATS"
  | "VIEW_CLUSTERS"
  | "VIEW_CONTROL_PLANE_METADATA";

export interface Can {
  /** Whether the answers have arrived. Until then, all are false. */
  ready: boolean;
  user?: Schemas["Principal"];
  /** The types that the user may read, as a text that changes when they do. */
  readable: string;
  /** Whether the user may do this with at least some resources of the type. */
  type(verb: Verb, type: string): boolean;
  /** Whether the user may do this with all of them. */
  all(verb: Verb, type: string): boolean;
  /** Whether the user may do this. Without a mesh, it must be allowed in all meshes. */
  action(action: Action): boolean;
}

export const usePermissions = (mesh?: string) =>
  useGet(
    "/auth/permissions",
    { query: { mesh } },
    { watch: ["AccessRole", "AccessRoleBinding"], poll: 60_000 },
  );

/** What the user may do in a mesh, or everywhere. */
export function useCan(mesh?: string): Can {
  const { data, isPending } = usePermissions(mesh);
  return useMemo(
    () => ({
      ready: !isPending,
      user: data?.user,
      readable: Object.keys(data?.types ?? {})
        .filter((type) => data?.types[type]?.read !== "no")
        .join(),
      type: (verb, type) => (data?.types[type]?.[verb] ?? "no") !== "no",
      all: (verb, type) => data?.types[type]?.[verb] === "yes",
      action: (action) => data?.actions[action] === "yes",
    }),
    [data, isPending],
  );
}
