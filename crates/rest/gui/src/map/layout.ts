// Places the cards, zones, lines and labels. It reads only which ones exist, so new numbers never
// move anything.

import { bounds, type Cell, cellsOf, type Shape } from "./cells";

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

export interface Point {
  x: number;
  y: number;
}

export interface Box extends Point {
  width: number;
  height: number;
}

export interface Route {
  path: string;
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

/** A line that the layout has no route for. */
export const directPath = (from: Point, to: Point) => pathOf(curveOf(from, to, false));

/**
 * Each label takes the place on its line that covers least, as near to the middle as it can. Short
 * lines have less choice, and go first.
 */
function routesOf({ lines }: Shape, cards: ReadonlyMap<string, Point>): Map<string, Route> {
  const curves = lines.flatMap(({ id, from, to, hasLabel }) => {
    const [start, end] = [cards.get(from), cards.get(to)];
    const hasReverse = lines.some((line) => line.from === to && line.to === from);
    if (!start || !end) return [];
    const curve = curveOf(start, end, hasReverse);
    const samples = Array.from({ length: 25 }, (_, i) => pointOn(curve, i / 24));
    return [
      {
        id,
        curve,
        samples,
        length: hasLabel ? Math.hypot(end.x - start.x, end.y - start.y) : Number.MAX_VALUE,
      },
    ];
  });
  const overlap = (a: Point, b: Point, other: typeof CARD) =>
    Math.max(0, (LABEL.width + other.width) / 2 - Math.abs(a.x - b.x)) *
    Math.max(0, (LABEL.height + other.height) / 2 - Math.abs(a.y - b.y));
  const sum = (values: readonly number[]) => values.reduce((a, b) => a + b, 0);
  const routes = new Map<string, Route>();
  for (const { id, curve, samples } of curves.toSorted((a, b) => a.length - b.length)) {
    const otherLines = curves.flatMap((other) => (other.id === id ? [] : other.samples));
    const places = samples.map((label, i) => {
      const onCards = sum([...cards.values()].map((card) => overlap(label, centre(card), CARD)));
      const onLabels = sum([...routes.values()].map((route) => overlap(label, route.label, LABEL)));
      const onLines = sum(
        otherLines.map((point) => overlap(label, point, { width: 0, height: 0 })),
      );
      return { label, cost: onCards + 3 * onLabels + onLines / 3 + 8 * Math.abs(i - 12) };
    });
    routes.set(id, {
      path: pathOf(curve),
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

function placeCells(shape: Shape, cells: ReadonlyMap<string, Cell>, lines: Shape["lines"]): Layout {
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
  const cells = isSparse ? cellsOf(shape, mustDraw) : undefined;
  if (!cells) return placeCells(shape, tiles(shape), []);
  const layout = placeCells(shape, cells, shape.lines);
  return { ...layout, routes: routesOf(shape, layout.cards) };
}
