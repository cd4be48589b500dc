// Compares texts by lines.

import { diffArrays } from "diff";

const linesOf = (text: string) => (text === "" ? [] : text.replace(/\n$/, "").split("\n"));

/** The lines from `start` to before `end` of the old text are replaced by `lines`. */
interface Edit {
  start: number;
  end: number;
  lines: string[];
}

/**
 * Texts that differ in more lines than this count as entirely different, because the time of a diff
 * grows with the square.
 */
const MAX_DISTANCE = 2000;

function edits(before: string[], after: string[]): Edit[] {
  const parts = diffArrays(before, after, { maxEditLength: MAX_DISTANCE });
  if (!parts) return [{ start: 0, end: before.length, lines: after }];
  const all: Edit[] = [];
  let at = 0;
  for (const { added, removed, value } of parts) {
    const end = added ? at : at + value.length;
    if (added || removed) {
      const last = all.at(-1)?.end === at ? all.pop() : undefined;
      all.push({
        start: last?.start ?? at,
        end,
        lines: [...(last?.lines ?? []), ...(added ? value : [])],
      });
    }
    at = end;
  }
  return all;
}

export type Row = { sign: " " | "+" | "-"; text: string } | { sign: "gap"; count: number };

/**
 * A unified diff. Unchanged lines that are more than `context` lines from a change become a gap.
 */
export function diffRows(before: string, after: string, context: number): Row[] {
  const old = linesOf(before);
  const marked = (sign: " " | "+" | "-", lines: string[]): Row[] =>
    lines.map((text) => ({ sign, text }));
  const unchanged = (from: number, to: number, head: number, tail: number): Row[] => {
    const count = to - from - head - tail;
    if (count <= 2 || context === Infinity) return marked(" ", old.slice(from, to));
    return [
      ...marked(" ", old.slice(from, from + head)),
      { sign: "gap", count },
      ...marked(" ", old.slice(to - tail, to)),
    ];
  };
  const all = edits(old, linesOf(after));
  const changed = ({ start, end, lines }: Edit, index: number) => [
    ...unchanged(all[index - 1]?.end ?? 0, start, index ? context : 0, context),
    ...marked("-", old.slice(start, end)),
    ...marked("+", lines),
  ];
  return [
    ...all.flatMap(changed),
    ...unchanged(all.at(-1)?.end ?? 0, old.length, all.length ? context : 0, 0),
  ];
}
