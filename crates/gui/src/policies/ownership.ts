// Which control plane may change a resource.

import type { Resource } from "../api/client";
import { config } from "../config";
import { useGet } from "../live/hooks";
import { useCan, type Verb } from "../session/permissions";

export type Labelled = Pick<Resource, "type" | "name" | "mesh" | "labels">;

/** A resource from another control plane has a suffix in its name. This is the name that its author gave it. */
export const displayName = ({ name, labels }: Pick<Resource, "name" | "labels">) => labels?.["kuma.io/display-name"] ?? name;

/** Whether this is a zone that syncs with a global. */
export function useIsFederated(): boolean | undefined {
  const isZone = config.mode === "zone";
  // Such a zone lists every kind as read-only, and so does a read-only API.
  const { data } = useGet("/_resources", {}, { enabled: isZone });
  return isZone && data ? !config.apiReadOnly && data.resources.every((kind) => kind.readOnly) : isZone ? undefined : false;
}

/** Why a stored resource cannot be changed on this control plane, whoever asks. */
export function foreignReason({ labels = {} }: Labelled, mode: string, isFederated: boolean): string | undefined {
  const [origin, zone] = [labels["kuma.io/origin"], labels["kuma.io/zone"]];
  if (mode === "global" && origin === "zone") return `It comes from ${zone ? `zone ${zone}` : "a zone"}. Change it on that zone's control plane.`;
  if (isFederated && origin === "global") {
    return zone ? `It comes from zone ${zone}. Change it on that zone's control plane.` : "It comes from the global. Change it there.";
  }
  if (labels["kuma.io/managed-by"])
    return "The control plane generates it from the proxies, and would undo a change. Change their Dataplanes instead.";
  return undefined;
}

/** Says why the user cannot do something with a resource here. `whyNot` gives undefined if nothing is in the way. */
export function useAccess(mesh?: string) {
  const can = useCan(mesh || undefined);
  const isFederated = useIsFederated();
  const whyNot = (verb: Verb, resource: Labelled): string | undefined => {
    if (config.apiReadOnly) return "The API of this control plane is read-only (apiServer.readOnly).";
    const foreign = foreignReason(resource, config.mode, isFederated ?? false);
    if (foreign || can.type(verb, resource.type)) return foreign;
    const elsewhere = config.mode === "global" ? ", or it is written in the zones" : isFederated ? ", or it is written on the global" : "";
    return `You may not ${verb} a ${resource.type} here. Either none of your roles allows it${elsewhere || ", or the control plane writes it itself"}.`;
  };
  return { ready: can.ready, user: can.user?.name ?? "", isFederated, whyNot };
}
