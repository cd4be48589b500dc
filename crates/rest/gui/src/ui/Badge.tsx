import type { ReactNode } from "react";

export type Tone = "neutral" | "ok" | "warn" | "bad" | "info";

interface Props {
  tone?: Tone;
  title?: string;
  children: ReactNode;
}

export function Badge({ tone = "neutral", title, children }: Props) {
  return (
    <span className={`badge tone-${tone}`} title={title}>
      {children}
    </span>
  );
}

/** A coloured dot with a word, such as "Online". */
export function Status({ tone, title, children }: Props & { tone: Tone }) {
  return (
    <span className={`status tone-${tone}`} title={title}>
      {children}
    </span>
  );
}

/** Labels or tags. Those after the first `max` are only counted. */
export function Labels({
  labels,
  max = Infinity,
}: {
  labels?: Record<string, string> | null;
  max?: number;
}) {
  const all = Object.entries(labels ?? {});
  const rest = all.slice(max);
  if (!all.length) return <span className="muted">–</span>;
  return (
    <span className="labels">
      {all.slice(0, max).map(([key, value]) => (
        <span className="label" key={key} title={`${key}: ${value}`}>
          <span className="muted">{key}:</span> {value}
        </span>
      ))}
      {rest.length > 0 && (
        <Badge title={rest.map(([key, value]) => `${key}: ${value}`).join("\n")}>
          +{rest.length}
        </Badge>
      )}
    </span>
  );
}
