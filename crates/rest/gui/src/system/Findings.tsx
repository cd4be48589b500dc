import type { UseQueryResult } from "@tanstack/react-query";
import { Check, CircleAlert, TriangleAlert, X } from "lucide-react";
import type { Resource, Schemas } from "../api/client";
import { kindByName, type ResourceRef, resourcePath } from "../api/kinds";
import { config } from "../config";
import { plural } from "../format";
import { displayName, zoneOf } from "../inventory/common/names";
import { useJson } from "../live/hooks";
import { Badge, Button, Card, Loaded, ResourceLink, Sentence, Time, type Tone } from "../ui";
import type { Dismissed } from "./dismissed";
import { type Finding, findingKey, findingsOf, type Report } from "./report";
import { subjectResource } from "./subject";

const TONES: Record<Schemas["Severity"], Tone> = { ok: "ok", warning: "warn", critical: "bad" };

/**
 * A resource from another control plane is stored under a name with a hash. Lists show the name
 * that its author gave it, and so does this.
 */
function Subject({ resource }: { resource: ResourceRef }) {
  const { data } = useJson<Resource>(resourcePath(resource), undefined, {
    enabled: /-[b-df-hj-np-tv-z2-9]{16}(\.|$)/.test(resource.name),
  });
  return (
    <ResourceLink to={resource}>
      {resource.type} {data ? displayName(data) : resource.name}
      {data && zoneOf(data) && ` of zone ${zoneOf(data)}`}
    </ResourceLink>
  );
}

function Item({
  finding: { severity, subject, message, fix, zone },
  onDismiss,
}: {
  finding: Finding;
  onDismiss: () => void;
}) {
  // A zone has other names for resources than its global.
  const resource = zone ? undefined : subjectResource(subject);
  const hasPage =
    resource && kindByName(resource.type) && (resource.type !== "Zone" || config.mode === "global");
  return (
    <li className={`tone-${TONES[severity]}`}>
      {severity === "critical" ? <CircleAlert /> : <TriangleAlert />}
      <div className="grow">
        <span className="sr-only">{severity}: </span>
        {zone && (
          <>
            <Badge>In {zone}</Badge>{" "}
          </>
        )}
        {hasPage ? (
          <Subject resource={resource} />
        ) : (
          <strong>
            <Sentence text={subject} />
          </strong>
        )}
        {hasPage && resource.mesh && <span className="muted"> in {resource.mesh}</span>}: {message}
        <div className="system-fix">
          <Sentence text={fix} />
        </div>
      </div>
      {severity === "warning" && (
        <Button
          variant="quiet"
          aria-label={`Dismiss the warning about ${subject}${zone ? ` in ${zone}` : ""}`}
          title="Dismiss in this browser"
          onClick={onDismiss}
        >
          <X />
        </Button>
      )}
    </li>
  );
}

/** The result of all checks in a few words. */
export function Verdict({ report, dismissed }: { report: Report; dismissed: Dismissed }) {
  const all = findingsOf(report).filter((finding) => !dismissed.has(finding));
  const number = (severity: string) =>
    all.filter((finding) => finding.severity === severity).length;
  const more = report.checks.some(({ omitted }) => omitted) ? " or more" : "";
  if (report.status === "ok") return <Badge tone="ok">All checks pass</Badge>;
  return (
    <>
      {number("critical") > 0 && (
        <Badge tone="bad">{plural(number("critical"), "critical finding") + more}</Badge>
      )}
      {number("warning") > 0 && (
        <Badge tone="warn">{plural(number("warning"), "warning") + more}</Badge>
      )}
    </>
  );
}

export function Findings({
  query,
  report,
  unchecked,
  dismissed,
}: {
  query: UseQueryResult<unknown>;
  /** The result of the query, with the findings of the zones. */
  report?: Report;
  /** The connected zones whose own findings the report lacks. */
  unchecked: readonly string[];
  dismissed: Dismissed;
}) {
  const checked = report && (
    <span className="muted">
      Checked <Time value={query.dataUpdatedAt} />
    </span>
  );
  return (
    <Card title="Checks" actions={checked} flush>
      <Loaded query={query}>
        {() => {
          const checks = report?.checks ?? [];
          const found = findingsOf(report);
          const all = found.filter((finding) => !dismissed.has(finding));
          const worstFirst = [
            ...all.filter(({ severity }) => severity === "critical"),
            ...all.filter(({ severity }) => severity !== "critical"),
          ];
          const omitted = checks.reduce((sum, check) => sum + check.omitted, 0);
          return (
            <>
              {all.length > 0 && (
                // biome-ignore lint/a11y/noNoninteractiveTabindex: a long list must scroll by keyboard.
                <ul className="system-list system-findings" aria-label="Findings" tabIndex={0}>
                  {worstFirst.map((finding) => (
                    <Item
                      key={findingKey(finding)}
                      finding={finding}
                      onDismiss={() => dismissed.add(finding)}
                    />
                  ))}
                  {omitted > 0 && (
                    <li className="system-more">
                      The list leaves out {plural(omitted, "further finding")}.
                    </li>
                  )}
                </ul>
              )}
              <div className="row system-topics">
                {checks.map(({ topic, status }) => (
                  <Badge
                    key={topic}
                    tone={status === "ok" ? "neutral" : TONES[status]}
                    title={status}
                  >
                    {status === "ok" ? <Check /> : <TriangleAlert />}
                    {topic === "api" ? "API" : <Sentence text={topic} />}
                  </Badge>
                ))}
                {unchecked.length > 0 && (
                  <span className="muted">
                    Not included: the own checks of {unchecked.join(", ")}
                  </span>
                )}
                {found.length > all.length && (
                  <Button variant="quiet" onClick={dismissed.clear}>
                    Show {plural(found.length - all.length, "dismissed warning")}
                  </Button>
                )}
              </div>
            </>
          );
        }}
      </Loaded>
    </Card>
  );
}
