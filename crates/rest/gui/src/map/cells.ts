// Gives each card a cell of a grid, with calls running from left to right and each zone in a
// rectangle of its own.
//
// Dagre finds the layers and their order. Its own clusters leave wide gaps and long flat lines, so
// the zones begin as lanes across those layers. A local search then moves cards while that shortens
// and untangles the lines. It is seeded, so a graph always gets the same cells.

import { type EdgeLabel, Graph, type GraphLabel, layout, type NodeLabel } from "@dagrejs/dagre";

export interface Cell {
  column: number;
  row: number;
}

/** A part of a line, from one card to the next. */
export interface Leg {
  from: string;
  to: string;
}

export interface CardGraph {
  cards: readonly { id: string; zone: string }[];
  lines: readonly Leg[];
}

/** What a drawing's flaws cost, in units of a line that is one row longer. */
const COST = {
  column: 7,
  down: 5,
  up: 6,
  backward: 18,
  crossing: 10,
  behindCard: 30,
  zoneCell: 0.4,
  shrinking: 45,
};
/** At first, the search readily accepts a step that costs this much. */
const HEAT = 6;
/** The columns and rows that a usual window shows at full size. */
const WINDOW = { columns: 4.2, rows: 7 };
/** The search ends after about this many comparisons of lines and cards. */
const WORK = 8_000_000;

interface Slot extends Cell {
  zone: string;
}

type Link = readonly [Slot, Slot];

export const bounds = (cells: readonly Cell[]) => {
  const box = { left: Infinity, right: -Infinity, top: Infinity, bottom: -Infinity };
  for (const { column, row } of cells) {
    box.left = Math.min(box.left, column);
    box.right = Math.max(box.right, column);
    box.top = Math.min(box.top, row);
    box.bottom = Math.max(box.bottom, row);
  }
  return box;
};

function lanes({ cards, lines }: CardGraph): Map<string, Slot> {
  const graph = new Graph<GraphLabel, NodeLabel, EdgeLabel>().setGraph({ rankdir: "LR" });
  for (const { id } of cards) graph.setNode(id, { width: 1, height: 1 });
  for (const { from, to } of lines) if (from !== to) graph.setEdge(from, to, {});
  layout(graph);
  const placed = cards
    .map(({ id, zone }) => ({ id, zone, x: graph.node(id).x ?? 0, y: graph.node(id).y ?? 0 }))
    .sort((a, b) => a.x - b.x || a.y - b.y);
  const layers = [...new Set(placed.map(({ x }) => x))];
  const isConnected = (id: string) =>
    lines.some(({ from, to }) => from !== to && (from === id || to === id));
  const slots = new Map<string, Slot>();
  let top = 0;
  // Cards without a zone are often called from several zones, so their lane is the second.
  const zones = [...new Set(placed.map(({ zone }) => zone))].filter(Boolean);
  for (const lane of zones.toSpliced(1, 0, "")) {
    const heights: number[] = Array(Math.max(layers.length, Math.floor(WINDOW.columns))).fill(0);
    // A card without lines goes where its lane has room.
    for (const { id, zone, x } of placed
      .filter(({ zone }) => zone === lane)
      .sort((a, b) => Number(isConnected(b.id)) - Number(isConnected(a.id)))) {
      const column = isConnected(id) ? layers.indexOf(x) : heights.indexOf(Math.min(...heights));
      const height = heights[column] ?? 0;
      slots.set(id, { zone, column, row: top + height });
      heights[column] = height + 1;
    }
    top += Math.max(...heights);
  }
  return slots;
}

/** Whether a line passes behind a card. It changes its row gradually, as the drawn curve does. */
function isBehind([from, to]: Link, card: Cell): boolean {
  const [columns, along] = [to.column - from.column, card.column - from.column];
  if (columns === 0) return along === 0 && (card.row - from.row) * (card.row - to.row) < 0;
  if (along * (card.column - to.column) >= 0) return false;
  const rowAt = (offset: number) => {
    const t = (Math.abs(along) + offset - 0.33) / (Math.abs(columns) - 0.66);
    return from.row + (to.row - from.row) * t * t * (3 - 2 * t);
  };
  const [first, last] = [rowAt(-0.36), rowAt(0.36)];
  return card.row > Math.min(first, last) - 0.45 && card.row < Math.max(first, last) + 0.45;
}

function cross([a, b]: Link, [c, d]: Link): boolean {
  const side = (p: Cell, q: Cell, r: Cell) =>
    (q.column - p.column) * (r.row - p.row) - (q.row - p.row) * (r.column - p.column);
  return side(a, b, c) * side(a, b, d) < 0 && side(c, d, a) * side(c, d, b) < 0;
}

function costOfLines(links: readonly Link[], slots: readonly Slot[]): number {
  let cost = 0;
  links.forEach((link, i) => {
    const [columns, rows] = [link[1].column - link[0].column, Math.abs(link[1].row - link[0].row)];
    cost += rows + 0.2 * rows * rows + COST.column * Math.max(0, Math.abs(columns) - 1);
    if (columns <= 0)
      cost += columns ? COST.backward : link[1].row > link[0].row ? COST.down : COST.up;
    if (Math.abs(columns) !== 1)
      for (const slot of slots) if (isBehind(link, slot)) cost += COST.behindCard;
    for (let j = 0; j < i; j++) if (cross(link, links[j] ?? link)) cost += COST.crossing;
  });
  return cost;
}

/** It is infinite if a zone overlaps another, or holds a card that is not its own. */
function costOfAreas(zones: readonly (readonly Slot[])[], slots: readonly Slot[]): number {
  const all = bounds(slots);
  const [columns, rows] = [all.right - all.left + 1, all.bottom - all.top + 1];
  let cost =
    columns + rows + COST.shrinking * Math.max(1, columns / WINDOW.columns, rows / WINDOW.rows);
  const boxes = zones.map(bounds);
  for (const [i, { left, right, top, bottom }] of boxes.entries()) {
    if (
      slots.some(
        ({ zone, column, row }) =>
          !zone && column >= left && column <= right && row >= top && row <= bottom,
      )
    )
      return Infinity;
    if (
      boxes.some(
        (other, j) =>
          j < i &&
          other.left <= right &&
          other.right >= left &&
          other.top <= bottom &&
          other.bottom >= top,
      )
    )
      return Infinity;
    cost += COST.zoneCell * (right - left + 1) * (bottom - top + 1);
  }
  return cost;
}

function shift(cell: Cell, columns: number, rows: number) {
  cell.column += columns;
  cell.row += rows;
}

/** Simulated annealing. It leaves the slots in the best arrangement that it has seen. */
function improve(slots: readonly Slot[], links: readonly Link[]) {
  const zones = [...new Set(slots.map(({ zone }) => zone))]
    .filter(Boolean)
    .map((name) => slots.filter(({ zone }) => zone === name));
  let seed = 1;
  const random = () => {
    seed = (seed * 48_271) % 2_147_483_647;
    return seed / 2_147_483_647;
  };
  const pick = <T>(all: readonly T[]) => all[Math.floor(random() * all.length)];
  const step = (reach: number) => Math.floor(random() * (2 * reach + 1)) - reach;
  const save = () => slots.map(({ column, row }) => ({ column, row }));
  const restore = (cells: readonly Cell[]) => {
    slots.forEach((slot, i) => {
      slot.column = cells[i]?.column ?? 0;
      slot.row = cells[i]?.row ?? 0;
    });
  };
  const measure = () => {
    const cost = costOfAreas(zones, slots);
    return cost < Infinity ? cost + costOfLines(links, slots) : cost;
  };
  /**
   * Shifts one card, the ends of a line, a zone, or all beyond a card. A card that is in the way
   * takes a cell that became free.
   */
  const move = (chosen: Slot) => {
    const isBeyond =
      random() < 0.5
        ? (slot: Slot) => slot.column >= chosen.column
        : (slot: Slot) => slot.row >= chosen.row;
    const moved =
      random() < 0.6
        ? [chosen]
        : (pick([pick(links), pick(zones), slots.filter(isBeyond)]) ?? [chosen]);
    const [columns, rows] = moved.length > 2 ? [step(1), step(1)] : [step(2), step(3)];
    const isTaken = (cell: Cell) =>
      moved.some(({ column, row }) => column === cell.column && row === cell.row);
    for (const slot of moved) shift(slot, columns, rows);
    for (const slot of slots)
      while (isTaken(slot) && !moved.includes(slot)) shift(slot, -columns, -rows);
  };

  const steps = Math.min(
    3000 * slots.length,
    Math.floor(WORK / (links.length ** 2 / 2 + 12 * slots.length)),
  );
  const round = Math.min(steps, 600 * slots.length);
  let current = { cells: save(), cost: measure() };
  let best = current;
  for (let left = steps; left > 0; left--) {
    // A small graph has time to cool down several times.
    const heat = (HEAT * (left % round)) / round;
    const chosen = pick(slots);
    if (chosen) move(chosen);
    const cost = measure();
    if (cost < current.cost - heat * Math.log(random())) current = { cells: save(), cost };
    else restore(current.cells);
    if (current.cost < best.cost) best = current;
  }
  restore(best.cells);
}

/**
 * The cells begin at column and row 0. The result is undefined if too many lines would pass behind
 * cards, unless it `mustDraw`.
 */
export function cellsOf(shape: CardGraph, mustDraw = false): Map<string, Cell> | undefined {
  const byId = lanes(shape);
  const slots = [...byId.values()];
  const links = shape.lines.flatMap(({ from, to }): Link[] => {
    const [start, end] = [byId.get(from), byId.get(to)];
    return start && end && start !== end ? [[start, end]] : [];
  });
  improve(slots, links);
  if (
    !mustDraw &&
    links.filter((link) => slots.some((slot) => isBehind(link, slot))).length >
      Math.max(3, links.length / 3)
  )
    return undefined;
  const usedRows = [...new Set(slots.map(({ row }) => row))];
  const { left } = bounds(slots);
  return new Map(
    [...byId].map(([id, { column, row }]) => [
      id,
      { column: column - left, row: usedRows.filter((used) => used < row).length },
    ]),
  );
}
