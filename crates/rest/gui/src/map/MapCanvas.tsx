import { Ban, Split } from "lucide-react";
import { useCallback, useMemo, useState } from "react";
import { Link } from "react-router";
import { plural } from "../format";
import { CARD, directPath, layOut, type Shape } from "./layout";
import { amount, errorShare, type Index, isBusy, isProblem, millis, percent } from "./model";
import { load, ranked, useChoice } from "./ranking";
import { ServiceCard } from "./ServiceCard";
import type { Card, Line, Scene } from "./scene";
import { useSelectionLink } from "./selection";
import { Viewport } from "./Viewport";
import { ZoneProxyCard } from "./ZoneProxyViews";

const TONES = ["neutral", "ok", "warn", "bad"];

interface Props {
  index: Index;
  scene: Scene;
  /** The figure on the lines: "rate", "errors" or "latency". */
  figure: string;
  /** The id of the selected card or line. */
  selected?: string;
  /** A panel takes some of the room. */
  onCard(card: Card): void;
  onZoneProxies(id: string): void;
  onLine(line: Line): void;
  onBackground(): void;
}

function labelOf({ traffic, health, isDenied }: Line, figure: string): string {
  if (isDenied || !isBusy(traffic)) return health.text;
  const p95 = traffic.http?.latency?.p95;
  if (figure === "latency") return p95 === undefined ? (traffic.http ? "–" : "TCP") : millis(p95);
  if (isProblem(health)) return health.text;
  return figure === "errors" ? `${percent(errorShare(traffic))} errors` : amount(traffic);
}

/** The width grows with the logarithm of the rate. */
function thickness({ traffic }: Line): number {
  return isBusy(traffic) ? Math.min(4, 1.4 + 0.6 * Math.log10(1 + load(traffic))) : 1.2;
}

const isQuiet = ({ traffic, health }: Line) => !isBusy(traffic) && !isProblem(health);

const classes = (all: Record<string, unknown>) =>
  Object.keys(all)
    .filter((name) => all[name])
    .join(" ");

const shapeOf = (cards: Shape["cards"], lines: readonly Line[]) =>
  JSON.stringify({
    cards: cards.map(({ id, zone }) => ({ id, zone })),
    lines: lines.map(({ id, paths, hasLabel }) => ({ id, paths, hasLabel })),
  } satisfies Shape);

/** The lines that are drawn of a graph that has too many. */
const TOP_LINES = 16;

function useLayout({ lines, ...scene }: Scene) {
  const cards = [...scene.cards, ...scene.zoneProxies.drawn];
  const whole = shapeOf(cards, lines);
  const first = useMemo(() => layOut(JSON.parse(whole)), [whole]);
  const isDense = !first.routes && lines.length > 0;
  const choose = useCallback(
    (drawn: ReadonlySet<string>) => {
      const top = isDense
        ? ranked(lines, drawn).slice(0, Math.min(TOP_LINES, cards.length + 2))
        : lines;
      return { value: lines.filter((line) => top.includes(line)), ids: top.map(({ id }) => id) };
    },
    [cards.length, lines, isDense],
  );
  const routed = useChoice(choose);
  const thinned = isDense ? shapeOf(cards, routed) : undefined;
  return {
    layout: useMemo(() => (thinned ? layOut(JSON.parse(thinned), true) : first), [thinned, first]),
    routed,
  };
}

export function MapCanvas({
  index,
  scene,
  figure,
  selected,
  onCard,
  onZoneProxies,
  onLine,
  onBackground,
}: Props) {
  const { cards, lines } = scene;
  const zoneProxies = scene.zoneProxies.drawn;
  const { layout, routed } = useLayout(scene);
  const [pointed, setPointed] = useState<string>();

  const titles = new Map(cards.map((card) => [card.id, card.title]));
  const current = [pointed, selected].find(
    (id) => id && (layout.cards.has(id) || lines.some((line) => line.id === id)),
  );
  const placesOf = (line: Line) => [
    ...line.paths.flat(),
    ...line.calls.flatMap(({ via }) => via ?? []),
  ];
  const touches = (line: Line, id?: string) =>
    !!id && (line.id === id || placesOf(line).includes(id));
  // The calls of a line to a multi-zone service continue to its members.
  const destination = lines.find(({ id }) => id === current)?.to;
  const isLit = (line: Line) =>
    touches(line, current) || (!line.calls.length && line.from === destination);
  const related = new Set([current, ...lines.filter(isLit).flatMap(placesOf)]);
  const drawn = lines.flatMap((line) => {
    const route = layout.routes?.get(line.id);
    if (!route && !isLit(line)) return [];
    const paths = route?.paths ?? line.paths.map((path) => directPath(path, layout.cards));
    const state = classes({
      [`tone-${line.health.tone}`]: true,
      faded: current && !isLit(line),
      selected: line.id === selected,
    });
    return [{ line, state, paths, label: line.hasLabel ? route?.label : undefined }];
  });
  const pointer = (id: string) => {
    const [enter, leave] = [() => setPointed(id), () => setPointed(undefined)];
    return { onPointerEnter: enter, onPointerLeave: leave, onFocus: enter, onBlur: leave };
  };

  return (
    <>
      <Viewport
        width={layout.width}
        height={layout.height}
        selected={selected}
        onBackground={onBackground}
      >
        {[...layout.zones].map(([name, { x, y, width, height }]) => (
          <div
            key={name}
            className={classes({ "map-zone": true, offline: index.isCutOff(name) })}
            style={{ left: x, top: y, width, height }}
          >
            <span>
              {name}
              {index.isCutOff(name) && " · offline"}
            </span>
          </div>
        ))}
        <svg className="map-lines" width={layout.width} height={layout.height} aria-hidden="true">
          <defs>
            {TONES.map((tone) => (
              <marker
                key={tone}
                id={`map-arrow-${tone}`}
                markerUnits="userSpaceOnUse"
                markerWidth="9"
                markerHeight="10"
                refX="8"
                refY="5"
                orient="auto"
              >
                <path className={`map-arrow tone-${tone}`} d="M0,0.5L9,5L0,9.5Z" />
              </marker>
            ))}
          </defs>
          {drawn.map(({ line, state, paths, label }) => (
            <g
              key={line.id}
              className={`map-line ${state} ${classes({ denied: line.isDenied, quiet: isQuiet(line), member: !line.calls.length })}`}
            >
              {paths.map((path) => (
                <path
                  key={path}
                  d={path}
                  strokeWidth={thickness(line)}
                  markerEnd={`url(#map-arrow-${line.health.tone})`}
                />
              ))}
              {label && (
                <path className="map-hit" d={paths.join("")} onPointerUp={() => onLine(line)} />
              )}
            </g>
          ))}
        </svg>
        {cards.map((card) => (
          <ServiceCard
            key={card.id}
            index={index}
            card={card}
            className={classes({
              group: card.isGroup,
              context: card.isContext,
              faded: current && !related.has(card.id),
            })}
            style={{
              left: layout.cards.get(card.id)?.x,
              top: layout.cards.get(card.id)?.y,
              ...CARD,
            }}
            aria-pressed={card.isGroup ? undefined : card.id === selected}
            onClick={() => onCard(card)}
            {...pointer(card.id)}
          />
        ))}
        {zoneProxies.map((group) => (
          <ZoneProxyCard
            key={group.id}
            index={index}
            group={group}
            className={classes({ faded: current && !related.has(group.id) })}
            style={{
              left: layout.cards.get(group.id)?.x,
              top: layout.cards.get(group.id)?.y,
              ...CARD,
            }}
            aria-pressed={group.id === selected}
            onClick={() => onZoneProxies(group.id)}
            {...pointer(group.id)}
          />
        ))}
        {drawn.map(
          ({ line, state, label }) =>
            label && (
              <button
                key={line.id}
                type="button"
                className={`map-label ${state}`}
                style={{ left: label.x, top: label.y }}
                aria-label={`${titles.get(line.from)} to ${titles.get(line.to)}, ${labelOf(line, figure)}`}
                aria-pressed={line.id === selected}
                onClick={() => onLine(line)}
                {...pointer(line.id)}
              >
                {line.isDenied && <Ban />}
                {line.calls.length === 1 && line.calls[0]?.verdict === "depends" && <Split />}
                {labelOf(line, figure)}
              </button>
            ),
        )}
      </Viewport>
      <div className="map-legend">
        <Legend />
        <Omissions scene={scene} drawn={routed} />
        {scene.zoneProxies.hidden > 0 && (
          <p>
            It leaves out {plural(scene.zoneProxies.hidden, "card")} of ingresses and egresses. A
            line's panel names those that its calls pass.
          </p>
        )}
      </div>
    </>
  );
}

const LEGEND = [
  ["tone-ok", "Healthy"],
  ["tone-warn", "1% or more fail"],
  ["tone-bad", "10% or more fail"],
  ["tone-bad denied", "Denied"],
  ["tone-neutral quiet", "No traffic"],
  ["tone-neutral member", "Member"],
];

function Legend() {
  return LEGEND.map(([state, text]) => (
    <span key={text}>
      <svg width="22" height="8" className={`map-line ${state}`} aria-hidden="true">
        <path d="M0,4H22" strokeWidth="2" />
      </svg>
      {text}
    </span>
  ));
}

/** Says which calls are not drawn, and how to see them. */
function Omissions({
  scene: { cards, lines, hiddenCalls, groupedCalls, hiddenServices, problems },
  drawn,
}: {
  scene: Scene;
  drawn: readonly Line[];
}) {
  const link = useSelectionLink();
  const undrawn = lines
    .filter((line) => !drawn.includes(line))
    .reduce((sum, { calls }) => sum + calls.length, 0);
  const calls = undrawn + hiddenCalls + groupedCalls;
  if (!calls && !hiddenServices && !(problems && cards.some((card) => card.isGroup))) return null;
  const hidden = [plural(calls, "call"), hiddenServices > 0 && plural(hiddenServices, "service")]
    .filter(Boolean)
    .join(" and ");
  return (
    <p>
      {(undrawn > 0 || hiddenServices > 0) &&
        "The map draws the failing calls first, and then the heaviest. "}
      {calls + hiddenServices > 0 && `It hides ${hidden}. `}
      {undrawn > 0
        ? "Point at a card to see all its lines. "
        : hiddenCalls > 0 && "Focus on a service to see all its calls. "}
      {groupedCalls > 0 && "Open a group to see the calls within it. "}
      {problems > 0 && (
        <Link to={link({ show: "problems", view: "calls" })}>
          List the {plural(problems, "call")} with problems
        </Link>
      )}
    </p>
  );
}
