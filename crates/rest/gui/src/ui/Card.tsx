import type { ReactNode } from "react";
import { Link } from "react-router";
import type { Tone } from "./Badge";

interface CardProps {
  title?: ReactNode;
  description?: ReactNode;
  actions?: ReactNode;
  /** The content reaches the edges, as a table should. */
  flush?: boolean;
  children: ReactNode;
}

export function Card({ title, description, actions, flush, children }: CardProps) {
  return (
    <section className="card">
      {(title || actions) && (
        <header>
          {title && (
            <div>
              <h2>{title}</h2>
              {description && <p className="muted">{description}</p>}
            </div>
          )}
          {actions && <div className={title ? "row" : "row grow"}>{actions}</div>}
        </header>
      )}
      <div className={flush ? "card-flush" : "card-body"}>{children}</div>
    </section>
  );
}

/** One figure. Put several into `<div className="stats">`. */
export function Stat({
  label,
  value,
  note,
  tone,
  to,
}: {
  label: string;
  value: ReactNode;
  note?: ReactNode;
  tone?: Tone;
  to?: string;
}) {
  const content = (
    <>
      <span className="stat-label">{label}</span>
      <span className="stat-value">{value}</span>
      {note && <span className={tone ? `status tone-${tone}` : "muted"}>{note}</span>}
    </>
  );
  return to ? (
    <Link className="card stat" to={to}>
      {content}
    </Link>
  ) : (
    <div className="card stat">{content}</div>
  );
}

/** Names and values. A pair whose value is undefined, null, false or empty is left out. */
export function Facts({ items }: { items: readonly (readonly [string, ReactNode])[] }) {
  return (
    <dl className="facts">
      {items
        .filter(([, value]) => value || value === 0)
        .map(([name, value]) => (
          <div key={name}>
            <dt>{name}</dt>
            <dd>{value}</dd>
          </div>
        ))}
    </dl>
  );
}
