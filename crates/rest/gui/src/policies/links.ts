// The URLs of the editor and the history. They work for every kind.

import { queryString } from "../api/client";
import { kindByName, type ResourceRef } from "../api/kinds";
import { meshLink } from "../links";

const within = (mesh?: string | null) => (mesh ? meshLink(mesh) : "");

function ofKind(action: string, type: string, mesh?: string | null): string {
  const kind = kindByName(type);
  return `${within(kind?.scope === "Global" ? "" : mesh)}/${action}/${kind?.path ?? encodeURIComponent(type)}`;
}

export const editLink = ({ type, mesh, name }: ResourceRef) =>
  `${ofKind("edit", type, mesh)}/${encodeURIComponent(name)}`;

/** With `from`, the new resource begins as a copy of the one with that name. */
export const createLink = (type: string, mesh?: string | null, from?: string) =>
  ofKind("new", type, mesh) + queryString({ from });

/** The form of a task. `service` is chosen at first. */
export const formLink = (mesh: string, task: string, service?: string) =>
  meshLink(mesh, "forms", task) + queryString({ service });

/** The changes of one resource, or of all. */
export const historyLink = (resource?: Partial<ResourceRef>) =>
  `/history${queryString({ mesh: resource?.mesh ?? undefined, type: resource?.type, name: resource?.name })}`;

/** The page of one write, with its diff and its rollout. */
export const revisionLink = (revision: number, mesh?: string | null) =>
  `${within(mesh)}/history/${revision}`;
