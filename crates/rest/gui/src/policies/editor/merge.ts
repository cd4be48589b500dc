// Merges what somebody else has saved into the user's text, by the structure of the resource.
//
// Mappings are merged field by field. An item of a list gets the changes of both sides only if both
// have left its identity as it was, and a policy only if they agree on what it selects. Everything
// else that both have touched is a conflict, for which the text gets both versions between markers.
// The merge edits the syntax tree of the user's text, so comments, quotes and the order of fields
// stay.

import {
  type Document,
  isCollection,
  isMap,
  isNode,
  isScalar,
  isSeq,
  type Node,
  Pair,
  Scalar,
  visit,
  type YAMLMap,
  type YAMLSeq,
} from "yaml";
import { YAML_OPTIONS } from "../../ui/YamlView";
import { align, identityOf } from "./alignment";
import { canonical, type Fields, isFields, parse } from "./document";

const MARKERS = ["<<<<<<< your text", "=======", ">>>>>>> saved meanwhile"];
export const CONFLICT = new RegExp(`^(${MARKERS.join("|")})$`, "m");

/** In the syntax tree, a field or an item with this name stands for a marker. */
const placeholder = (marker: number) => new Scalar(`\0marker ${marker}`);
/** The line of a placeholder. A field may follow the dash of the item that it begins. */
const PLACEHOLDER = /^( *(?:- +)*)"\\0marker (\d)"(:.*)?$/gm;

function withMarkers<T>(mine: T[], theirs: T[], wrap: (placeholder: Scalar) => T): T[] {
  const marker = (index: number) => wrap(placeholder(index));
  return [marker(0), ...mine, marker(1), ...theirs, marker(2)];
}

/** One part of the resource in its three versions. It is undefined where it does not exist. */
interface Versions<T = unknown> {
  base: T;
  mine: T;
  theirs: T;
}

const isSame = (a: unknown, b: unknown) => canonical(a) === canonical(b);
const keepsMine = ({ base, mine, theirs }: Versions) =>
  isSame(theirs, base) || isSame(theirs, mine);
const takesTheirs = ({ base, mine }: Versions) => isSame(mine, base);
const fieldOf = (fields: Fields, key: string) =>
  Object.hasOwn(fields, key) ? fields[key] : undefined;

/** Whether both sides have added an item for the same thing, of which one would hide the other. */
function addsSameIdentity({ base, mine, theirs }: Versions<unknown[]>): boolean {
  const countsOf = (items: unknown[]) => {
    const counts = new Map<string, number>();
    for (const key of items.map(identityOf)) counts.set(key, (counts.get(key) ?? 0) + 1);
    return (key: string) => counts.get(key) ?? 0;
  };
  const inBase = countsOf(base);
  const inMine = countsOf(mine);
  const inTheirs = countsOf(theirs);
  return theirs.map(identityOf).some((key) => Math.min(inMine(key), inTheirs(key)) > inBase(key));
}

/** The fields that say what a policy applies to. All but the first are those of legacy policies. */
const SELECTORS = ["targetRef", "sources", "destinations", "selectors"];

/** Whether both sides have edited a policy, each for other proxies or calls than the other. */
function selectsDifferently({ base, mine, theirs }: Versions<Fields>): boolean {
  const isEdited = (side: Fields) => !isSame({ ...side, labels: 0 }, { ...base, labels: 0 });
  const differs = (key: string) => !isSame(fieldOf(mine, key), fieldOf(theirs, key));
  return SELECTORS.some(differs) && isEdited(mine) && isEdited(theirs);
}

class Merger {
  private readonly document: Document;
  private conflicts = 0;

  constructor(document: Document) {
    this.document = document;
  }

  private create(value: unknown): Node {
    return this.document.createNode(value, YAML_OPTIONS);
  }

  /** Their value, with the comments of the node that it replaces. */
  private replace(node: unknown, value: unknown): Node {
    const { comment, commentBefore, spaceBefore } = isNode(node) ? node : new Scalar(null);
    return Object.assign(this.create(value), { comment, commentBefore, spaceBefore });
  }

  /** The merged node, or undefined if the whole of it is a conflict. `node` is that of `mine`. */
  value(versions: Versions, node: unknown): Node | undefined {
    const { base, mine, theirs } = versions;
    if (keepsMine(versions)) return isNode(node) ? node : this.create(mine);

    const earlierConflicts = this.conflicts;
    let merged: Node | undefined;
    if (isMap(node) && isFields(mine) && isFields(theirs))
      merged = this.mapping({ base: isFields(base) ? base : {}, mine, theirs }, node);
    if (isSeq(node) && Array.isArray(mine) && Array.isArray(theirs))
      merged = this.list({ base: Array.isArray(base) ? base : [], mine, theirs }, node);

    // A marker needs a line of its own.
    if (isCollection(merged) && this.conflicts > earlierConflicts) merged.flow = false;
    return merged ?? (takesTheirs(versions) ? this.replace(node, theirs) : undefined);
  }

  private mapping({ base, mine, theirs }: Versions<Fields>, node: YAMLMap): YAMLMap {
    const pairs = new Map(
      node.items.map((pair) => [String(isScalar(pair.key) ? pair.key.value : pair.key), pair]),
    );
    const keys = new Set([...pairs.keys(), ...Object.keys(mine), ...Object.keys(theirs)]);
    const isAmbiguous = selectsDifferently({ base, mine, theirs });
    node.items = [...keys].flatMap((key) => {
      const versions = {
        base: fieldOf(base, key),
        mine: fieldOf(mine, key),
        theirs: fieldOf(theirs, key),
      };
      return this.field(key, versions, pairs.get(key), isAmbiguous && key !== "labels");
    });
    return node;
  }

  /** With `isAmbiguous`, any difference between the sides is a conflict. */
  private field(
    key: string,
    versions: Versions,
    written: Pair | undefined,
    isAmbiguous: boolean,
  ): Pair[] {
    const pairOf = (value: unknown) =>
      value === undefined ? [] : [new Pair(this.create(key), this.create(value))];
    const own = written && versions.mine !== undefined ? [written] : pairOf(versions.mine);
    if (isAmbiguous ? isSame(versions.mine, versions.theirs) : keepsMine(versions)) return own;

    const [pair] = own;
    if (!isAmbiguous && pair && versions.theirs !== undefined) {
      const merged = this.value(versions, pair.value);
      if (merged) return [new Pair(pair.key, merged)];
    }
    if (!isAmbiguous && takesTheirs(versions)) return pairOf(versions.theirs);

    this.conflicts++;
    return withMarkers<Pair>(own, pairOf(versions.theirs), (key) => new Pair(key, new Scalar(0)));
  }

  /** Items that both sides still have divide the list. Those between them are merged as one. */
  private list(versions: Versions<unknown[]>, node: YAMLSeq): YAMLSeq | undefined {
    const { base, mine, theirs } = versions;
    const inMine = align(base, mine);
    const inTheirs = align(base, theirs);
    if (!inMine || !inTheirs || addsSameIdentity(versions)) return undefined;
    if (inMine.mayHideMove && !inTheirs.hasSameItems) return undefined;
    if (inTheirs.mayHideMove && !inMine.hasSameItems) return undefined;

    const items: unknown[][] = [];
    let start = { base: 0, mine: 0, theirs: 0 };
    const mergeUpTo = (end: Versions<number>, isOneItem = false) => {
      const part = {
        base: base.slice(start.base, end.base),
        mine: mine.slice(start.mine, end.mine),
        theirs: theirs.slice(start.theirs, end.theirs),
      };
      const nodes = node.items.slice(start.mine, end.mine);
      items.push(isOneItem ? this.item(part, nodes) : this.run(part, nodes));
      start = end;
    };
    for (const [index, own] of inMine.successors.entries()) {
      const other = inTheirs.successors[index];
      if (!own || !other) continue;
      mergeUpTo({ base: index, mine: own.index, theirs: other.index });
      const isOneItem =
        !(own.isReplacement || other.isReplacement) || isSame(base[index], mine[own.index]);
      mergeUpTo({ base: index + 1, mine: own.index + 1, theirs: other.index + 1 }, isOneItem);
    }
    mergeUpTo({ base: base.length, mine: mine.length, theirs: theirs.length });

    node.items = items.flat();
    return node;
  }

  /** Each version is a list of one item, which is the same item in all three. */
  private item(part: Versions<unknown[]>, nodes: unknown[]): unknown[] {
    const versions = { base: part.base[0], mine: part.mine[0], theirs: part.theirs[0] };
    const merged = this.value(versions, nodes[0]);
    return merged ? [merged] : this.run(part, nodes);
  }

  /** Neighbouring items, which only one side may have changed. */
  private run(part: Versions<unknown[]>, nodes: unknown[]): unknown[] {
    if (keepsMine(part)) return nodes;
    const theirs = part.theirs.map((item) => this.create(item));
    if (takesTheirs(part)) return theirs;

    this.conflicts++;
    return withMarkers(nodes, theirs, (marker) => marker);
  }
}

/** A change of an anchored value would otherwise also appear at its aliases. */
function expandAliases(document: Document) {
  visit(document, {
    Alias: (_, alias) => document.createNode(alias.toJS(document), YAML_OPTIONS),
  });
}

/** Whether the text has a structure into which a change can be merged. */
export const isMergeable = (text: string) => !CONFLICT.test(text) && !!parse(text).resource;

/** Combines two changes of `base`. It is undefined unless `mine` is mergeable. */
export function merge(base: string, mine: string, theirs: string): string | undefined {
  if (!isMergeable(mine)) return undefined;
  const { document, resource } = parse(mine);
  const versions = { base: parse(base).resource, mine: resource, theirs: parse(theirs).resource };
  if (keepsMine(versions)) return mine;

  expandAliases(document);
  document.setSchema(document.directives?.yaml.version ?? "1.2", YAML_OPTIONS);
  document.contents = new Merger(document).value(versions, document.contents) ?? null;

  return document
    .toString({ ...YAML_OPTIONS, flowCollectionPadding: false })
    .replace(PLACEHOLDER, (_, indent: string, marker: string, colon?: string) => {
      const dash = colon && indent.includes("-") ? `${indent.trimEnd()}\n` : "";
      return dash + MARKERS[Number(marker)];
    });
}
