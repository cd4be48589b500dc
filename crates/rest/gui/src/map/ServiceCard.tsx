import { Box, Boxes, DoorOpen, Globe, type LucideIcon, Network, Unplug } from "lucide-react";
import type { ComponentProps } from "react";
import { count, plural } from "../format";
import { amount, type Index, isBusy, isProblem, millis, type Service } from "./model";
import type { Card } from "./scene";

export const KINDS: Record<Service["kind"], { name: string; Icon: LucideIcon }> = {
  service: { name: "Service", Icon: Box },
  gateway: { name: "Gateway", Icon: DoorOpen },
  multiZone: { name: "Multi-zone service", Icon: Network },
  external: { name: "External service", Icon: Globe },
  passthrough: { name: "Passthrough", Icon: Unplug },
};

const TAGS: Partial<Record<Service["kind"], string>> = {
  gateway: "gateway",
  multiZone: "multi-zone",
  external: "external",
};

/**
 * The characters that fit below a card's name. Beyond them, what is wrong matters more than the
 * rate.
 */
const MAX_FIGURES = 19;

function ofService(index: Index, service: Service) {
  const [health, { traffic }] = [index.health(service), service];
  const p95 = traffic?.http?.latency?.p95;
  const detail =
    isProblem(health) || !isBusy(traffic) ? health.text : p95 === undefined ? "" : millis(p95);
  return {
    ...KINDS[service.kind],
    tone: health.tone,
    figure: isBusy(traffic) ? amount(traffic) : "",
    detail,
  };
}

function ofGroup(index: Index, services: readonly Service[]) {
  const all = services.map(index.health);
  const tone =
    (["bad", "warn", "ok"] as const).find((tone) => all.some((health) => health.tone === tone)) ??
    "neutral";
  const unhealthy = all.filter(isProblem).length;
  const [figure, detail] = unhealthy
    ? ["", `${count(unhealthy)} of ${count(services.length)} unhealthy`]
    : [plural(services.length, "service"), ""];
  return { name: "Group", Icon: Boxes, tone, figure, detail };
}

/** A service or a group on the map. Its state is always in words as well as in colour. */
export function ServiceCard({
  index,
  card,
  className,
  ...button
}: { index: Index; card: Card } & ComponentProps<"button">) {
  const only = card.isGroup ? undefined : card.services[0];
  const { name, Icon, tone, figure, detail } = only
    ? ofService(index, only)
    : ofGroup(index, card.services);
  const tag = only && TAGS[only.kind];
  const mark = card.services.some(({ plainText }) => plainText?.length) && "plain text";
  const showsFigure = (figure + detail).length <= MAX_FIGURES;
  // Voice control finds a button by its visible words, so the label has them in one piece.
  const figures = showsFigure ? [figure, detail, mark] : [detail, mark, figure];
  const label = [`${tag ?? name} ${card.title}`, ...figures, card.zone && `in ${card.zone}`]
    .filter(Boolean)
    .join(", ");
  return (
    <button
      type="button"
      className={`map-card tone-${tone} ${className}`}
      aria-label={label}
      title={label}
      {...button}
    >
      {tag && <span className="map-kind">{tag}</span>}
      <span className="map-icon">
        <Icon />
      </span>
      <span className="map-card-text">
        <strong>{card.title}</strong>
        <span className="map-card-figures">
          {showsFigure && [figure, figure && detail && " · "]}
          <span className="map-toned">{detail}</span>
        </span>
      </span>
      {mark && <span className="map-kind map-plain-text">{mark}</span>}
    </button>
  );
}
