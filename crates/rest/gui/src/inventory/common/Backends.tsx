import { describeBackends } from "./describe";

/** Where a rule of a route sends its traffic. */
export function Backends({ references }: { references: unknown[] }) {
  return describeBackends(references).map(({ kind, text, share }, index) => (
    <div key={index}>
      {references.length > 1 && <span className="inv-share">{Math.round(share * 1000) / 10}%</span>}
      {text} <span className="muted">{kind}</span>
    </div>
  ));
}
