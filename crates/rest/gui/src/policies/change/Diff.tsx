import { useMemo, useState } from "react";
import { plural } from "../../format";
import { toYaml } from "../../ui/YamlView";
import { editable } from "../editor/document";
import { diffRows, type Row } from "./lines";

/** The rows that are shown at first. */
const SHOWN = 400;

function Line({ row, expand }: { row: Row; expand: () => void }) {
  if (row.sign === "gap") {
    return (
      <button type="button" onClick={expand}>
        Show {plural(row.count, "unchanged line")}
      </button>
    );
  }
  const Tag = row.sign === "+" ? "ins" : row.sign === "-" ? "del" : "div";
  return (
    <Tag>
      {row.sign} {row.text}
    </Tag>
  );
}

export function Diff({
  before,
  after,
  label,
  context = 6,
}: {
  before: string;
  after: string;
  label: string;
  context?: number;
}) {
  const [isWhole, setWhole] = useState(false);
  const rows = useMemo(
    () => diffRows(before, after, isWhole ? Infinity : context),
    [before, after, isWhole, context],
  );
  return (
    // biome-ignore lint/a11y/useSemanticElements: a fieldset is for the controls of a form.
    <div className="policy-diff mono" role="group" aria-label={label}>
      {(isWhole ? rows : rows.slice(0, SHOWN)).map((row, index) => (
        <Line key={index} row={row} expand={() => setWhole(true)} />
      ))}
      {!isWhole && rows.length > SHOWN && (
        <button type="button" onClick={() => setWhole(true)}>
          Show the whole text
        </button>
      )}
    </div>
  );
}

const text = (resource: unknown) =>
  resource && typeof resource === "object" ? toYaml(editable(resource)) : "";

/** Two versions of a resource. One that is undefined does not exist. */
export function ResourceDiff({
  before,
  after,
  label,
}: {
  before: unknown;
  after: unknown;
  label: string;
}) {
  const [old, next] = useMemo(() => [text(before), text(after)], [before, after]);
  if (!old && !next) return <p className="card-body muted">The content is not shown.</p>;
  return <Diff before={old} after={next} label={label} />;
}
