// Where in a resource the cursor is. It reads the indentation, because a text that is being typed
// is rarely valid YAML.

import type { Path } from "./schema";

export interface Position {
  /** The mapping or list item that has the cursor. Every index is 0. */
  path: Path;
  /** The field whose value is being typed. It is undefined where a name or an item is expected. */
  field?: string;
  /** The fields that the mapping has on other lines. */
  siblings: string[];
  /** The column of the mapping's fields. It is undefined within braces or brackets. */
  column?: number;
}

const LINE = /^((?: |- )*)(?:"([^"]*)":|([^\s"#{[][^\s]*?):)?(?=\s|$|(?<!:))(.*)$/;

function split(line: string) {
  const [, prefix = "", quoted, plain, rest = ""] =
    LINE.exec(/^[ -]*-$/.test(line) ? `${line} ` : line) ?? [];
  const key = quoted ?? plain;
  const dashes = [...prefix.matchAll(/-/g)].map((dash) => dash.index).reverse();
  const isBare = /^\s*(#.*)?$/.test(rest);
  return {
    column: prefix.length,
    dashes,
    key,
    rest,
    opens: key !== undefined && isBare,
    isBlank: key === undefined && isBare && !dashes.length,
  };
}

/** Follows the braces and brackets that are open at the end of a line. */
function withinLine(key: string | undefined, rest: string) {
  const levels: Path[] = [];
  let field = key;
  for (const [token, name] of rest.matchAll(/([^\s,{}[\]"']+):\s|"[^"]*"|'[^']*'|[,{}[\]]/g)) {
    if (name !== undefined) field = name;
    else if (token === "{" || token === "[") {
      levels.push([...(field === undefined ? [] : [field]), ...(token === "[" ? [0] : [])]);
      field = undefined;
    } else if (",}]".includes(token)) {
      if (token !== ",") levels.pop();
      field = undefined;
    }
  }
  return { inner: levels.flat(), field, isFlow: levels.length > 0 };
}

export function positionAt(text: string, offset: number): Position {
  const above = text.slice(0, offset).split("\n");
  const current = split(above.pop() ?? "");
  const [path, siblings]: [(string | number)[], string[]] = [[], []];
  let [limit, isItem] = [current.column, false];
  const enterLists = (dashes: number[]) => {
    for (const dash of dashes) {
      path.unshift(0);
      [limit, isItem] = [dash, true];
    }
  };
  enterLists(current.dashes);
  for (const { column, dashes, key, opens, isBlank } of above.reverse().map(split)) {
    if (isBlank) continue;
    // The dashes of a list may be in the same column as its name.
    if (key !== undefined && opens && (column < limit || (isItem && column === limit))) {
      path.unshift(key);
      [limit, isItem] = [column, false];
      enterLists(dashes);
    } else if (!isItem && column === limit) {
      if (key !== undefined && !path.length) siblings.push(key);
      enterLists(dashes);
    }
  }
  for (const { column, dashes, key, isBlank } of text
    .slice(offset)
    .split("\n")
    .slice(1)
    .map(split)) {
    if (!isBlank && (dashes.at(-1) ?? column) < current.column) break;
    if (key !== undefined && column === current.column) siblings.push(key);
  }
  const { inner, field, isFlow } = withinLine(current.key, current.rest);
  return isFlow
    ? { path: [...path, ...inner], field, siblings: [] }
    : { path, field, siblings, column: current.column };
}
