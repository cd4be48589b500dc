import { Ban } from "lucide-react";
import { Link } from "react-router";
import { count } from "../format";
import { Badge } from "../ui";
import { amount, byEnd, type Call, callHealth, callId, type Index, millis, urgency } from "./model";
import { byText } from "./scene";
import "./map.css";

/** The state of a call in a word or two. */
export function CallState({ call }: { call: Call }) {
  const { tone, text } = callHealth(call);
  return (
    <Badge tone={tone}>
      {call.verdict === "denied" && <Ban />}
      {text}
    </Badge>
  );
}

interface Props {
  index: Index;
  calls: readonly Call[];
  /** Which end of each call the list names. */
  end: "from" | "to" | "both";
  link(call: Call): string;
  empty: string;
  max?: number;
}

/**
 * Calls with their state, the problems first. The rest is in the order of names, so that rows do
 * not jump.
 */
export function CallList({ index, calls, end, link, empty, max = 50 }: Props) {
  if (!calls.length) return <p className="muted">{empty}</p>;
  // A call that pauses must not move.
  const rank = (call: Call) => (urgency(call) === 1 ? 0 : urgency(call));
  const service = (id: string) => index.services.get(id);
  const name = (call: Call) =>
    end === "both"
      ? `${service(call.from)?.name} → ${service(call.to)?.name}`
      : (service(call[end])?.name ?? "");
  const sorted = byEnd(calls, end).sort(
    ({ call: a }, { call: b }) => rank(b) - rank(a) || byText(name(a), name(b)),
  );
  return (
    <ul className="map-calls">
      {sorted.slice(0, max).map(({ call, traffic }) => (
        <li key={callId(call)}>
          <Link to={link(call)}>
            <span className="grow">
              {name(call)}{" "}
              {end !== "both" && <span className="muted">{service(call[end])?.zone}</span>}
            </span>
            <span className="muted nowrap">
              {traffic && amount(traffic)}
              {traffic?.http?.latency && ` · ${millis(traffic.http.latency.p95)}`}
            </span>
            <CallState call={call} />
          </Link>
        </li>
      ))}
      {sorted.length > max && <li className="muted">and {count(sorted.length - max)} more</li>}
    </ul>
  );
}
