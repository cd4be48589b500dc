import { MarkedText, Status } from "../../ui";
import type { Problem } from "./document";

export function Problems({
  problems,
  text,
  onSelect,
}: {
  problems: readonly Problem[];
  text: string;
  onSelect: (offset: number) => void;
}) {
  const lineOf = (offset: number) => text.slice(0, offset).split("\n").length;
  return (
    <ul className="policy-problems" aria-label="Problems">
      {problems.map(({ from, severity, field, message }) => (
        <li key={`${from} ${field} ${message}`}>
          <button type="button" onClick={() => onSelect(from)}>
            <span className="row">
              <Status tone={severity === "error" ? "bad" : "warn"}>
                {severity === "error" ? "Error" : "Warning"} on line {lineOf(from)}
              </Status>
              {field && <code className="muted">{field}</code>}
            </span>
            <span>
              <MarkedText text={message} />
            </span>
          </button>
        </li>
      ))}
    </ul>
  );
}
