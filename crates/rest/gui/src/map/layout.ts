// Places the cards, zones, lines and labels. It reads only which ones exist, so new numbers never
// move anything.

import { bounds, type CardGraph, type Cell, cellsOf, type Leg } from "./cells";

export const CARD = { width: 188, height: 54 };
/** The room that a label usually takes. */
const LABEL = { width: 84, height: 26 };
/**
 * The gaps between cards. Rows are further apart where a zone ends or a line joins them, and
 * columns where many lines need labels.
 */
const GAP = { column: 108, perLabel: 26, wideColumn: 230, row: 26, wideRow: 66, tile: 20 };
const MARGIN = 40;
const ZONE_PADDING = 18;
const ARROW = 8;
/** A graph with more lines is drawn as tiles. */
const MAX_LINES = 70;

/** The distance between lines that share a leg, and the most that all of them take. */
const LANES = { gap: 7, width: 18 };

export interface Shape {
  cards: CardGraph["cards"];
  /** A path is the ids of the cards that it joins. */
  lines: readonly { id: string; paths: readonly (readonly string[])[]; hasLabel: boolean }[];
}

export interface Point {
  x: number;
  y: number;
}

export interface Box extends Point {
  width: number;
  height: number;
}

export interface Route {
  /** The SVG data of each of the line's paths. */
  paths: string[];
  label: Point;
}

export interface Layout {
  width: number;
  height: number;
  /** The top left corner of each card. */
  cards: Map<string, Point>;
  zones: Map<string, Box>;
  /** Tiles have none: they are for graphs with too many lines to draw them all. */
  routes?: Map<string, Route>;
}

/** A cubic Bézier curve, and the tip of the arrow after it. */
type Curve = readonly [Point, Point, Point, Point, Point];

const centre = ({ x, y }: Point) => ({ x: x + CARD.width / 2, y: y + CARD.height / 2 });

/**
 * Lines to different rows meet a card at different heights, in their order. Lines in opposite
 * directions run beside each other.
 */
function curveOf(from: Point, to: Point, hasReverse: boolean): Curve {
  const [a, b] = [centre(from), centre(to)];
  const [dx, dy] = [b.x - a.x, b.y - a.y];
  if (!dx && !dy) {
    const at = (x: number, y: number) => ({ x: a.x + x, y: from.y + y });
    return [at(20, 0), at(20, -26), at(76, -26), at(76, -ARROW), at(76, 0)];
  }
  if (!dx) {
    const [x, side] = [a.x + (hasReverse ? 48 * Math.sign(dy) : 0), Math.sign(dy)];
    const [start, end] = [a.y + (side * CARD.height) / 2, b.y - (side * CARD.height) / 2];
    return [
      { x, y: start },
      { x, y: start },
      { x, y: end - side * ARROW },
      { x, y: end - side * ARROW },
      { x, y: end },
    ];
  }
  const side = Math.sign(dx);
  const [spread, apart] = [(20 * dy) / (Math.abs(dy) + 90), hasReverse ? -13 * side : 0];
  const start = { x: a.x + (side * CARD.width) / 2, y: a.y + (hasReverse ? apart : spread) };
  const tip = { x: b.x - (side * CARD.width) / 2, y: b.y + (hasReverse ? apart : -spread) };
  const middle = (start.x + tip.x - side * ARROW) / 2;
  return [
    start,
    { x: middle, y: start.y },
    { x: middle, y: tip.y },
    { x: tip.x - side * ARROW, y: tip.y },
    tip,
  ];
}

const pathOf = (curve: Curve) => curve.map(({ x, y }, i) => `${"MC  L"[i]}${x},${y}`).join("");

function pointOn([a, b, c, d]: Curve, t: number): Point {
  const along = (axis: "x" | "y") =>
    (1 - t) ** 3 * a[axis] +
    3 * (1 - t) ** 2 * t * b[axis] +
    3 * (1 - t) * t * t * c[axis] +
    t ** 3 * d[axis];
  return { x: along("x"), y: along("y") };
}

const legsOf = (path: readonly string[]): Leg[] =>
  path.slice(1).map((to, index) => ({ from: path[index] ?? to, to }));

const legId = ({ from, to }: Leg) => `${from}>${to}`;

/** A leg with the ids of the lines that take it. */
type SharedLeg = Leg & { lines: string[]; hasLabel: boolean };

function sharedLegs({ lines }: Shape): Map<string, SharedLeg> {
  const legs = new Map<string, SharedLeg>();
  for (const { id, paths, hasLabel } of lines) {
    for (const leg of paths.flatMap(legsOf)) {
      const shared = legs.get(legId(leg)) ?? { ...leg, lines: [], hasLabel };
      if (!shared.lines.includes(id)) shared.lines.push(id);
      shared.hasLabel ||= hasLabel;
      legs.set(legId(leg), shared);
    }
  }
  return legs;
}

/** A path that the layout has no route for. */
export function directPath(path: readonly string[], cards: Layout["cards"]): string {
  return legsOf(path)
    .map(({ from, to }) => {
      const [start, end] = [cards.get(from), cards.get(to)];
      return start && end ? pathOf(curveOf(start, end, false)) : "";
    })
    .join("");
}

/** Lines that share a leg run side by side, so that a healthy one never covers a failing one. */
function laneOf(
  line: string,
  leg: Leg,
  legs: ReadonlyMap<string, SharedLeg>,
  cards: Layout["cards"],
) {
  const [start, end] = [cards.get(leg.from), cards.get(leg.to)];
  if (!start || !end) return undefined;
  const lines = legs.get(legId(leg))?.lines ?? [line];
  const gap = Math.min(LANES.gap, LANES.width / lines.length);
  const offset = gap * (lines.indexOf(line) - (lines.length - 1) / 2);
  const shifted = ({ x, y }: Point) =>
    start.x === end.x ? { x: x + offset, y } : { x, y: y + offset };
  const hasReverse = legs.has(legId({ from: leg.to, to: leg.from }));
  return {
    curve: curveOf(shifted(start), shifted(end), hasReverse),
    length: Math.hypot(end.x - start.x, end.y - start.y),
  };
}

/** The points of each leg at which a label may be. */
const SAMPLES = 25;

/**
 * Each label takes the place on its line that covers least, as near to the middle of a leg as it
 * can. Short lines have less choice, and go first.
 */
function routesOf(
  { lines }: Shape,
  legs: ReadonlyMap<string, SharedLeg>,
  cards: Layout["cards"],
): Map<string, Route> {
  const sum = (values: readonly number[]) => values.reduce((a, b) => a + b, 0);
  const curves = lines.flatMap(({ id, paths, hasLabel }) => {
    const lanes = paths.map((path) =>
      legsOf(path).flatMap((leg) => laneOf(id, leg, legs, cards) ?? []),
    );
    const all = lanes.flat();
    if (!all.length) return [];
    return {
      id,
      hasLabel,
      paths: lanes.map((path) => path.map(({ curve }) => pathOf(curve)).join("")),
      samples: all.flatMap(({ curve }) =>
        Array.from({ length: SAMPLES }, (_, i) => pointOn(curve, i / (SAMPLES - 1))),
      ),
      length: hasLabel ? sum(all.map(({ length }) => length)) : Number.MAX_VALUE,
    };
  });

  const overlap = (a: Point, b: Point, other: typeof CARD) =>
    Math.max(0, (LABEL.width + other.width) / 2 - Math.abs(a.x - b.x)) *
    Math.max(0, (LABEL.height + other.height) / 2 - Math.abs(a.y - b.y));
  const routes = new Map<string, Route>();
  for (const { id, paths, samples } of curves.toSorted((a, b) => a.length - b.length)) {
    const otherLines = curves.flatMap((other) =>
      other.id === id || !other.hasLabel ? [] : other.samples,
    );
    const places = samples.map((label, i) => {
      const onCards = sum([...cards.values()].map((card) => overlap(label, centre(card), CARD)));
      const onLabels = sum([...routes.values()].map((route) => overlap(label, route.label, LABEL)));
      const onLines = sum(
        otherLines.map((point) => overlap(label, point, { width: 0, height: 0 })),
      );
      const offCentre = Math.abs((i % SAMPLES) - (SAMPLES - 1) / 2);
      return { label, cost: onCards + 3 * onLabels + onLines / 3 + 8 * offCentre };
    });
    routes.set(id, {
      paths,
      label: places.reduce((a, b) => (b.cost < a.cost ? b : a)).label,
    });
  }
  return routes;
}

/** Zones one below the other, each with its cards in rows. */
function tiles({ cards }: Shape): Map<string, Cell> {
  const columns = cards.length > 30 ? 6 : 5;
  const cells = new Map<string, Cell>();
  let top = 0;
  for (const zone of [...new Set(cards.map((card) => card.zone))].sort(
    (a, b) => Number(!a) - Number(!b),
  )) {
    const own = cards.filter((card) => card.zone === zone);
    for (const [i, { id }] of own.entries())
      cells.set(id, { column: i % columns, row: top + Math.floor(i / columns) });
    top += Math.ceil(own.length / columns);
  }
  return cells;
}

function placeCells(
  shape: Shape,
  cells: ReadonlyMap<string, Cell>,
  lines: readonly SharedLeg[],
): Layout {
  const cellsIn = (zone: string) =>
    shape.cards.flatMap((card) => (card.zone === zone && cells.get(card.id)) || []);
  const areas = [...new Set(shape.cards.map((card) => card.zone))]
    .filter(Boolean)
    .map((zone) => ({ zone, ...bounds(cellsIn(zone)) }));
  const wideAbove = new Set(areas.flatMap(({ top, bottom }) => [top, bottom + 1]));
  const labelsBefore: number[] = [];
  for (const line of lines) {
    const [from, to] = [cells.get(line.from), cells.get(line.to)];
    if (from && to && from.column === to.column && Math.abs(from.row - to.row) <= 1)
      wideAbove.add(Math.max(from.row, to.row));
    if (from && to && Math.abs(from.column - to.column) === 1 && line.hasLabel)
      labelsBefore.push(Math.max(from.column, to.column));
  }
  const gapBefore = (column: number) => {
    const crowding = Math.max(0, labelsBefore.filter((one) => one === column).length - 2);
    return lines.length ? Math.min(GAP.wideColumn, GAP.column + GAP.perLabel * crowding) : GAP.tile;
  };
  const x = (column: number): number =>
    column ? x(column - 1) + CARD.width + gapBefore(column) : MARGIN;
  const y = (row: number) =>
    MARGIN +
    row * (CARD.height + GAP.row) +
    [...wideAbove].filter((wide) => wide > 0 && wide <= row).length * (GAP.wideRow - GAP.row);
  const around = (
    { left, right, top, bottom }: ReturnType<typeof bounds>,
    padding: number,
  ): Box => ({
    x: x(left) - padding,
    y: y(top) - padding,
    width: x(right) - x(left) + CARD.width + 2 * padding,
    height: y(bottom) - y(top) + CARD.height + 2 * padding,
  });
  const { width, height } = around(bounds([...cells.values()]), MARGIN);
  return {
    width,
    height,
    cards: new Map([...cells].map(([id, { column, row }]) => [id, { x: x(column), y: y(row) }])),
    zones: new Map(areas.map((area) => [area.zone, around(area, ZONE_PADDING)])),
  };
}

/** Without `mustDraw`, a graph with too many lines gets tiles and no routes. */
export function layOut(shape: Shape, mustDraw = false): Layout {
  const isSparse =
    shape.lines.length > 0 &&
    shape.lines.length <= Math.min(MAX_LINES, 2 * shape.cards.length + 10);
  const legs = sharedLegs(shape);
  const lines = [...legs.values()];
  const cells = isSparse ? cellsOf({ cards: shape.cards, lines }, mustDraw) : undefined;
  if (!cells) return placeCells(shape, tiles(shape), []);
  const layout = placeCells(shape, cells, lines);
  return { ...layout, routes: routesOf(shape, legs, layout.cards) };
}
