// The resources that a change would create, update or delete, whether it names them or not.

import type { Schemas } from "../../api/client";
import { count, plural } from "../../format";
import { Notice } from "../../ui";
import { ChangeBadge } from "../HistoryTable";
import { ResourceDiff } from "./Diff";
import { Disclosure, Section, Some } from "./lists";

type Preview = Schemas["Preview"];
type Item = Preview["resources"][number];

/** The deleted ones come first. A companion has no content. */
const itemsOf = ({ resources, companions = [] }: Preview): Item[] =>
  [...resources, ...companions].sort(
    (a, b) => Number(a.outcome !== "deleted") - Number(b.outcome !== "deleted"),
  );

/** The names of one type that the notice gives. */
const NAMED = 5;

/** Stands above everything else, because the list of resources is at the end and may be cut. */
export function Deletions({ preview }: { preview: Preview }) {
  const deleted = itemsOf(preview).filter(({ outcome }) => outcome === "deleted");
  const unlisted = preview.unlistedCompanions ?? 0;
  if (!deleted.length && !unlisted) return null;

  const namesOf = (type: string) => {
    const names = deleted.filter((item) => item.type === type).map(({ name }) => name);
    const more = names.length > NAMED ? `, and ${count(names.length - NAMED)} more` : "";
    return names.slice(0, NAMED).join(", ") + more;
  };
  const title = deleted.length ? `${plural(deleted.length, "resource")} would be deleted` : "";
  return (
    <Notice tone="warn" title={title}>
      {[...new Set(deleted.map(({ type }) => type))].map((type) => (
        <div key={type} className="policy-message">
          {type}: {namesOf(type)}
        </div>
      ))}
      {unlisted > 0 &&
        `It would also change or delete ${plural(unlisted, "resource")} that you may not read, or that are too many to list.`}
    </Notice>
  );
}

export function Resources({ preview }: { preview: Preview }) {
  const items = itemsOf(preview);
  const summary = ({ type, name, outcome }: Item) => (
    <>
      <span className="grow">
        {type} {name}
      </span>
      <ChangeBadge change={outcome} />
    </>
  );
  return (
    <Section title={items.length === 1 ? "Resource" : plural(items.length, "resource")}>
      <Some items={items}>
        {(shown) =>
          shown.map((item) => (
            <Disclosure
              key={`${item.type} ${item.mesh} ${item.name}`}
              summary={summary(item)}
              isOpen={preview.resources.length === 1 && preview.resources[0] === item}
            >
              {() => (
                <ResourceDiff
                  before={item.before}
                  after={item.after}
                  label={`Changes of ${item.type} ${item.name}`}
                />
              )}
            </Disclosure>
          ))
        }
      </Some>
    </Section>
  );
}
