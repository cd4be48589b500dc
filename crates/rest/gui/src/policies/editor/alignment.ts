// Finds which item of an edited list is which item of the list before the edit.

import { canonical, isFields } from "./document";

/**
 * The fields that say what an item does. All others say what it applies to, such as `matches`,
 * `targetRef` or `spiffeID`, and so identify it.
 */
const SETTINGS = ["default", "rules", "weight"];

export function identityOf(item: unknown): string {
  if (!isFields(item)) return canonical(item);
  const selectors = Object.entries(item).filter(([key]) => !SETTINGS.includes(key));
  return canonical(Object.fromEntries(selectors));
}

/** What has become of an item. */
interface Successor {
  /** Its place in the edited list. */
  index: number;
  /** It only has the same place, so it may be the edited item or a new one. */
  isReplacement: boolean;
}

interface Alignment {
  /** One for each earlier item. One that was deleted, or cannot be recognised, has none. */
  successors: (Successor | undefined)[];
  /** At most the settings of items have changed. */
  hasSameItems: boolean;
  /** An item is gone and another is new, so it may have been moved and given other selectors. */
  mayHideMove: boolean;
}

/** The index of each key that appears once. */
function uniqueKeys(keys: readonly string[]): Map<string, number> {
  const unique = new Map<string, number>();
  const seen = new Set<string>();
  for (const [index, key] of keys.entries()) {
    if (seen.has(key)) unique.delete(key);
    else unique.set(key, index);
    seen.add(key);
  }
  return unique;
}

/** It is undefined if items have changed their order. */
export function align(
  before: readonly unknown[],
  after: readonly unknown[],
): Alignment | undefined {
  const successors: (Successor | undefined)[] = before.map(() => undefined);
  for (const keyOf of [canonical, identityOf]) {
    const places = uniqueKeys(after.map((item) => keyOf(item)));
    for (const [key, from] of uniqueKeys(before.map((item) => keyOf(item)))) {
      const index = places.get(key);
      if (index !== undefined) successors[from] = { index, isReplacement: false };
    }
  }

  const recognised = successors.filter(Boolean).length;
  const gone = before.length - recognised;
  const added = after.length - recognised;

  const end = { index: after.length };
  let previous = { from: -1, index: -1 };
  for (const [from, successor] of [...successors, end].entries()) {
    if (!successor) continue;
    const { index } = successor;
    if (index <= previous.index) return undefined;
    if (from === previous.from + 2 && index === previous.index + 2)
      successors[from - 1] = { index: index - 1, isReplacement: true };
    previous = { from, index };
  }

  const isOneReplacement = gone === 1 && added === 1 && successors.every(Boolean);
  return {
    successors,
    hasSameItems: gone === 0 && added === 0,
    mayHideMove: gone > 0 && added > 0 && !isOneReplacement,
  };
}
