// The kinds of resources. They are loaded before the first page renders.

import type { Schemas } from "./client";

export type Kind = Schemas["KindInfo"];

/** Identifies a resource. Every resource of the API fits. */
export interface ResourceRef {
  type: string;
  name: string;
  mesh?: string | null;
}

let known: readonly Kind[] = [];

export function setKinds(kinds: readonly Kind[]) {
  known = kinds;
}

export const allKinds = () => known;
export const kindByName = (name: string) => known.find((kind) => kind.name === name);
export const kindByPath = (path: string) => known.find((kind) => kind.path === path);

/** The API's path of a list. Without a mesh, it lists all meshes. */
export function listPath(type: string, mesh?: string | null): string {
  const kind = kindByName(type);
  const path = `/${kind?.path ?? encodeURIComponent(type)}`;
  return mesh && kind?.scope === "Mesh" ? `/meshes/${encodeURIComponent(mesh)}${path}` : path;
}

/** The API's path of a resource. */
export const resourcePath = ({ type, mesh, name }: ResourceRef) => `${listPath(type, mesh)}/${encodeURIComponent(name)}`;
