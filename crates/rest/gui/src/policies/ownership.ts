// Which control plane may change a resource.

import type { Resource } from "../api/client";
import { config } from "../config";
import { useCan, type Verb } from "../session/permissions";

export type Labelled = Pick<Resource, "type" | "name" | "mesh" | "labels">;

/**
 * A resource from another control plane has a suffix in its name. This is the name that its author
 * gave it.
 */
export const displayName = ({ name, labels }: Pick<Resource, "name" | "labels">) =>
  labels?.["kuma.io/display-name"] ?? name;

/** A resource has this label if it comes from an object of Kubernetes. */
export const KUBERNETES_UID = "ikada.io/kubernetes-uid";

/** Why a stored resource cannot be changed on this control plane, whoever asks. */
export function foreignReason({ type, labels = {} }: Labelled): string | undefined {
  const [origin, zone] = [labels["kuma.io/origin"], labels["kuma.io/zone"]];
  if (config.mode === "global" && origin === "zone")
    return `It comes from ${zone ? `zone ${zone}` : "a zone"}. Change it on that zone's control plane.`;
  if (labels[KUBERNETES_UID]) {
    const namespace = labels["k8s.kuma.io/namespace"];
    const source =
      labels["kuma.io/managed-by"] || type === "Dataplane"
        ? "the Pods or the Service that it comes from"
        : "its object";
    return `Kubernetes owns it. Change ${source}${namespace ? ` in the namespace ${namespace}` : ""} with kubectl.`;
  }
  if (labels["kuma.io/managed-by"])
    return "The control plane generates it from the proxies, and would undo a change. Change their Dataplanes instead.";
  return undefined;
}

/**
 * Says why the user cannot do something with a resource here. `whyNot` gives undefined if nothing
 * is in the way.
 */
export function useAccess(mesh?: string) {
  const can = useCan(mesh || undefined);
  const whyNot = (verb: Verb, resource: Labelled): string | undefined => {
    if (config.apiReadOnly)
      return "The API of this control plane is read-only (apiServer.readOnly).";
    const foreign = foreignReason(resource);
    if (foreign || can.type(verb, resource.type)) return foreign;
    const writer =
      config.mode === "global"
        ? "only zones write this kind"
        : "only the control plane writes this kind";
    return `You may not ${verb} a ${resource.type} here. Either none of your roles allows it, or ${writer}.`;
  };
  return { ready: can.ready, user: can.user?.name ?? "", whyNot };
}
