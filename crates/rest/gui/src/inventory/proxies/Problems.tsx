import { CircleAlert, TriangleAlert } from "lucide-react";
import { Badge, Notice, Status, Time } from "../../ui";
import { useMeshHealth } from "../common/health";
import {
  type Dataplane,
  healthIn,
  type Insight,
  isConnected,
  type Problem,
  proxyProblems,
  proxyState,
  type State,
} from "./status";

export const StateBadge = ({ state }: { state: State }) => (
  <Badge tone={state.tone}>{state.text}</Badge>
);

/** The cell of a list: the state, and the first problem. */
export function StateWithProblems({
  state,
  problems,
}: {
  state: State;
  problems: readonly Problem[];
}) {
  const [first] = problems;
  return (
    <span className="row">
      <Status tone={state.tone}>{state.text}</Status>
      {first && (
        <Badge
          tone={first.tone}
          title={problems.map(({ title, detail }) => `${title}: ${detail}`).join("\n")}
        >
          {first.tone === "bad" ? <CircleAlert /> : <TriangleAlert />}
          {first.title}
          {problems.length > 1 && ` +${problems.length - 1}`}
        </Badge>
      )}
    </span>
  );
}

const useProxyHealth = ({ mesh, name }: Dataplane) =>
  healthIn(useMeshHealth(mesh), "Dataplane", name);

export function ProxyStatus({ proxy }: { proxy: Dataplane }) {
  return (
    <StateWithProblems
      state={proxyState(proxy, useProxyHealth(proxy))}
      problems={proxyProblems(proxy)}
    />
  );
}

export function ProxyBadge({ proxy }: { proxy: Dataplane }) {
  const health = useProxyHealth(proxy);
  const { tone, text } = proxyState(proxy, health);
  return (
    <Badge tone={tone} title={health?.reason}>
      {text}
    </Badge>
  );
}

export function ProblemNotices({ problems }: { problems: readonly Problem[] }) {
  return problems.map(({ tone, title, detail }) => (
    <Notice key={title + detail} tone={tone} title={title}>
      {detail}
    </Notice>
  ));
}

export function OfflineNotice({ insight }: { insight?: Insight }) {
  const last = insight?.subscriptions?.at(-1);
  if (isConnected(insight)) return null;
  if (!last)
    return (
      <Notice title="The proxy has never connected">
        Start its sidecar with a token that matches this resource.
      </Notice>
    );
  return (
    <Notice tone="bad" title="The proxy is offline">
      It disconnected <Time value={last.disconnectTime} />. If its Envoy still runs, that keeps its
      last configuration. Check the sidecar's log.
    </Notice>
  );
}
