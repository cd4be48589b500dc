// The common tasks, and the policy that each form writes. The control plane itself works out the
// permission for "allow".

import type { TargetRef } from "../summary";

export const TASKS = {
  allow: {
    type: "MeshTrafficPermission",
    title: "Allow a call",
    purpose: "Lets one client call one service.",
  },
  timeout: {
    type: "MeshTimeout",
    title: "Set a timeout",
    purpose: "Limits how long clients wait for a service.",
  },
  retry: {
    type: "MeshRetry",
    title: "Retry failed calls",
    purpose: "Repeats the calls to a service that fail.",
  },
  split: {
    type: "MeshHTTPRoute",
    title: "Split traffic",
    purpose: "Sends a share of a service's calls to another one.",
  },
  "rate-limit": {
    type: "MeshRateLimit",
    title: "Limit the rate",
    purpose: "Limits the calls that each instance of a service accepts.",
  },
} as const;

export type Task = keyof typeof TASKS;

/** A builtin gateway ignores an item that names a service, so the policy must not select one. */
export const ALL_SIDECARS: TargetRef = { kind: "Mesh", proxyTypes: ["Sidecar"] };

export interface Port {
  port: number;
  name?: string;
  appProtocol?: string;
}

export interface Service {
  /** What the user chooses. It is unique in the mesh. */
  title: string;
  name: string;
  /** How a policy names it as a destination. */
  reference: TargetRef;
  /** A service that is known only by its tag has none. */
  ports: Port[];
  /**
   * The parameters that list its Dataplanes. An external or a multi-zone service has none of its
   * own.
   */
  proxies?: Record<string, string>;
  /** Selects its proxies if no label does. */
  selector?: TargetRef;
}

export interface Input {
  /** The proxies that the policy configures. */
  targetRef: TargetRef;
  service: Service;
  /** The port, if the service has several. */
  port?: Port;
  protocol: string;
  /** The service that gets a share. */
  other?: Service;
  values: Record<string, string>;
}

export const isHttp = (protocol: string) => ["http", "http2", "grpc"].includes(protocol);

function backend(
  { reference, ports }: Service,
  wanted: Port | undefined,
  weight: number,
  tag = "",
) {
  const [, key, value] = /^([^=]+)=(.+)$/.exec(tag.trim()) ?? [];
  const port = (
    ports.find(({ port }) => port === wanted?.port) ??
    ports.find(({ name }) => name && name === wanted?.name) ??
    ports[0]
  )?.port;
  return key && !ports.length
    ? { ...reference, kind: "MeshServiceSubset", tags: { [key]: value }, weight }
    : { ...reference, port, weight };
}

function retries(protocol: string, { retries, perTry, retryOn }: Input["values"]) {
  if (!isHttp(protocol)) return { tcp: { maxConnectAttempt: Number(retries) + 1 } };
  const [section, unsent, failed] =
    protocol === "grpc"
      ? ["grpc", ["Unavailable"], ["Unavailable", "Internal"]]
      : ["http", ["ConnectFailure", "RefusedStream"], ["5xx"]];
  return {
    [section]: {
      numRetries: Number(retries),
      perTryTimeout: perTry || undefined,
      retryOn: retryOn === "errors" ? failed : unsent,
    },
  };
}

/** The type and the spec of the policy. */
export function policyFor(
  task: Exclude<Task, "allow">,
  { targetRef, service, port, protocol, other, values }: Input,
): { type: string; spec: object } {
  const { type } = TASKS[task];
  const destination = port
    ? { ...service.reference, sectionName: port.name ?? String(port.port) }
    : service.reference;
  const outgoing = (item: object) => ({ targetRef, to: [{ targetRef: destination, ...item }] });
  if (task === "timeout") {
    return {
      type,
      spec: outgoing({
        default: isHttp(protocol)
          ? { http: { requestTimeout: values.timeout } }
          : { idleTimeout: values.idle },
      }),
    };
  }
  if (task === "retry") return { type, spec: outgoing({ default: retries(protocol, values) }) };
  if (task === "split") {
    const [share, own] = [Number(values.share), port ?? service.ports[0]];
    // The form hides the tags once the share goes to another service, but it keeps their values.
    const tags: Input["values"] = other && other !== service ? {} : values;
    const backendRefs = [
      backend(service, own, 100 - share, tags.tag),
      backend(other ?? service, own, share, tags.otherTag),
    ];
    const matches = isHttp(protocol) ? [{ path: { type: "PathPrefix", value: "/" } }] : undefined;
    return {
      type: matches ? type : "MeshTCPRoute",
      spec: outgoing({ rules: [{ matches, default: { backendRefs } }] }),
    };
  }
  const rate = { num: Number(values.rate), interval: values.interval };
  const limit = {
    default: {
      local: isHttp(protocol) ? { http: { requestRate: rate } } : { tcp: { connectionRate: rate } },
    },
  };
  // `rules` needs a policy that selects Dataplanes, and `from` one that selects no gateway.
  const sidecars =
    targetRef.kind === "MeshSubset" ? { ...targetRef, proxyTypes: ["Sidecar"] } : targetRef;
  return {
    type,
    spec:
      targetRef.kind === "Dataplane"
        ? { targetRef, rules: [limit] }
        : { targetRef: sidecars, from: [{ targetRef: { kind: "Mesh" }, ...limit }] },
  };
}
