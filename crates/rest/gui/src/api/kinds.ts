// The kinds of resources. They are loaded before the first page renders.

import { getJson, type List, type Query, type Schemas } from "./client";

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

/** The pages of 1,000 items that `listAll` reads at most. */
const MAX_PAGES = 10;

/** All resources of a kind, up to 10,000. */
export async function listAll<T>(
  type: string,
  mesh: string,
  query?: Query,
  signal?: AbortSignal,
): Promise<T[]> {
  const all: T[] = [];
  for (let page = 0; page < MAX_PAGES; page++) {
    const { items, total } = await getJson<List<T>>(
      listPath(type, mesh),
      { ...query, size: 1000, offset: page * 1000 },
      signal,
    );
    all.push(...items);
    if (total <= (page + 1) * 1000) break;
  }
  return all;
}

/** The API's path of a resource. */
export const resourcePath = ({ type, mesh, name }: ResourceRef) =>
  `${listPath(type, mesh)}/${encodeURIComponent(name)}`;
