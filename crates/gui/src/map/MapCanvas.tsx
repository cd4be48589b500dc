import { Ban, Split } from "lucide-react";
import { useMemo, useState } from "react";
import { Link } from "react-router";
import { plural } from "../format";
import type { Shape } from "./cells";
import { CARD, directPath, layOut } from "./layout";
import { amount, bytesOf, errorShare, type Index, isBusy, isProblem, millis, percent, rateOf } from "./model";
import { ServiceCard } from "./ServiceCard";
import type { Card, Line, Scene } from "./scene";
import { useSelectionLink } from "./selection";
import { Viewport } from "./Viewport";

const TONES = ["neutral", "ok", "warn", "bad", "info"];

interface Props {
  index: Index;
  scene: Scene;
  /** The figure on the lines: "rate", "errors" or "latency". */
  figure: string;
  /** The id of the selected card or line. */
  selected?: string;
  onCard(card: Card): void;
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
  return isBusy(traffic) ? Math.min(4, 1.4 + 0.6 * Math.log10(1 + Math.max(rateOf(traffic), traffic.http ? 0 : bytesOf(traffic) / 1e4))) : 1.2;
}

const classes = (all: Record<string, unknown>) =>
  Object.keys(all)
    .filter((name) => all[name])
    .join(" ");

export function MapCanvas({ index, scene, figure, selected, onCard, onLine, onBackground }: Props) {
  const { cards, lines } = scene;
  const shape = JSON.stringify({
    cards: cards.map(({ id, zone }) => ({ id, zone })),
    lines: lines.map(({ id, from, to, hasLabel }) => ({ id, from, to, hasLabel })),
  } satisfies Shape);
  const layout = useMemo(() => layOut(JSON.parse(shape)), [shape]);
  const [pointed, setPointed] = useState<string>();

  const titles = new Map(cards.map((card) => [card.id, card.title]));
  const current = [pointed, selected].find((id) => id && (titles.has(id) || lines.some((line) => line.id === id)));
  const touches = (line: Line, id?: string) => line.id === id || line.from === id || line.to === id;
  const related = new Set([current, ...lines.filter((line) => touches(line, current)).flatMap(({ from, to }) => [from, to])]);
  const drawn = lines.flatMap((line) => {
    const [from, to, route] = [layout.cards.get(line.from), layout.cards.get(line.to), layout.routes?.get(line.id)];
    const path = route?.path ?? (from && to && touches(line, current) && directPath(from, to));
    const state = classes({ [`tone-${line.health.tone}`]: true, faded: current && !touches(line, current), selected: line.id === selected });
    return path ? [{ line, state, path, label: line.hasLabel ? route?.label : undefined }] : [];
  });
  const pointer = (id: string) => {
    const [enter, leave] = [() => setPointed(id), () => setPointed(undefined)];
    return { onPointerEnter: enter, onPointerLeave: leave, onFocus: enter, onBlur: leave };
  };
  const cutOff = index.map.zones.filter((zone) => !zone.connected).map((zone) => zone.name);

  return (
    <>
      <Viewport width={layout.width} height={layout.height} selected={selected} onBackground={onBackground}>
        {[...layout.zones].map(([name, { x, y, width, height }]) => (
          <div key={name} className={classes({ "map-zone": true, offline: cutOff.includes(name) })} style={{ left: x, top: y, width, height }}>
            <span>
              {name}
              {cutOff.includes(name) && " · offline"}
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
          {drawn.map(({ line, state, path, label }) => (
            <g
              key={line.id}
              className={`map-line ${state} ${classes({ denied: line.isDenied, quiet: !isBusy(line.traffic), member: !line.calls.length })}`}
            >
              <path d={path} strokeWidth={layout.routes ? thickness(line) : 1.2} markerEnd={`url(#map-arrow-${line.health.tone})`} />
              {label && <path className="map-hit" d={path} onPointerUp={() => onLine(line)} />}
            </g>
          ))}
        </svg>
        {cards.map((card) => (
          <ServiceCard
            key={card.id}
            index={index}
            card={card}
            className={classes({ group: card.isGroup, context: card.isContext, faded: current && !related.has(card.id) })}
            style={{ left: layout.cards.get(card.id)?.x, top: layout.cards.get(card.id)?.y, ...CARD }}
            aria-pressed={card.isGroup ? undefined : card.id === selected}
            onClick={() => onCard(card)}
            {...pointer(card.id)}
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
        {(layout.routes || !lines.length) && <Legend />}
        <Omissions scene={scene} isTiled={!layout.routes} />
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
function Omissions({ scene: { cards, lines, hiddenCalls, problems }, isTiled }: { scene: Scene; isTiled: boolean }) {
  const link = useSelectionLink();
  const hasUndrawnLines = isTiled && lines.length > 0;
  if (!hasUndrawnLines && !hiddenCalls && !(problems && cards.some((card) => card.isGroup))) return null;
  return (
    <p>
      {hasUndrawnLines && "The calls between these cards are too many to draw. Point at a card to see its own. "}
      {hiddenCalls > 0 && `The map leaves out ${plural(hiddenCalls, "call")} to and from other services. Focus on a service to see all of its own. `}
      {problems > 0 && <Link to={link({ show: "problems", view: "calls" })}>List the {plural(problems, "call")} with problems</Link>}
    </p>
  );
}
