// What a change would do, from `POST /_preview`.

import { ArrowRight } from "lucide-react";
import { memo } from "react";
import { CallerTable } from "../../adoption/CallerTable";
import type { Schemas } from "../../api/client";
import { config } from "../../config";
import { count, plural } from "../../format";
import { StaleZones } from "../../inventory/common/StaleZones";
import { Badge, MarkedText, Notice, Table, type Tone } from "../../ui";
import { toYaml } from "../../ui/YamlView";
import { Diff } from "./Diff";
import { changesSomething, findingsOf, isKnownEmpty, type PreviewFindings } from "./findings";
import { Disclosure, Section, Some } from "./lists";
import { Deletions, Resources } from "./Resources";

type Impact = Schemas["Impact"];

const VERDICTS: Record<Schemas["Verdict"], [string, Tone]> = {
  allowed: ["Allowed", "ok"],
  denied: ["Denied", "bad"],
  depends: ["Depends", "warn"],
  unreachable: ["Unreachable", "bad"],
  unknown: ["Unknown", "neutral"],
};

const Verdict = ({ verdict }: { verdict: Schemas["Verdict"] }) => (
  <Badge tone={VERDICTS[verdict][1]}>{VERDICTS[verdict][0]}</Badge>
);

const exampleOf = ({ example }: Impact["permissions"][number]) =>
  example
    ? `${example.method} ${example.path} becomes ${example.allowed ? "allowed" : "denied"}`
    : "";

const uncheckedOf = ({ permissive }: Impact["permissions"][number]) =>
  permissive ? "Not checked, as mTLS is permissive" : "";

function Permissions({ changes }: { changes: Readonly<Impact["permissions"]> }) {
  const deniedFirst = changes.toSorted(
    (a, b) => Number(a.after === "allowed") - Number(b.after === "allowed"),
  );
  const verdicts = ({ before, after }: Impact["permissions"][number]) => (
    <span className="row policy-verdicts">
      <Verdict verdict={before} />
      <ArrowRight />
      <span className="sr-only">becomes</span>
      <Verdict verdict={after} />
    </span>
  );
  return (
    <Some items={deniedFirst}>
      {(rows) => (
        <div className="code-frame">
          <Table
            label="Calls whose permission changes"
            rows={rows}
            columns={[
              { header: "Client", cell: (change) => change.client },
              { header: "Service", cell: (change) => change.service },
              { header: "Permission", cell: verdicts },
              ...(changes.some(({ example }) => example)
                ? [{ header: "For example", cell: exampleOf }]
                : []),
              ...(changes.some(({ permissive }) => permissive)
                ? [{ header: "Without mTLS", cell: uncheckedOf }]
                : []),
            ]}
          />
        </div>
      )}
    </Some>
  );
}

function Unreachable({ calls }: { calls: readonly Schemas["UnreachableCall"][] }) {
  const client = ({ client, zone }: (typeof calls)[number]) => (
    <>
      {client} {config.mode === "global" && <span className="muted">in {zone}</span>}
    </>
  );
  const destination = ({ destination, request }: (typeof calls)[number]) => (
    <>
      {destination} {request && <code>{request}</code>}
    </>
  );
  const outcome = ({ partly, status }: (typeof calls)[number]) => (
    <Badge tone={partly ? "warn" : "bad"}>
      {partly ? "Some" : "All"} {status ? `get ${status}` : "fail"}
    </Badge>
  );
  return (
    <Some items={calls}>
      {(rows) => (
        <div className="code-frame">
          <Table
            label="Calls that become unreachable"
            rows={rows}
            columns={[
              { header: "Client", cell: client },
              { header: "Destination", cell: destination },
              { header: "Outcome", cell: outcome },
              { header: "Why", cell: (call) => call.reason },
            ]}
          />
        </div>
      )}
    </Some>
  );
}

/** A caller that is locked out is among the unreachable calls. */
const PLAIN_TEXT_EFFECTS = [
  ["probablyJoined", "Rejects plain text from callers that have probably joined"],
  ["allowed", "Allows plain text from these callers"],
] as const;

function PlainTextCallers({ impact: { plainText = [], omittedPlainText } }: { impact: Impact }) {
  const section = ([effect, title]: (typeof PLAIN_TEXT_EFFECTS)[number]) => {
    const calls = plainText.filter((it) => it.effect === effect).map(({ call }) => call);
    if (!calls.length) return null;
    return (
      <Section key={effect} title={title}>
        <Some items={calls}>
          {(shown) => (
            <div className="code-frame">
              <CallerTable label={title} calls={shown} shows="service" />
            </div>
          )}
        </Some>
      </Section>
    );
  };
  return (
    <>
      {PLAIN_TEXT_EFFECTS.map(section)}
      {!!omittedPlainText && (
        <p className="muted">
          It also affects {plural(omittedPlainText, "more caller")} in plain text.
        </p>
      )}
    </>
  );
}

function EnvoyChange({
  change: { type, name, outcome, fields, similarServices },
}: {
  change: Schemas["EnvoyChange"];
}) {
  const text = (value: unknown) => (value === undefined ? "" : toYaml(value));
  return (
    <div className="policy-envoy">
      <p>
        {type} <code>{name}</code>{" "}
        <span className="muted">
          is {outcome}
          {!!similarServices && `, and likewise for ${plural(similarServices, "more service")}`}
        </span>
      </p>
      <Some items={fields ?? []}>
        {(shown) =>
          shown.map(({ path, before, after }) => (
            <div key={path}>
              <code className="muted">{path}</code>
              <Diff
                before={text(before)}
                after={text(after)}
                label={`Changes of ${path || name}`}
                context={2}
              />
            </div>
          ))
        }
      </Some>
    </div>
  );
}

function Proxies({ impact: { proxies, changes } }: { impact: Impact }) {
  const resources = (indexes: readonly number[]) =>
    plural(indexes.length, "Envoy resource") +
    (indexes.some((index) => changes[index]?.similarServices) ? " and similar ones" : "");
  const summary = ({ name, zone, changes, error, drains }: Impact["proxies"][number]) => (
    <>
      <span className="grow">
        {name} {config.mode === "global" && <span className="muted">in {zone}</span>}
      </span>
      {!!drains?.length && <Badge tone="warn">Closes connections</Badge>}
      {error ? (
        <Badge tone="bad">Fails</Badge>
      ) : (
        <span className="muted">{resources(changes)}</span>
      )}
    </>
  );
  return (
    <Some items={proxies.toSorted((a, b) => Number(!a.error) - Number(!b.error))}>
      {(shown) =>
        shown.map((proxy) => (
          <Disclosure
            key={`${proxy.zone} ${proxy.type} ${proxy.mesh} ${proxy.name}`}
            summary={summary(proxy)}
          >
            {() => (
              <>
                {proxy.sameAs && (
                  <p className="policy-envoy muted">
                    Shown for {proxy.sameAs}, which changes in the same way.
                  </p>
                )}
                {proxy.error && <p className="policy-envoy">{proxy.error}</p>}
                {proxy.drains?.map(({ listener, others, reason }) => (
                  <p key={reason} className="policy-envoy">
                    Drains {others ? plural(others + 1, "listener") : listener}: {reason}
                  </p>
                ))}
                <Some items={proxy.changes}>
                  {(some) =>
                    some.map(
                      (index) =>
                        changes[index] && <EnvoyChange key={index} change={changes[index]} />,
                    )
                  }
                </Some>
              </>
            )}
          </Disclosure>
        ))
      }
    </Some>
  );
}

const lines = (texts: readonly string[]) => (
  <Some items={texts}>
    {(shown) =>
      shown.map((text) => (
        <div key={text}>
          <MarkedText text={text} />
        </div>
      ))
    }
  </Some>
);

const atLeast = ({ state }: PreviewFindings<unknown>) => (state === "unknown" ? "At least " : "");

function UnknownNotice({ findings, claim }: { findings: PreviewFindings<unknown>; claim: string }) {
  if (findings.state === "complete") return null;
  const other = findings.found.length ? "other " : "";
  return (
    <Notice tone="warn" title={`It is unknown whether ${other}${claim}`}>
      {lines(findings.reasons)}
    </Notice>
  );
}

/** It sorts all affected proxies, so typing in the form around it must not render it again. */
export const ImpactView = memo(function ImpactView({ preview }: { preview: Schemas["Preview"] }) {
  const { resources, impact } = preview;
  if (!changesSomething(preview))
    return <Notice title="Nothing would change">What is stored is already as you ask.</Notice>;
  const { proxies, permissions, lost } = findingsOf(impact);
  const failing = proxies.found.filter((proxy) => proxy.error);
  const denied = permissions.found.filter(
    ({ after, example }) =>
      after === "denied" || after === "unreachable" || example?.allowed === false,
  ).length;
  const warnings = resources.flatMap(({ name, warnings = [] }) =>
    warnings.map((text) => (resources.length > 1 ? `${name}: ${text}` : text)),
  );
  const soFar = proxies.state === "unknown" ? " in what was compared" : "";
  const share = `${count(proxies.found.length)} of ${plural(impact.checked, "proxy", "proxies")}`;
  return (
    <div className="stack">
      <StaleZones of={preview} />
      <Deletions preview={preview} />
      {failing.length > 0 && (
        <Notice
          tone="bad"
          title={`The configuration of ${plural(failing.length, "proxy", "proxies")} could no longer be generated`}
        >
          They would keep the one that they have. {failing[0]?.error}
        </Notice>
      )}
      {denied > 0 && (
        <Notice
          tone="bad"
          title={`${atLeast(permissions)}${plural(denied, "call")} would no longer get through`}
        />
      )}
      {lost.found.length > 0 && (
        <>
          <Notice
            tone="bad"
            title={`${atLeast(lost)}${plural(lost.found.length, "call")} would become unreachable`}
          />
          <Unreachable calls={lost.found} />
        </>
      )}
      <UnknownNotice findings={lost} claim="calls become unreachable" />
      <UnknownNotice findings={permissions} claim="permissions change" />
      {warnings.length > 0 && (
        <Notice tone="warn" title={plural(warnings.length, "warning")}>
          {lines(warnings)}
        </Notice>
      )}
      {permissions.found.length > 0 && (
        <Section title={`The permission of ${plural(permissions.found.length, "call")} changes`}>
          <Permissions changes={permissions.found} />
        </Section>
      )}
      <PlainTextCallers impact={impact} />
      {isKnownEmpty(permissions) && <Section title="No permission changes" />}
      {isKnownEmpty(lost) && <Section title="No call becomes unreachable" />}
      <Section
        title={
          proxies.found.length
            ? `The configuration of ${share} changes`
            : `No proxy's configuration changes${soFar}`
        }
      >
        <Proxies impact={impact} />
      </Section>
      <Resources preview={preview} />
    </div>
  );
});
