// A global stores the resources of a zone under names with a hash. People know them by their
// display names.

import { Link } from "react-router";
import { queryString, type Schemas } from "../../api/client";
import { resourceLink } from "../../links";
import { KUBERNETES_UID } from "../../policies/ownership";
import { type Column, Labels } from "../../ui";

export interface Named {
  name: string;
  mesh?: string;
  labels?: Record<string, string>;
  creationTime?: string;
  modificationTime?: string;
  kri?: string;
}

export const ZONE = "kuma.io/zone";
export const WORKLOAD = "kuma.io/workload";
export const NAMESPACE = "k8s.kuma.io/namespace";
export const SERVICE = "kuma.io/service";

export const displayName = ({ name, labels }: Named) => labels?.["kuma.io/display-name"] || name;
export const zoneOf = ({ labels }: Named) => labels?.[ZONE] ?? "";

export const namespaceOf = ({ labels }: Named) => labels?.[NAMESPACE] ?? "";

/** It is shown if a row has a namespace. Each links to the list of that namespace. */
export function namespaceColumn<T extends Named>(rows: readonly T[] = []): Column<T> {
  const link = (namespace: string) => (
    <Link to={{ search: queryString({ q: `namespace:${namespace}` }) }}>{namespace}</Link>
  );
  return {
    header: "Namespace",
    cell: (row) => (namespaceOf(row) ? link(namespaceOf(row)) : <None />),
    hidden: !rows.some(namespaceOf),
    sort: `labels.${NAMESPACE}`,
  };
}

export const None = () => <span className="muted">–</span>;

export function NamedLink({ to }: { to: Schemas["NamedResource"] }) {
  return <Link to={resourceLink(to)}>{to.displayName}</Link>;
}

/** The labels that the control plane sets on everything, and that a page shows in other ways. */
const ROUTINE = new Set([
  ...["display-name", "mesh", "zone", "origin", "env", "proxy-type", "managed-by", "workload"].map(
    (name) => `kuma.io/${name}`,
  ),
  NAMESPACE,
  KUBERNETES_UID,
]);

export const ownLabels = (labels?: Record<string, string>) =>
  Object.fromEntries(Object.entries(labels ?? {}).filter(([key]) => !ROUTINE.has(key)));

/** Labels as a value of Facts, which leaves out an empty one. */
export const labelsFact = (labels?: Record<string, string>) =>
  Object.keys(labels ?? {}).length > 0 && <Labels labels={labels} />;

/** Short values in a row. Those after the first `max` are only counted. */
export function Chips({ values, max = Infinity }: { values: readonly string[]; max?: number }) {
  const all = [...new Set(values)];
  if (!all.length) return <None />;
  return (
    <span className="labels">
      {all.slice(0, max).map((value) => (
        <span className="label" key={value} title={value}>
          {value}
        </span>
      ))}
      {all.length > max && <span className="badge tone-neutral">+{all.length - max}</span>}
    </span>
  );
}
