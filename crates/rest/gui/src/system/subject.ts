import type { ResourceRef } from "../api/kinds";

/**
 * The resource that a finding is about, from a subject such as `MeshRetry "web" in mesh "shop"` or
 * `zone "east"`.
 */
export function subjectResource(subject: string): ResourceRef | undefined {
  const [, word = "", name, mesh] =
    /^(\w+) "([^"\\]+)"(?: in mesh "([^"\\]+)")?$/.exec(subject) ?? [];
  return name ? { type: word.charAt(0).toUpperCase() + word.slice(1), name, mesh } : undefined;
}
